//! [`Witness`]: tells a signal to the whole process group from a signal to `dlock` alone.
//!
//! Ctrl-C, `kill %1` and `timeout` signal a whole group. A command in that group must not get the signal again from
//! `dlock`. The kernel does not say to whom a signal was addressed. So an idle process in the same group keeps all
//! signals blocked: if the signal is pending in that process, the group has received it.

use super::internal_subcommand;
use super::process::{Process, is_pending};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use rustix::process::Pid;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ExitCode, Stdio};

#[derive(Debug)]
pub(super) struct Witness {
    process: Child,
    socket: UnixStream,
}

impl Witness {
    /// Returns `None` on a system without `/proc`.
    pub(super) fn start() -> io::Result<Option<Self>> {
        if Process::own().is_none() {
            return Ok(None);
        }
        let (socket, there) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut command = internal_subcommand("__witness", there)?;
        // With this name, `pkill -f dlock` does not hit the witness.
        command.arg0("signal-witness").stdout(Stdio::null()).stderr(Stdio::null());
        // The witness inherits the mask, so it misses no signal while it starts.
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        let process = command.spawn();
        mask.thread_set_mask()?;
        Ok(Some(Self { process: process?, socket }))
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Returns whether the witness has received this signal, and makes it forget the signal.
    pub(super) fn take(&mut self, signal: i32) -> bool {
        let has_received = is_pending(self.pid(), signal);
        if has_received && let Ok(number) = u8::try_from(signal) {
            let _ = self.socket.write_all(&[number]);
        }
        has_received
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The witness, as the supervisor sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeenWitness {
    pid: Pid,
    /// Whether `dlock` leads a session with a terminal, as under `ssh -t`. A hang-up then signals only `dlock`.
    is_below_leader: bool,
}

impl SeenWitness {
    pub(super) fn new(pid: Pid) -> Self {
        let is_below_leader =
            |own: Process| own.has_terminal && Pid::from_raw(own.session).is_some_and(|leader| own.is_child_of(leader));
        Self { pid, is_below_leader: Process::read(pid).is_some_and(is_below_leader) }
    }

    /// Whether `dlock` has received a termination signal that it may not have reported yet.
    pub(super) fn has_termination_signal(self) -> bool {
        use rustix::process::Signal;
        let Some(process) = Process::read(self.pid) else { return false };
        let has_hung_up = self.is_below_leader && !process.has_terminal;
        let has_received =
            |signal: Signal| is_pending(self.pid, signal.as_raw()) || signal == Signal::HUP && has_hung_up;
        // A signal that `dlock` ignores, as under `nohup`, stays pending for ever.
        let signals = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT];
        signals.into_iter().any(|signal| !process.ignores(signal) && has_received(signal))
    }
}

/// The main function of the witness. Discards the signals that `dlock` names, until `dlock` has exited.
pub(super) fn run() -> ExitCode {
    for number in io::stdin().lock().bytes().map_while(Result::ok) {
        // `wait` would block if the signal were named twice.
        if let Ok(signal) = Signal::try_from(i32::from(number))
            && is_pending(rustix::process::getpid(), signal as i32)
        {
            let _ = SigSet::from(signal).wait();
        }
    }
    ExitCode::SUCCESS
}
