//! [`Job`]: the processes that run under the lock, and the signals that they have received.

use super::helpers::{self, Command};
use super::process::{Process, children};
use super::sessions::{Role, Sessions};
use super::witness::SeenWitness;
use super::wrapper::Wrapper;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group};
use std::collections::{HashMap, HashSet};
use std::fmt;

/// The command and its descendants, in whichever process group they are. A process leaves the job by starting a
/// session, as daemons do, unless a [`Wrapper`] opens that session for its command. [`Sessions`] says how long such a
/// session stays. [`helpers`] are no members either, so they get no signal.
///
/// On Linux, the root adopts every orphan of the job, so all members are its descendants. Without `/proc`, the job is
/// only the command's process group.
#[derive(Debug)]
pub(super) struct Job {
    root: Pid,
    command: Command,
    /// Whether `dlock` has begun to end the job.
    is_cut_short: bool,
    /// The session of `dlock`. `None` if `/proc` is not available.
    session: Option<i32>,
    /// The job's further sessions.
    pub(super) sessions: Sessions,
    /// Shows a signal to the caller's group, which may end a wrapper before `dlock` reports that signal.
    pub(super) witness: Option<SeenWitness>,
    /// The command's process group, unless the command runs in the caller's group.
    own_group: Option<Pid>,
    /// Children of the root that the command did not start.
    outsiders: Vec<Pid>,
    /// The helpers that the last list of members has left out.
    helpers: Vec<Process>,
    /// The last termination signal that each member has received, and whether the member ignored it.
    signalled: HashMap<(Pid, u64), (Signal, Reaction)>,
    /// The members that could not be signalled, because they run as another user.
    refused: HashSet<(Pid, u64)>,
    /// Those of them that no message has named yet.
    unreported: Vec<Target>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reaction {
    /// The process dies, or stops gracefully.
    Stops,
    Ignores,
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    target: Target,
    /// Whether this process or one of its ancestors is stopping gracefully. Such a process needs no further signal.
    pub(super) is_stopping: bool,
    /// Whether this process or one of its ancestors has received a termination signal and ignored it.
    pub(super) has_ignored_signal: bool,
    /// Whether this is `timeout` or a wrapper, with a child that gets SIGTERM itself. It exits anyway when its child
    /// does. `timeout` would pass SIGTERM on twice more, and `su` would kill its child after two seconds.
    pub(super) is_relay: bool,
    /// Whether this is a wrapper that has not started its command yet.
    pub(super) is_about_to_fork: bool,
}

/// A process below the root, which may be a daemon.
struct Descendant {
    member: Member,
    /// An index among the descendants.
    parent: Option<usize>,
    /// `None` also for a wrapper that a daemon has started.
    wrapper: Option<Wrapper>,
}

#[derive(Clone, Debug)]
enum Target {
    Process(Process),
    /// A child of the root that `/proc` does not show, because it is mounted with `hidepid`.
    Hidden(Pid),
    Group(Pid),
}

impl Job {
    pub(super) fn new(root: Pid, command: Option<Pid>, own_group: Option<Pid>, outsiders: Vec<Pid>) -> Self {
        let session = Process::own().map(|own| own.session);
        Self {
            root,
            command: Command::Unfinished(command),
            is_cut_short: false,
            session,
            sessions: Sessions::default(),
            witness: None,
            own_group,
            outsiders,
            helpers: Vec::new(),
            signalled: HashMap::new(),
            refused: HashSet::new(),
            unreported: Vec::new(),
        }
    }

    /// Lists the members, parents first, and remembers the sessions of the wrappers among them.
    ///
    /// A zombie counts as a member until it is reaped. So the list is never empty while a member is alive, even if
    /// processes fork and exit during the call: the oldest member stays a child of the root until the root reaps
    /// it.
    pub(super) fn members(&mut self) -> Vec<Member> {
        let (members, daemons) = self.look();
        let processes: Vec<_> = members.iter().filter_map(Member::process).collect();
        if let Command::Unfinished(Some(command)) = self.command
            && !self.is_cut_short
            && !self.witness.is_some_and(SeenWitness::has_termination_signal)
            && !processes.iter().any(|process| process.pid == command && !process.is_zombie)
        {
            self.command = Command::Returned;
        }
        let found = helpers::find(&processes, &Vec::from_iter(&daemons), self.command);
        let (helpers, members): (Vec<_>, Vec<_>) = members
            .into_iter()
            .partition(|member| member.process().is_some_and(|process| found.contains(&process.pid)));
        self.helpers = helpers.iter().filter_map(Member::process).cloned().collect();
        members
    }

    /// Takes less time than [`Self::members`].
    pub(super) fn members_and_helpers(&mut self) -> Vec<Member> {
        self.look().0
    }

    /// Whether the last list of members has left out a helper.
    pub(super) fn has_helpers(&self) -> bool {
        !self.helpers.is_empty()
    }

