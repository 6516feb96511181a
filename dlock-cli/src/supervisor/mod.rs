//! The supervisor: a second process that starts the command. It terminates the command if the lock is lost, or if
//! `dlock` itself is killed or suspended and therefore no longer renews the lock.
//!
//! ```text
//! dlock run ─┬─ supervisor ── launcher, which becomes the command ── whatever the command starts
//!            └─ witness
//! ```
//!
//! The *job* is the command and all its descendants, except daemons ([`job`]) and their [`helpers`]. The supervisor
//! exits when the job has ended.
//!
//! The supervisor's standard input is a socket. `dlock` uses this socket to send instructions and to pass on the
//! command's standard input. With a local store, `dlock` also passes a file descriptor. The lock stays held as long as
//! any process has that descriptor open. The command inherits the descriptor, so it keeps the lock even if `dlock` and
//! the supervisor are killed.
//!
//! [`terminal`] decides which process group the command runs in. The supervisor always has its own group, so that it
//! survives a signal to the caller's group. The [`witness`] tells such a signal from a signal to `dlock` alone.

mod child;
mod escaped;
mod handoff;
mod helpers;
mod job;
mod launcher;
mod leases;
mod leash;
mod linger;
mod membership;
mod message;
mod open_files;
mod parent;
mod process;
mod reaper;
mod sessions;
mod start_error;
mod terminal;
mod witness;
mod wrapper;

pub(crate) use escaped::Escaped;
pub(crate) use leases::{Leases, why_lost};
pub(crate) use leash::{Leash, Step, Termination};
pub(crate) use linger::Linger;
pub(crate) use membership::{Purpose, is_in_job_of};
pub(crate) use parent::{Output, SupervisedCommand};
pub(crate) use reaper::reap_orphans;
pub(crate) use terminal::has_terminal;

use clap::{Args, Parser};
use dlocks::Registry;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// The subcommands with which `dlock` starts itself. They are not part of [`crate::cli::Cli`], so no help or completion
/// shows them.
#[derive(Debug, Parser)]
enum Internal {
    #[command(name = "__supervisor")]
    Supervisor {
        #[command(flatten)]
        settings: Settings,
        #[arg(long)]
        own_group: bool,
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    #[command(name = "__launcher")]
    Launcher {
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
    #[command(name = "__witness")]
    Witness,
}

/// Runs this process as a supervisor, launcher or witness, if its arguments ask for that.
pub(crate) fn run_internal(registry: &Registry) -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|first| first.as_encoded_bytes().starts_with(b"__"))?;
    let internal = Internal::try_parse().ok()?;
    crate::command_line::hide_secrets(registry, &[]);
    Some(match internal {
        Internal::Supervisor { settings, own_group, command } => child::supervise(settings, own_group, &command),
        Internal::Launcher { command } => launcher::launch(&command),
        Internal::Witness => witness::run(),
    })
}

/// When and how the supervisor signals the job.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// How long before the lease's deadline the job gets SIGTERM.
    #[arg(long, value_parser = milliseconds)]
    pub(crate) grace: Duration,
    /// How long before the lease's deadline the job gets SIGKILL.
    #[arg(long, value_parser = milliseconds)]
    pub(crate) margin: Duration,
    /// How long the rest of the job may run after the command has exited.
    #[command(flatten)]
    pub(crate) linger: Linger,
    /// Whether a signal to `dlock` goes to the whole job, and not only to the command.
    #[arg(long)]
    pub(crate) signal_all: bool,
}

/// A process that ends this soon after the command is worth no message, such as `gzip` in `tee >(gzip >log.gz)`.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The default for `--grace`, unless the hold is short.
const DEFAULT_GRACE: Duration = Duration::from_secs(5);
/// How long before the lease's deadline the job gets SIGKILL, unless the hold is short. Timers fire late, and a process
/// takes time to die.
const KILL_MARGIN: Duration = Duration::from_millis(100);

impl Settings {
    /// The defaults for a hold that is safe for at most `longest` at a time, because of its TTL or its limit.
    pub(crate) fn for_hold_of(longest: Duration) -> Self {
        let grace = DEFAULT_GRACE.min(longest / 3);
        Self { grace, margin: KILL_MARGIN.min(longest / 20), linger: Linger::usual(), signal_all: false }
    }

    /// How much of its lease a command needs at its start, so that the supervisor does not terminate it at once.
    fn time_to_start(self) -> Duration {
        self.time_to_end().mul_f64(1.7)
    }

    /// How long before the lease's deadline the job gets its first signal.
    pub(crate) fn time_to_end(self) -> Duration {
        self.grace.max(self.margin)
    }

    fn arguments(self) -> Vec<String> {
        let Linger { for_work, short } = self.linger;
        let times = [("grace", self.grace), ("margin", self.margin), ("for-work", for_work), ("short", short)];
        let times =
            times.map(|(name, time)| format!("--{name}={}", u64::try_from(time.as_millis()).unwrap_or(u64::MAX)));
        times.into_iter().chain(self.signal_all.then(|| "--signal-all".to_owned())).collect()
    }
}

fn milliseconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    text.parse().map(Duration::from_millis)
}

/// This path refers to the running executable, even if an upgrade has replaced the file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Fails if `dlock` can't start a supervisor on this system.
pub(crate) fn check_system() -> io::Result<()> {
    if cfg!(target_os = "linux") && std::fs::read_link(OWN_PROGRAM).is_err() {
        return Err(io::Error::other(
            "`dlock run` needs /proc to supervise the command; mount it with `mount -t proc proc /proc`",
        ));
    }
    Ok(())
}

/// Prepares a command that runs an [`Internal`] subcommand, with `socket` as its standard input.
fn internal_subcommand(subcommand: &str, socket: UnixStream) -> io::Result<Command> {
    let program = if cfg!(target_os = "linux") { OWN_PROGRAM.into() } else { std::env::current_exe()? };
    let mut command = Command::new(program);
    command.arg0("dlock").arg(subcommand).stdin(OwnedFd::from(socket));
    Ok(command)
}
