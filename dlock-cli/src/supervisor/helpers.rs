//! Tells *helpers* from work (rule S4). A helper only serves a daemon or later callers, so `dlock` does not wait for
//! it. Nor does `dlock` signal it, because its daemon would get SIGPIPE, or other people would lose their ssh sessions.
//!
//! In doubt, a process is work. Sockets and CPU time show nothing, because an import with a port for metrics looks like
//! a server while its query runs.

use super::open_files::{Access, Descriptor, descriptors};
use super::process::Process;
use rustix::process::Pid;
use std::collections::HashSet;

/// The subcommands of git that stay for later callers, without calling `setsid`.
const OF_GIT: [&str; 2] = ["credential-cache--daemon", "fsmonitor--daemon"];

/// These programs only feed the daemon that reads their output. For any other writer, the daemon may be a logger.
const FEEDERS: [&str; 4] = ["cat", "sleep", "tail", "yes"];

/// These programs only pass their input on. Any other reader of a daemon's pipe may be the command's foreground work.
const RELAYS: [&str; 3] = ["cat", "logger", "tee"];

/// These programs may be a daemon's proxy. But in `./dump | ssh db import`, they work, even if `./dump` has left its
/// output to a daemon.
const PROXIES: [&str; 4] = ["nc", "ncat", "socat", "ssh"];

/// How far the job's command has got.
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// The command has ended by itself, so it waits for no pipeline.
    Returned,
    /// The command runs, or `dlock` has cut it short. `None` until it has started.
    Unfinished(Option<Pid>),
}

/// Returns the helpers among `members`. `daemons` are the job's other descendants. Both lists have parents first.
/// The `command` is always work, and so is a nested `dlock`, which may rely on the job's lock.
pub(super) fn find(members: &[&Process], daemons: &[&Process], command: Command) -> HashSet<Pid> {
    let is_command = |member: &Process| matches!(command, Command::Unfinished(Some(pid)) if pid == member.pid);
    let may_help = |member: &Process| !is_command(member) && member.name != "dlock";
    let may_relay = |member: &Process| {
        let name = member.name.as_str();
        matches!(command, Command::Returned) || RELAYS.contains(&name) || FEEDERS.contains(&name)
    };
    let named = members.iter().filter(|member| may_help(member) && is_named(member));
    let mut helpers: HashSet<_> = named.map(|member| member.pid).collect();
    if members.is_empty() || (helpers.is_empty() && daemons.is_empty()) {
        return helpers;
    }
    let members: Vec<_> = members.iter().map(|member| Streams::of(member)).collect();
    let mut pipes = Pipes::of(&members, &independent(&members, daemons));
    // A helper passes its role on to its children, and to the next filter, as in `tee log | logger`.
    let mut rest: Vec<_> = members.iter().filter(|member| may_help(member.process)).collect();
    loop {
        let before = rest.len();
        rest.retain(|member| {
            let is_helper = helpers.contains(&member.process.pid)
                || member.process.parent_id().is_some_and(|parent| helpers.contains(&parent))
                || (may_relay(member.process) && pipes.connect_to_daemon(member))
                || pipes.is_proxy(member);
            if is_helper {
                helpers.insert(member.process.pid);
                pipes.logs.extend(member.outputs().cloned());
            }
            !is_helper
        });
        if rest.len() == before {
            return helpers;
        }
    }
}

fn is_named(process: &Process) -> bool {
    if !process.name.starts_with("git") {
        return false;
    }
    let arguments = process.arguments();
    let subcommand = match arguments.first().and_then(|path| path.rsplit('/').next()) {
        Some("git") => arguments.get(1).map(String::as_str),
        program => program.and_then(|program| program.strip_prefix("git-")),
    };
    subcommand.is_some_and(|subcommand| OF_GIT.contains(&subcommand))
}

