//! Adopts and reaps orphaned processes.

use super::process::{Process, children};
use rustix::process::{Pid, WaitOptions, getpid, waitpid};
use std::io;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// How long a child must have been a zombie before `dlock` treats it as an orphan.
const UNCLAIMED: Duration = Duration::from_millis(200);

/// Makes this process the parent of each descendant whose own parent exits. Only Linux and Android can do that.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

/// Reaps in the background the orphans that `dlock` adopts, for example as the first process of a container.
///
/// A store's driver may run a program that prints credentials, and needs its exit status. So a zombie is reaped only if
/// no other code has claimed it in time.
pub(crate) fn reap_orphans() -> io::Result<()> {
    let mut exits = signal(SignalKind::child())?;
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(UNCLAIMED).await;
            let own_children = Process::own().map(|_| children(getpid())).unwrap_or_default();
            let is_zombie = |pid: &Pid| Process::read(*pid).is_some_and(|child| child.is_zombie);
            let zombies: Vec<_> = own_children.into_iter().filter(is_zombie).collect();
            tokio::time::sleep(UNCLAIMED).await;
            zombies.into_iter().for_each(reap);
            exits.recv().await;
        }
    });
    Ok(())
}

/// Reaps a process, if it is a child of this process and has exited.
pub(super) fn reap(pid: Pid) {
    let _ = waitpid(Some(pid), WaitOptions::NOHANG);
}
