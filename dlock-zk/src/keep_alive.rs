//! [`KeepAlive`]: proves that the leader has renewed a session (rule V6).
//!
//! Only the leader ends sessions. A follower reports a session's requests in its reply to the leader's next ping, and a
//! request that it forwards does not count as activity. So the reply to a request proves nothing if the follower then
//! crashes, and neither does the reply of a leader that is cut off. A transaction that is committed after the next ping
//! rules out both.

use crate::error::from_zk;
use dlock_core::Result;
use futures_util::future::join;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use zookeeper_client::{Client, Error as Zk};

/// The `tickTime` of ZooKeeper's sample configuration.
const USUAL_TICK: Duration = Duration::from_secs(2);

pub(crate) struct KeepAlive {
    /// The time within which a follower reports a request.
    delay: Duration,
    /// Whether the last keep-alive has reached a server without an ensemble.
    is_standalone: AtomicBool,
}

impl KeepAlive {
    /// `longest` is the longest session timeout that the servers allow.
    pub(crate) fn new(ttl: Duration, longest: Duration) -> Self {
        // Servers don't tell their tick. By default, a session lasts between 2 and 20 ticks.
        let tick = (longest / 20).max(USUAL_TICK).min(ttl / 2);
        // The leader pings twice per tick.
        Self { delay: tick * 3 / 5, is_standalone: AtomicBool::new(false) }
    }

    /// A read alone is not enough, because a server may answer reads after the session has ended.
    pub(crate) async fn send(&self, client: &Client, root: &str) -> Result<()> {
        let (synced, members) = join(client.sync(root), client.get_config()).await;
        self.is_standalone.store(members.is_ok_and(|(members, _)| members.is_empty()), Ordering::Relaxed);
        synced.map_err(from_zk)
    }

    pub(crate) fn confirmation_delay(&self) -> Option<Duration> {
        if self.is_standalone.load(Ordering::Relaxed) { None } else { Some(self.delay) }
    }
}

/// Commits a transaction that changes nothing.
pub(crate) async fn confirm(client: &Client, root: &str) -> Result<()> {
    const ANY_VERSION: i32 = -1;
    let mut transaction = client.new_multi_writer();
    transaction.add_check_version(root, ANY_VERSION).map_err(from_zk)?;
    match transaction.commit().await.map_err(Zk::from) {
        // The servers also commit a transaction that fails.
        Ok(_) | Err(Zk::NoNode | Zk::NoAuth) => Ok(()),
        Err(error) => Err(from_zk(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_outlasts_half_a_tick_and_leaves_most_of_the_ttl() {
        let seconds = Duration::from_secs;
        for (ttl, longest, millis) in
            [(30, 40, 1_200), (4, 40, 1_200), (30, 60, 1_800), (10, 10, 1_200), (30, 3_600, 9_000)]
        {
            assert_eq!(KeepAlive::new(seconds(ttl), seconds(longest)).delay.as_millis(), millis, "{ttl} of {longest}");
        }
    }
}
