//! The launcher: a process that waits for the supervisor's permission, and then replaces itself with the command.
//!
//! `dlock` learns the command's process id and group before the command runs. So it can always kill the command, no
//! matter when the supervisor is killed. Like `env` and `timeout`, the launcher runs a script without a `#!` line
//! through `/bin/sh`.

use super::handoff::Handoff;
use super::{internal_subcommand, start_error};
use crate::exit::{self, NOT_EXECUTABLE, NOT_FOUND, SOFTWARE};
use rustix::io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use rustix::process::Pid;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// The lowest number to use for the file descriptor that the command inherits. Shell scripts use lower file descriptors
/// for their own files.
const INHERITED_DESCRIPTOR: RawFd = 100;

/// The launcher sends this byte to the supervisor if it can't execute the command.
const FAILED: u8 = b'F';

/// The supervisor's connection to the launcher.
pub(super) struct Launcher {
    /// The launcher's process id, which becomes the command's.
    pub(super) pid: Pid,
    socket: UnixStream,
}

impl Launcher {
    /// Starts a launcher. The command does not run yet.
    pub(super) fn start(command: &[OsString], own_group: bool) -> io::Result<Self> {
        let (socket, there) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut launcher = internal_subcommand("__launcher", there)?;
        if own_group {
            launcher.process_group(0);
        }
        let process = launcher.arg("--").args(command).spawn()?;
        Ok(Self { pid: Pid::from_child(&process), socket })
    }

    /// Lets the launcher execute the command.
    pub(super) fn run_command(&self, handoff: &Handoff) -> io::Result<()> {
        match handoff.send(&self.socket) {
            // A signal has terminated the launcher. The supervisor reports that signal as the command's exit status.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }

    /// Whether the launcher could not execute the command. Call this after the process has exited.
    pub(super) fn has_failed(&self) -> bool {
        let mut byte = [0];
        (&self.socket).read(&mut byte).is_ok() && byte == [FAILED]
    }
}

/// The main function of the launcher process. Returns only if the command was not executed.
pub(super) fn launch(command: &[OsString]) -> ExitCode {
    // Receiving fails if the supervisor was killed. `dlock` reports that error.
    let Ok((handoff, mut socket)) = Handoff::receive() else { return SOFTWARE.into() };
    let Err(error) = execute(command, handoff);
    let _ = socket.write_all(&[FAILED]);
    exit::print_message(&start_error::explain(&command[0], &error));
    if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }.into()
}

/// Replaces this process with the command. The command inherits a copy of the file descriptor `handoff.lock_keeper`.
fn execute(command: &[OsString], handoff: Handoff) -> io::Result<Infallible> {
    let inherited = handoff.lock_keeper.map(|file| {
        let copy = fcntl_dupfd_cloexec(&file, INHERITED_DESCRIPTOR).unwrap_or_else(|_| OwnedFd::from(file));
        fcntl_setfd(&copy, FdFlags::empty()).map(|()| copy)
    });
    let _inherited = inherited.transpose()?;
    let error = Command::new(&command[0]).args(&command[1..]).stdin(handoff.stdin).exec();
    // glibc starts the shell automatically, but musl does not.
    if Errno::from_io_error(&error) == Some(Errno::NOEXEC)
        && let Some(script) = start_error::find(&command[0])
    {
        return Err(Command::new("/bin/sh").arg(script).args(&command[1..]).exec());
    }
    // `execvp` reports a missing program as "permission denied" if PATH contains a folder that this user can't search.
    let is_searched = !command[0].as_encoded_bytes().contains(&b'/');
    if error.kind() == io::ErrorKind::PermissionDenied && is_searched && start_error::find(&command[0]).is_none() {
        return Err(Errno::NOENT.into());
    }
    Err(error)
}