/// Leaves out the daemons below a member, which may be waiting for them. `setsid -fw`, `dumb-init` and a nested `dlock`
/// do that, but not the script in `exec > >(tee log); setsid ./server &`.
fn independent<'a>(members: &[Streams<'_>], daemons: &[&'a Process]) -> Vec<&'a Process> {
    let has_own_filter = |script: &Streams<'_>| {
        let children = members.iter().filter(|member| member.process.is_child_of(script.process.pid));
        let mut inputs = children.filter_map(|child| child.input.as_ref());
        inputs.any(|input| script.outputs().any(|output| input.is_piped_to(output)))
    };
    let is_parent = |member: &Streams<'_>| daemons.iter().any(|daemon| daemon.is_child_of(member.process.pid));
    let waiting = members.iter().filter(|member| is_parent(member) && !has_own_filter(member));
    let mut attached: HashSet<_> = waiting.map(|member| member.process.pid).collect();
    let mut independent = Vec::new();
    for daemon in daemons {
        if daemon.parent_id().is_some_and(|parent| attached.contains(&parent)) {
            attached.insert(daemon.pid);
        } else {
            independent.push(*daemon);
        }
    }
    independent
}

/// The standard streams of a process. A member's further descriptors don't count, because work uses them to control a
/// daemon, such as a browser.
struct Streams<'a> {
    process: &'a Process,
    input: Option<Descriptor>,
    output: Option<Descriptor>,
    errors: Option<Descriptor>,
}

impl<'a> Streams<'a> {
    fn of(process: &'a Process) -> Self {
        let stream = |number| Descriptor::of(process.pid, number);
        Self { process, input: stream(0), output: stream(1), errors: stream(2) }
    }

    fn outputs(&self) -> impl Iterator<Item = &Descriptor> {
        self.output.iter().chain(&self.errors)
    }

    /// The output, if this process only feeds its reader.
    fn feed(&self) -> Option<&Descriptor> {
        if FEEDERS.contains(&self.process.name.as_str()) { self.output.as_ref() } else { None }
    }
}

/// The daemons' ends of what may be pipes.
struct Pipes {
    /// The standard output and standard error of daemons and helpers. Work may write to the same pipes.
    logs: Vec<Descriptor>,
    /// The ends that no member has as a standard stream. In `ssh web dump | import`, the client only lends its output
    /// to the master, so `import` is work.
    private: Vec<Descriptor>,
}

impl Pipes {
    fn of(members: &[Streams<'_>], daemons: &[&Process]) -> Self {
        let mut logs = Vec::new();
        for daemon in daemons {
            logs.extend(Streams::of(daemon).outputs().cloned());
        }
        let is_shared = |end: &Descriptor| {
            let mut streams = members.iter().flat_map(|member| member.input.iter().chain(member.outputs()));
            streams.any(|stream| stream.is_same_end(end))
        };
        let mut private = Vec::new();
        // A server may have thousands of descriptors, and most jobs have no pipe.
        if members.iter().any(|member| member.input.is_some() || member.feed().is_some()) {
            private.extend(daemons.iter().flat_map(|daemon| descriptors(daemon.pid)).filter(|end| !is_shared(end)));
        }
        Self { logs, private }
    }

    /// A daemon talks to its proxy through further descriptors.
    fn is_proxy(&self, member: &Streams<'_>) -> bool {
        let reads =
            |ends: &[Descriptor]| member.input.iter().any(|input| ends.iter().any(|end| input.is_piped_to(end)));
        PROXIES.contains(&member.process.name.as_str()) && reads(&self.private) && !reads(&self.logs)
    }

    fn connect_to_daemon(&self, member: &Streams<'_>) -> bool {
        let reads = |input: &Descriptor| {
            input.access == Access::Read && self.logs.iter().chain(&self.private).any(|end| input.is_piped_to(end))
        };
        let feeds = |output: &Descriptor| self.private.iter().any(|end| output.is_piped_to(end));
        member.input.as_ref().is_some_and(reads) || member.feed().is_some_and(feeds)
    }
}
