//! Makes the other primaries of a cluster the witness of a primary (rule D11).
//!
//! The client publishes a probe on the primary, and listens on the others. Their `CLUSTER NODES` would show a partition
//! only after `cluster-node-timeout`.

use super::address::Address;
use super::cluster::Cluster;
use super::slot_map::SlotMap;
use crate::connection::context::Context;
use crate::connection::link::Link;
use crate::connection::replicas::Witness;
use async_trait::async_trait;
use dlock_core::backend::random_id;
use dlock_core::{HolderId, Moment};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;

/// Begins each probe. No holder id does.
const MARK: &str = "?";
/// How often the client repeats a probe, because a node may have had no subscription yet.
const REPEAT: Duration = Duration::from_millis(50);

pub(crate) fn is_probe(message: &[u8]) -> bool {
    message.starts_with(MARK.as_bytes())
}

/// The name under which the client waits until this node delivers a probe.
pub(crate) fn id(probe: &str, node: &Address) -> HolderId {
    HolderId::from_store(format!("{probe} {node}"))
}

#[async_trait]
impl Witness for Cluster {
    fn candidates(&self, primary: &Address, listed: u16) -> u16 {
        let map = self.map();
        // A failover needs the votes of most primaries, which one of two can't give.
        if map.primaries.len() <= 2 {
            return 0;
        }
        // The map leaves out a replica that is new or has failed.
        let least = u16::from(!map.replicas.is_empty());
        listed.max(map.replica_counts.get(primary).map_or(0, |count| least.max(*count)))
    }

    async fn heard(self: Arc<Self>, primary: &Link, _: Moment) -> Option<Moment> {
        let Context { clock, channel, .. } = &*self.context;
        let sent = clock.now();
        let probe = format!("{MARK}{:x}", random_id());
        let map = self.map();
        let others = map.primaries.iter().filter(|other| **other != primary.address);
        let echoes: FuturesUnordered<_> = others.map(|other| self.echo(&probe, primary, other)).collect();
        let publish = async {
            while redis::cmd("PUBLISH").arg(channel).arg(&probe).exec_async(&mut primary.connection()).await.is_ok() {
                clock.sleep(REPEAT).await;
            }
        };
        tokio::select! {
            biased;
            _ = echoes.take(map.primaries.len().saturating_sub(1) / 2).count() => Some(sent),
            () = publish => None,
        }
    }
}

impl Cluster {
    /// Resolves when `other` has delivered the probe, and still lists both servers as primaries. A former primary can
    /// publish and deliver too.
    async fn echo(&self, probe: &str, primary: &Link, other: &Address) {
        let clock = &self.context.clock;
        let delivery = self.context.echoes.subscribe(id(probe, other));
        loop {
            if let Ok(link) = self.node(other).link(Moment::MAX).await
                && !link.server.is_replica
                && clock.timeout_at(self.context.answer_by(), delivery.notified()).await.is_some()
                && let Ok(map) = SlotMap::ask(&link, false).await
                && map.primaries.contains(&primary.address)
                && map.primaries.contains(other)
            {
                return;
            }
            clock.sleep(REPEAT).await;
        }
    }
}
