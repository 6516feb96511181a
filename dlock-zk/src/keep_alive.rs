//! [`KeepAlive`]: proves that the leader has renewed a session (rule V6).
//!
//! Only the leader ends sessions. A follower reports a session's requests in its reply to the leader's next ping, and a
//! request that it forwards does not count as activity. So the reply to a request proves nothing if the follower then
//! crashes, and neither does the reply of a leader that is cut off. A transaction that is committed after the next ping
//! rules out both.
//!
//! An observer behind `observerMasterPort` reports to a follower in the same way, so its sessions need two pings.

use crate::clients::Clients;
use crate::error::from_zk;
use dlock_core::Result;
use dlock_core::backend::locked;
use futures_util::future::join;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use zookeeper_client::{Client, Error as Zk};

/// The `tickTime` of ZooKeeper's sample configuration.
const USUAL_TICK: Duration = Duration::from_secs(2);

pub(crate) struct KeepAlive {
    ttl: Duration,
    /// What the last keep-alive has found.
    servers: Mutex<Servers>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Servers {
    Standalone,
    Voters,
    /// A client can tell neither which server it uses, nor to which server an observer reports.
    WithObservers,
}

impl Servers {
    /// `members` is the node `/zookeeper/config`, with lines such as `server.4=host:2888:3888:observer`.
    fn of(members: &[u8]) -> Self {
        if members.is_empty() {
            Self::Standalone
        } else if String::from_utf8_lossy(members).contains(":observer") {
            Self::WithObservers
        } else {
            Self::Voters
        }
    }
}

impl KeepAlive {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { ttl, servers: Mutex::new(Servers::Voters) }
    }

    /// A read alone is not enough, because a server may answer reads after the session has ended.
    pub(crate) async fn send(&self, client: &Client, clients: &Arc<Clients>) -> Result<()> {
        let (synced, members) = join(client.sync(clients.root()), client.get_config()).await;
        synced.map_err(from_zk)?;
        let servers = members.map_or(Servers::WithObservers, |(members, _)| Servers::of(&members));
        *locked(&self.servers) = servers;
        if servers != Servers::Standalone && self.tick(clients) > USUAL_TICK && !clients.shortest.initialized() {
            tokio::spawn(find_shortest_timeout(clients.clone()));
        }
        Ok(())
    }

    fn tick(&self, clients: &Clients) -> Duration {
        tick(self.ttl, clients.shortest.get().copied(), clients.longest)
    }

    /// The time within which the leader learns of a request.
    pub(crate) fn confirmation_delay(&self, clients: &Clients) -> Option<Duration> {
        let pings = match *locked(&self.servers) {
            Servers::Standalone => return None,
            Servers::Voters => 1,
            Servers::WithObservers => 2,
        };
        // Servers ping twice per tick.
        let tick = self.tick(clients);
        Some(tick / 2 * pings + tick / 10)
    }
}

/// Servers don't tell their tick. By default, a session lasts between 2 and 20 ticks. Operators also lower both limits,
/// so neither proves a tick below the usual one.
fn tick(ttl: Duration, shortest: Option<Duration>, longest: Duration) -> Duration {
    (longest / 20).min(shortest.unwrap_or(longest) / 2).max(USUAL_TICK).min(ttl / 2)
}

/// Opens a session, because only the timeout that it gets shows the limit. After a failure, the next keep-alive tries
/// again.
async fn find_shortest_timeout(clients: Arc<Clients>) {
    let ask = || async { clients.settings.connect(USUAL_TICK * 2).await.map(|client| client.session_timeout()) };
    if let Err(error) = clients.shortest.get_or_try_init(ask).await {
        tracing::debug!(%error, "could not find the shortest session timeout; trying again later");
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
    fn tick_follows_from_the_limits_of_sessions() {
        let seconds = Duration::from_secs;
        for (ttl, shortest, longest, expected) in [
            (30, None, 40, 2),
            (2, None, 40, 1),
            (10, None, 10, 2),
            (30, Some(6), 60, 3),
            (30, None, 3_600, 15),
            (30, Some(4), 3_600, 2),
            (30, Some(1), 3_600, 2),
            (30, Some(20), 60, 3),
        ] {
            let tick = tick(seconds(ttl), shortest.map(seconds), seconds(longest));
            assert_eq!(tick, seconds(expected), "{ttl} between {shortest:?} and {longest}");
        }
    }
}
