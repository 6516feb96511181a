//! [`Containers`]: removes the empty folders that this client has created.
//!
//! The server removes them too, but by default only 10,000 a minute. It refuses to delete a folder that has a node, so
//! no lock is at risk.

use crate::deletions::delete_all;
use crate::folders::READ_AT_ONCE;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use zookeeper_client::{Client, Error as Zk, MultiReadResult, SessionState};

/// A folder stays for this long after the client's node has left it, so that a busy lock keeps its folder.
const UNUSED: Duration = Duration::from_secs(3);

/// After this time, the client looks again at a folder that was in use.
const IN_USE: Duration = Duration::from_secs(30);

const SWEEP_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Containers(Mutex<HashMap<String, Container>>);

struct Container {
    /// The transaction that has created the folder. Another client may have replaced it by a persistent one.
    zxid: i64,
    check_at: Moment,
}

impl Containers {
    /// `created` is the transaction, if this client has just created the folder.
    pub(crate) fn entered(&self, folder: &str, created: Option<i64>) {
        match created {
            Some(zxid) => {
                locked(&self.0).insert(folder.to_owned(), Container { zxid, check_at: Clock::system().now() + IN_USE });
            }
            None => self.check_after(folder, IN_USE),
        }
    }

    /// Whether this client has created the folder, and has not seen it go.
    pub(crate) fn has(&self, folder: &str) -> bool {
        locked(&self.0).contains_key(folder)
    }

    /// Notes that the client has deleted this node.
    pub(crate) fn left(&self, node: &str) {
        if let Some((folder, _)) = node.rsplit_once('/') {
            self.check_after(folder, UNUSED);
        }
    }

    fn check_after(&self, folder: &str, pause: Duration) {
        if let Some(container) = locked(&self.0).get_mut(folder) {
            container.check_at = Clock::system().now() + pause;
        }
    }

    /// Removes folders through this session until it ends.
    pub(crate) async fn sweep(self: Arc<Self>, session: Weak<Client>, op_timeout: Duration) {
        let clock = Clock::system();
        while session.strong_count() > 0 {
            clock.sleep(SWEEP_EVERY).await;
            for folders in self.take_due().chunks(READ_AT_ONCE) {
                let Some(client) = session.upgrade().filter(|client| client.state() == SessionState::SyncConnected)
                else {
                    break;
                };
                let removed = clock.timeout_at(clock.now() + op_timeout, self.remove_empty(&client, folders)).await;
                if let Err(error) = removed.unwrap_or(Err(Zk::Timeout)) {
                    tracing::debug!(%error, "could not remove empty folders; trying again later");
                    break;
                }
            }
        }
    }

    /// Returns the folders to check, and postpones their next check.
    fn take_due(&self) -> Vec<(String, i64)> {
        let now = Clock::system().now();
        let mut due = Vec::new();
        for (folder, container) in locked(&self.0).iter_mut() {
            if container.check_at <= now {
                container.check_at = now + IN_USE;
                due.push((folder.clone(), container.zxid));
            }
        }
        due
    }

    async fn remove_empty(&self, client: &Client, folders: &[(String, i64)]) -> Result<(), Zk> {
        let mut reader = client.new_multi_reader();
        for (folder, _) in folders {
            reader.add_get_data(folder)?;
        }
        let mut empty = Vec::new();
        for ((folder, zxid), found) in folders.iter().zip(reader.commit().await?) {
            match found {
                MultiReadResult::Data { stat, .. } if stat.czxid == *zxid && stat.num_children > 0 => {}
                MultiReadResult::Data { stat, .. } if stat.czxid == *zxid => empty.push((folder.as_str(), *zxid)),
                _ => self.forget(folder, *zxid),
            }
        }
        let paths: Vec<_> = empty.iter().map(|(folder, _)| *folder).collect();
        for ((folder, zxid), deleted) in empty.into_iter().zip(delete_all(client, &paths).await) {
            // After any other error, such as a missing permission, the server's own clean-up remains.
            if deleted != Err(Zk::NotEmpty) {
                self.forget(folder, zxid);
            }
        }
        Ok(())
    }

    fn forget(&self, folder: &str, zxid: i64) {
        let mut containers = locked(&self.0);
        if containers.get(folder).is_some_and(|container| container.zxid == zxid) {
            containers.remove(folder);
        }
    }
}