    /// Returns the processes in the job's sessions, and the daemons.
    fn look(&mut self) -> (Vec<Member>, Vec<Process>) {
        if self.session.is_none() {
            let group = self.own_group.filter(|group| test_kill_process_group(*group) != Err(Errno::SRCH));
            return (group.map(|group| self.member(Target::Group(group), None)).into_iter().collect(), Vec::new());
        }
        self.sessions.begin_look(|| self.witness.is_some_and(SeenWitness::has_termination_signal));
        let mut found: Vec<Descendant> = Vec::new();
        let top = children(self.root).into_iter().filter(|pid| !self.outsiders.contains(pid));
        let mut unvisited: Vec<(Pid, Option<usize>)> = top.map(|pid| (pid, None)).collect();
        while let Some((pid, parent)) = unvisited.pop() {
            let target = match Process::read(pid) {
                Some(process) => Target::Process(process),
                None if parent.is_none() => Target::Hidden(pid),
                None => continue,
            };
            let children = children(pid);
            let mut member = self.member(target, parent.map(|parent| &found[parent].member));
            let mut wrapper = None;
            if let Some(process) = member.process() {
                if let Some(parent) = parent {
                    self.note_child(&mut found[parent], process);
                }
                if self.has_session(process.session) {
                    wrapper = Wrapper::of(process);
                }
                member.is_relay = process.name == "timeout" && !children.is_empty();
                member.is_about_to_fork = wrapper.is_some() && children.is_empty();
            }
            unvisited.extend(children.into_iter().map(|child| (child, Some(found.len()))));
            found.push(Descendant { member, parent, wrapper });
        }
        // An orphan may come before the wrapper that shows whose session it has.
        let mut is_daemon =
            |member: &Member| member.process().is_some_and(|process| !self.has_session(process.session));
        let mut members = Vec::new();
        let mut daemons = Vec::new();
        for Descendant { member, parent, .. } in &found {
            // A daemon may have forked before it left the session, and may never reap that child.
            let is_abandoned = member.is_zombie() && parent.is_some_and(|parent| is_daemon(&found[parent].member));
            if is_daemon(member) {
                daemons.extend(member.process().cloned());
            } else if !is_abandoned {
                members.push(member.clone());
            }
        }
        (members, daemons)
    }

    /// Remembers a wrapper's session, and the command in it.
    fn note_child(&mut self, parent: &mut Descendant, child: &Process) {
        let Some(wrapper) = parent.wrapper else { return };
        let Some(process) = parent.member.process() else { return };
        if wrapper.opens_session_for(child) {
            self.sessions.add(process, child, wrapper.role_of_leader());
            parent.member.is_relay = test_kill_process(child.pid).is_ok();
        } else if self.sessions.is_monitor(process.pid) {
            self.sessions.add_keeper(process.session, child, Role::Command);
        }
    }

    fn has_session(&mut self, session: i32) -> bool {
        self.session == Some(session) || self.sessions.confirm(session)
    }

    /// Calls `send` with all members. A wrapper that forked between the look and its signal would leave a session that
    /// nobody has seen, so it is suspended meanwhile.
    pub(super) fn with_members(&mut self, send: impl FnOnce(&mut Self, Vec<Member>)) {
        let mut members = self.members();
        let wrappers = members.iter().filter(|member| member.is_about_to_fork).map(|member| member.target.id().0);
        let suspended: Vec<_> = wrappers.filter(|pid| kill_process(*pid, Signal::STOP).is_ok()).collect();
        if !suspended.is_empty() {
            members = self.members();
        }
        send(self, members);
        for wrapper in suspended {
            let _ = kill_process(wrapper, Signal::CONT);
        }
    }

    fn member(&self, target: Target, parent: Option<&Member>) -> Member {
        let reaction = self.signalled.get(&target.id()).map(|(_, reaction)| *reaction);
        Member {
            target,
            is_relay: false,
            is_about_to_fork: false,
            is_stopping: reaction == Some(Reaction::Stops) || parent.is_some_and(|parent| parent.is_stopping),
            has_ignored_signal: reaction == Some(Reaction::Ignores)
                || parent.is_some_and(|parent| parent.has_ignored_signal),
        }
    }

    pub(super) fn has_other_user(&self) -> bool {
        !self.refused.is_empty()
    }

    /// A message about the members that could not be signalled since the last call.
    pub(super) fn take_refusals(&mut self) -> Option<String> {
        let refused = std::mem::take(&mut self.unreported);
        let members: Vec<_> = refused.into_iter().map(|target| self.member(target, None)).collect();
        Some(format!(
            "dlock may not signal or end what runs as another user: {}; run dlock itself as that user, or as root",
            names(&members)?
        ))
    }

    /// Sends a signal to the command only.
    pub(super) fn signal_command(&mut self, command: Pid, signal: Signal) {
        let process = self.session.and_then(|_| Process::read(command));
        let target = process.map_or(Target::Hidden(command), Target::Process);
        if is_terminating(signal) {
            self.with_members(|job, _| job.send(&target, signal));
        } else {
            self.send(&target, signal);
        }
    }

    pub(super) fn signal(&mut self, members: &[Member], signal: Signal) {
        for member in members {
            self.send(&member.target, signal);
        }
    }

