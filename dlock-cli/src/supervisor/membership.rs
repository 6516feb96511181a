//! Tells a nested `dlock` whether it belongs to the job of an outer one (rule S4).
//!
//! A descendant in the same session always does. A descendant in another session asks the supervisor, because only the
//! supervisor knows the sessions that it will end with the lock.

use super::process::Process;
use rustix::process::{Pid, getsid};
use std::io::{self, Read, Write};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

/// The supervisor's answer to a member. It closes the connection of any other process.
const MEMBER: u8 = b'M';
/// A supervisor that is suspended does not answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Why a process asks. Each purpose has its own socket, so the supervisor never waits for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The process may still become a daemon, such as a server under a lock of its own.
    Know,
    /// The process relies on the job's lock, so its session stays in the job until the process exits.
    UseLock,
}

/// Whether this process is a member of the job of the `dlock` with this id.
pub(crate) fn is_in_job_of(dlock: u32, purpose: Purpose) -> bool {
    let Some(dlock) = i32::try_from(dlock).ok().and_then(Pid::from_raw) else { return false };
    let Some(own) = Process::own() else {
        // On Linux, the session may have no id in this PID namespace.
        return cfg!(not(target_os = "linux")) && getsid(Some(dlock)).is_ok_and(|session| getsid(None) == Ok(session));
    };
    let ancestors: Vec<_> = std::iter::successors(own.parent(), Process::parent).collect();
    let Some(index) = ancestors.iter().position(|ancestor| ancestor.pid == dlock) else { return false };
    if ancestors[index].session == own.session {
        return true;
    }
    ancestors[..index].last().is_some_and(|supervisor| ask(supervisor, purpose).unwrap_or(false))
}

fn ask(supervisor: &Process, purpose: Purpose) -> io::Result<bool> {
    let mut socket = connect(supervisor, purpose)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    let mut answer = [0];
    socket.read_exact(&mut answer)?;
    Ok(answer == [MEMBER])
}

/// The supervisor's side.
pub(super) struct Questions {
    listener: Option<tokio::net::UnixListener>,
    purpose: Purpose,
}

/// A process that waits for its answer.
pub(super) struct Question {
    pub(super) from: Pid,
    pub(super) purpose: Purpose,
    socket: UnixStream,
}

impl Questions {
    /// If the system refuses the socket, a nested command in a wrapper's session waits like any other client.
    pub(super) fn listen(purpose: Purpose) -> Self {
        let listen = |own: Process| {
            let listener = UnixListener::bind_addr(&address(&own, purpose)?)?;
            listener.set_nonblocking(true)?;
            tokio::net::UnixListener::from_std(listener)
        };
        Self { listener: Process::own().and_then(|own| listen(own).ok()), purpose }
    }

    /// Returns `None` if the caller has already left. Cancel-safe.
    pub(super) async fn next(&self) -> Option<Question> {
        let Some(listener) = &self.listener else { return std::future::pending().await };
        let Ok((socket, _)) = listener.accept().await else {
            // The error may last, so leave the next try to the supervisor's next look.
            return std::future::pending().await;
        };
        let from = Pid::from_raw(socket.peer_cred().ok()?.pid()?)?;
        Some(Question { from, purpose: self.purpose, socket: socket.into_std().ok()? })
    }
}

impl Question {
    pub(super) fn confirm(mut self) {
        // Writing fails if the caller has left.
        let _ = self.socket.write_all(&[MEMBER]);
    }
}

/// An abstract socket needs no file, and every user can reach it. Containers may share these names, but not the clock
/// tick in which a process with the same id has started.
#[cfg(target_os = "linux")]
fn address(supervisor: &Process, purpose: Purpose) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    let name = match purpose {
        Purpose::Know => "members",
        Purpose::UseLock => "supervisor",
    };
    SocketAddr::from_abstract_name(format!("dlock-{name}-{}-{}", supervisor.pid, supervisor.started))
}

#[cfg(not(target_os = "linux"))]
fn address(_: &Process, _: Purpose) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

fn connect(supervisor: &Process, purpose: Purpose) -> io::Result<UnixStream> {
    let socket = UnixStream::connect_addr(&address(supervisor, purpose)?)?;
    #[cfg(target_os = "linux")]
    if rustix::net::sockopt::socket_peercred(&socket)?.pid != supervisor.pid {
        return Err(io::Error::other("another process has the supervisor's socket"));
    }
    Ok(socket)
}
