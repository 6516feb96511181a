//! [`Doorbell`]: wakes the waiters of other processes.
//!
//! A process that has waited for a lock has a socket `wake-<name>` beside its liveness file. A process that grants the
//! lock to a waiter sends the waiter's id there. The waiter then reads the record, so a lost or forged message only
//! costs time.

use dlock_core::HolderId;
use dlock_core::backend::record::WaiterNotifier;
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

/// The beginning of a socket's name. A socket `<name>.wake` would pass for the file of a running command.
pub(crate) const PREFIX: &str = "wake-";

/// The longest folder whose sockets every system can address directly.
const LONGEST_FOLDER: usize = 64;

#[derive(Debug)]
pub(crate) struct Doorbell {
    /// The folder of the liveness files, or a short path that leads to it while `_open_folder` is open.
    folder: PathBuf,
    _open_folder: Option<File>,
    name: String,
    sender: UnixDatagram,
    /// Set at the first wait, to `None` if this process can't have a socket. Its thread ends when this reference is
    /// gone.
    listening: OnceLock<Option<Arc<()>>>,
}

/// Whether a process hears the doorbell.
pub(crate) enum Hearing {
    Yes,
    /// An earlier message would have been lost.
    FromNow,
    No,
}

impl Doorbell {
    /// `name` is the name of this process's liveness file.
    pub(crate) fn new(folder: &Path, name: &str) -> io::Result<Self> {
        let open_folder = (folder.as_os_str().len() > LONGEST_FOLDER).then(|| File::open(folder)).transpose()?;
        let short = open_folder.as_ref().map(|open| PathBuf::from(format!("/proc/self/fd/{}", open.as_raw_fd())));
        let folder = short.filter(|short| short.exists()).unwrap_or_else(|| folder.to_owned());
        let sender = UnixDatagram::unbound()?;
        // The other process may be paused.
        sender.set_nonblocking(true)?;
        Ok(Self { folder, _open_folder: open_folder, name: name.to_owned(), sender, listening: OnceLock::new() })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{PREFIX}{name}"))
    }

    /// Wakes a waiter of the process whose liveness file has this name, or all its waiters.
    pub(crate) fn ring(&self, name: &str, waiter: Option<&HolderId>) {
        // The process may have ended, or may poll for lack of a socket.
        let _ = self.sender.send_to(waiter.map_or("", HolderId::as_str).as_bytes(), self.path(name));
    }

    /// Begins to pass messages to `notifier`.
    pub(crate) fn listen(&self, notifier: &WaiterNotifier) -> Hearing {
        let was_listening = self.listening.get().is_some();
        let start = || {
            let started = self.start(notifier.clone());
            started.inspect_err(|error| tracing::debug!(%error, "waiters poll, because there is no socket")).ok()
        };
        match self.listening.get_or_init(start) {
            Some(_) if was_listening => Hearing::Yes,
            Some(_) => Hearing::FromNow,
            None => Hearing::No,
        }
    }

    fn start(&self, notifier: WaiterNotifier) -> io::Result<Arc<()>> {
        let path = self.path(&self.name);
        let socket = UnixDatagram::bind(&path)?;
        // The permissions of the folder decide who may ring.
        std::fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        // If the socket has been deleted, the last message does not arrive.
        socket.set_read_timeout(Some(std::time::Duration::from_secs(60)))?;
        let needed = Arc::new(());
        let is_needed = Arc::downgrade(&needed);
        let receive = move || {
            let mut message = [0; 64];
            while is_needed.strong_count() > 0 {
                match socket.recv(&mut message) {
                    Ok(0) => notifier.notify_all(),
                    Ok(length) => notifier.notify(&HolderId::from_store(String::from_utf8_lossy(&message[..length]))),
                    Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                    Err(_) => return,
                }
            }
        };
        std::thread::Builder::new().name("dlock-doorbell".to_owned()).spawn(receive)?;
        Ok(needed)
    }
}

impl Drop for Doorbell {
    fn drop(&mut self) {
        if self.listening.take().is_some() {
            self.ring(&self.name, None);
            let _ = std::fs::remove_file(self.path(&self.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::liveness::LivenessFile;
    use crate::{LocalBackend, LocalStore};
    use dlock_core::backend::record::{Change, RecordStore, Waiter};
    use dlock_core::{Locks, Moment};
    use std::time::Duration;

    /// A liveness file and a doorbell stand for the other process. The folder's name is too long for the address of a
    /// socket.
    #[tokio::test]
    async fn a_release_wakes_the_waiter_of_another_process() {
        let top = tempfile::tempdir().unwrap();
        let path = top.path().join("long ".repeat(if cfg!(target_os = "linux") { 30 } else { 0 }) + ".db");
        let store = LocalStore::open(&path).await.unwrap();
        let guard = Locks::new(LocalBackend::with_store(store.clone())).unwrap().lock("k").acquire().await.unwrap();
        let other = LivenessFile::create(&path, |_| Ok(true)).unwrap();
        let (doorbell, notifier) = (Doorbell::new(other.folder(), other.name()).unwrap(), WaiterNotifier::default());
        assert!(matches!(doorbell.listen(&notifier), Hearing::FromNow));

        let (key, answer_by) = (guard.key().clone(), Moment::MAX);
        let snapshot = store.read(&key, answer_by).await.unwrap();
        let mut next = snapshot.record;
        for origin in [Some(other.origin().to_owned()), store.origin()] {
            let mut entry = next.holders[0].entry.clone();
            (entry.id, entry.origin) = (HolderId::random(), origin);
            next.queue.push(Waiter { entry, alive_until: next.holders[0].expires });
        }
        let [first, second] = [0, 1].map(|index| next.queue[index].entry.id.clone());
        assert_eq!(store.expect_turn(&key, &second, &next), None, "a process without sockets wakes nobody");
        other.announce_ringing();
        assert!(store.expect_turn(&key, &second, &next).is_some());

        let subscription = notifier.subscribe(first);
        store.swap(&Change { key, expected: snapshot.version, next, granted: Vec::new(), answer_by }).await.unwrap();
        guard.release().await.unwrap();
        tokio::time::timeout(Duration::from_secs(30), subscription.notified()).await.unwrap();
        let socket = other.folder().join(format!("{PREFIX}{}", other.name()));
        assert!(socket.exists());
        drop(doorbell);
        assert!(!socket.exists());
    }
}
