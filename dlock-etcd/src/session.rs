//! [`EtcdSession`]: the client's view of an etcd lease.

use crate::error::{LEASE_GONE, NOT_RENEWED, from_etcd, is_lease_gone};
use dlock_core::backend::Cancel;
use dlock_core::{Clock, Result};
use etcd_client::{Client, Error as EtcdError, LeaseKeepAliveStream, LeaseKeeper};
use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;
use tokio::sync::watch;

type KeepAlives = (LeaseKeeper, LeaseKeepAliveStream);

/// An etcd lease.
pub struct EtcdSession {
    pub(crate) lease: i64,
    pub(crate) ttl: Duration,
    /// Whether the URL has a password.
    pub(crate) has_user: bool,
    /// Fires when the lease has expired or been revoked.
    pub(crate) gone: Cancel,
    /// The stream of keep-alives, and the member to which it leads. `None` while a keep-alive is in flight.
    pub(crate) stream: tokio::sync::Mutex<Option<(usize, KeepAlives)>>,
    /// When the newest keep-alive was sent on that stream.
    pub(crate) stream_used: std::sync::Mutex<dlock_core::Moment>,
    /// The term of the leader that has granted or last renewed the lease.
    pub(crate) term: AtomicU64,
    /// The latest revision of the session's marker key, or zero if the key does not exist. Each cancelled acquisition
    /// rewrites this key. The server refuses late requests that contain an older revision (rule R3).
    pub(crate) mark: AtomicI64,
    /// The keys that the lease had at the last clean-up, which comes once per TTL.
    pub(crate) listed: watch::Sender<HashSet<Vec<u8>>>,
}

impl EtcdSession {
    /// The id of the lease, as `etcdctl lease list` shows it.
    pub(crate) fn name(&self) -> String {
        format!("{:x}", self.lease)
    }

    /// Sends a keep-alive, and returns the stream for the next one. Opens a new stream if `stream` has broken since the
    /// last keep-alive.
    pub(crate) async fn keep_alive(
        &self,
        mut client: Client,
        stream: Option<KeepAlives>,
    ) -> Result<KeepAlives, EtcdError> {
        if let Some((mut keeper, mut replies)) = stream
            && keeper.keep_alive().await.is_ok()
            && let Ok(Some(reply)) = replies.message().await
        {
            let gone = || EtcdError::LeaseKeepAliveError(LEASE_GONE.into());
            return (reply.ttl() > 0).then_some((keeper, replies)).ok_or_else(gone);
        }
        let sent = Clock::system().now();
        let stream = client.lease_keep_alive(self.lease).await?;
        if self.has_user {
            // If the server refuses the keep-alives of an `etcd grpc-proxy` for lack of an auth token, the proxy
            // responds after about 6 s with the time that is left. The driver hides the time in a stream's first reply,
            // so ask for it (rule V5). The server rounds it down to seconds.
            let left = client.lease_time_to_live(self.lease, None).await?.ttl();
            let left = u64::try_from(left).map_err(|_| EtcdError::LeaseKeepAliveError(LEASE_GONE.into()))?;
            if Duration::from_secs(left + 1) + Clock::system().now().since(sent) < self.ttl {
                return Err(EtcdError::LeaseKeepAliveError(NOT_RENEWED.into()));
            }
        }
        Ok(stream)
    }

    /// Resolves when a later list of the lease's keys lacks this one. Behind `etcd grpc-proxy`, nothing else shows that
    /// the servers were restored, because the proxy resumes its watches in silence.
    pub(crate) fn unlisted(&self, key: String) -> impl Future<Output = ()> + use<> {
        let mut listed = self.listed.subscribe();
        async move {
            while listed.changed().await.is_ok() {
                if !listed.borrow_and_update().contains(key.as_bytes()) {
                    return;
                }
            }
            std::future::pending().await
        }
    }

    /// Marks the session as ended if a request failed because the lease is gone.
    pub(crate) fn check<T>(&self, answer: Result<T, EtcdError>) -> Result<T> {
        answer.map_err(|error| {
            if is_lease_gone(&error) {
                self.gone.fire();
            }
            from_etcd(error)
        })
    }
}

impl fmt::Debug for EtcdSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}