    /// Sends SIGTERM to each of these members that has not received it yet. Some programs skip their clean-up after a
    /// second signal.
    pub(super) fn terminate(&mut self, members: &[Member]) {
        for member in members.iter().filter(|member| !member.is_relay) {
            if self.signalled.get(&member.target.id()).is_none_or(|(signal, _)| *signal != Signal::TERM) {
                self.send(&member.target, Signal::TERM);
            }
        }
    }

    /// Sends SIGKILL to all members. Call this until no member is left, because a member may fork during the call.
    pub(super) fn kill(&mut self) {
        self.is_cut_short = true;
        self.with_members(|job, members| {
            job.signal_own_group(&members, Signal::KILL);
            job.signal(&members, Signal::KILL);
        });
    }

    /// Skips a group that has no member left, because its id may belong to another program by now.
    fn signal_own_group(&mut self, members: &[Member], signal: Signal) {
        let Some(group) = self.own_group else { return };
        let is_in_group = |process: &Process| process.group == group.as_raw_pid();
        let mut in_group = members.iter().filter(|member| member.process().is_none_or(is_in_group));
        if self.helpers.iter().any(is_in_group) {
            // A signal to the group would reach the helper too.
            in_group.for_each(|member| self.send(&member.target, signal));
        } else if in_group.next().is_some() {
            self.send(&Target::Group(group), signal);
        }
    }

    /// Handles a signal that was sent to the caller's process group, whose id is `callers_group`. A command in that
    /// group has received it already. A command in its own group gets it now.
    pub(super) fn mirror(&mut self, signal: Signal, callers_group: i32) {
        if is_terminating(signal) {
            // This comes before the look, because the signal may have ended a wrapper already.
            self.sessions.keep_all();
        }
        let members = self.members();
        self.signal_own_group(&members, signal);
        let group = self.own_group.map_or(callers_group, Pid::as_raw_pid);
        for process in members.iter().filter_map(Member::process).filter(|process| process.group == group) {
            // A shell makes its background jobs ignore both SIGINT and SIGQUIT. A process that ignores only one has
            // probably begun to do so in its signal handler.
            let is_ignored = match signal {
                Signal::INT | Signal::QUIT => process.ignores(Signal::INT) && process.ignores(Signal::QUIT),
                _ => process.ignores(signal),
            };
            if is_terminating(signal) && !is_ignored {
                self.signalled.insert((process.pid, process.started), (signal, Reaction::Stops));
            }
        }
    }

    fn send(&mut self, target: &Target, signal: Signal) {
        let send = |signal| match target {
            Target::Group(group) => kill_process_group(*group, signal),
            _ => kill_process(target.id().0, signal),
        };
        if is_terminating(signal) || signal == Signal::KILL {
            self.is_cut_short = true;
            self.sessions.keep_all();
        }
        // Errors other than `PERM` mean that the process has ended.
        let is_refused = send(signal) == Err(Errno::PERM);
        if is_refused && self.refused.insert(target.id()) {
            self.unreported.push(target.clone());
        }
        if is_terminating(signal) {
            // A suspended process handles the signal only after SIGCONT.
            let _ = send(Signal::CONT);
            match target {
                Target::Process(process) if process.ignores(signal) && signal != Signal::TERM => None,
                Target::Process(process) if process.ignores(signal) => {
                    self.signalled.insert(target.id(), (signal, Reaction::Ignores))
                }
                _ => self.signalled.insert(target.id(), (signal, Reaction::Stops)),
            };
        }
    }
}

pub(super) fn is_terminating(signal: Signal) -> bool {
    crate::signals::Signals::is_terminating(signal.as_raw())
}

impl Target {
    fn id(&self) -> (Pid, u64) {
        match self {
            Target::Process(process) => (process.pid, process.started),
            Target::Hidden(pid) => (*pid, 0),
            Target::Group(group) => (*group, u64::MAX),
        }
    }
}

impl Member {
    pub(super) fn process(&self) -> Option<&Process> {
        match &self.target {
            Target::Process(process) => Some(process),
            Target::Hidden(_) | Target::Group(_) => None,
        }
    }

    /// Whether this member may do work. A zombie counts until it is reaped, because a look may miss its children.
    pub(super) fn is_work(&self) -> bool {
        !self.process().is_some_and(Process::is_idle_orphan)
    }

    pub(super) fn is_zombie(&self) -> bool {
        self.process().is_some_and(|process| process.is_zombie)
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.target {
            Target::Process(process) => write!(f, "{process}"),
            Target::Hidden(pid) => write!(f, "pid {pid}"),
            Target::Group(group) => write!(f, "process group {group}"),
        }
    }
}

/// Names the first few living members, for a message. Returns `None` if all are zombies.
pub(super) fn names(members: &[Member]) -> Option<String> {
    let names: Vec<_> = members.iter().filter(|member| !member.is_zombie()).map(Member::to_string).collect();
    listed(&names)
}

/// Joins the first few names. Returns `None` if there are none.
pub(super) fn listed(names: &[String]) -> Option<String> {
    const SHOWN: usize = 20;
    match names.len() {
        0 => None,
        1..=SHOWN => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..SHOWN].join(", "), count - SHOWN)),
    }
}
