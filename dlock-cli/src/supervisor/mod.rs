//! The supervisor: a second process that starts the command. It terminates the command if the lock is lost, or if `dlock` itself is
//! killed or suspended.
//!
//! `dlock` starts a second copy of itself as `dlock __supervisor`. The supervisor's standard input is a socket. `dlock` uses this
//! socket to send instructions and to pass on the command's standard input. With a local store, `dlock` also passes a file descriptor.
//! The lock stays held as long as any process has that descriptor open. The command inherits the descriptor, so it keeps the lock even
//! if `dlock` and the supervisor are killed.
//!
//! The supervisor starts the command through a short-lived third process, the [`launcher`].
//!
//! The command gets its own process group, and the supervisor exits when this group is empty. The supervisor can't terminate
//! processes that leave the group (daemons) or run as another user (`sudo`).

mod child;
mod handoff;
mod launcher;
mod message;
mod parent;

pub(crate) use child::supervise;
pub(crate) use launcher::launch;
pub(crate) use parent::{Event, SupervisedCommand};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Prepares a command that runs a hidden subcommand of `dlock`, with `socket` as its standard input. The new process gets its own
/// process group, so that it does not receive the signals that the terminal sends to `dlock`.
fn hidden_subcommand(subcommand: &str, socket: UnixStream) -> io::Result<Command> {
    // This path refers to the running executable, even if an upgrade has replaced the file.
    let program = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
    let mut command = Command::new(program);
    command.arg0("dlock").arg(subcommand).stdin(OwnedFd::from(socket)).process_group(0);
    Ok(command)
}

/// Whether a process group is empty. Other users' processes count too.
fn is_empty(group: Pid) -> bool {
    test_kill_process_group(group) == Err(Errno::SRCH)
}
