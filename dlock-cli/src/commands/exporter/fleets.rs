//! [`FleetCensus`]: adds up the replicas and the shards of each fleet.

use super::reader::is_unreadable;
use crate::commands::shards::{in_state, ownerless};
use dlocks::__private::{Fleet, Fleets, LIMITED_GROUP, ShardState, in_groups};
use dlocks::Locks;
use futures_util::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

/// The most fleets that get series.
const MOST: usize = 1_000;
/// A fleet that has vanished reports zeros for this long.
const KEPT_FOR: Duration = Duration::from_secs(60 * 60);

#[derive(Default)]
pub(super) struct FleetCensus {
    /// When each fleet had a lock last.
    seen: BTreeMap<String, Instant>,
    /// The shards that had no owner in the last listing. `None` before the first one.
    ownerless: Option<BTreeSet<(String, usize)>>,
}

pub(super) struct FleetCount {
    pub(super) key: String,
    pub(super) replicas: usize,
    pub(super) starts: usize,
    pub(super) ownerless: usize,
    pub(super) failing: usize,
}

impl FleetCensus {
    /// Reads the locks that a listing lacks, because the search on Redis finds new locks late.
    pub(super) async fn complete(&self, fleets: &mut Fleets, locks: &Locks) -> dlocks::Result<()> {
        self.seen.keys().for_each(|key| fleets.expect(key));
        let mut tried = BTreeSet::new();
        loop {
            let mut missing = fleets.missing_keys();
            missing.retain(|key| tried.insert(key.clone()));
            if missing.is_empty() {
                return Ok(());
            }
            let reads: Vec<_> = missing.iter().map(|key| locks.inspect(key)).collect();
            let mut reads = in_groups(reads.into_iter(), LIMITED_GROUP).boxed();
            while let Some(lock) = reads.next().await {
                match lock {
                    Ok(lock) => drop(fleets.add(&lock)),
                    // The listing counts such a lock.
                    Err(error) if is_unreadable(&error) || error.kind() == dlocks::ErrorKind::InvalidKey => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    pub(super) fn count(&mut self, fleets: &Fleets, now: Instant) -> Vec<FleetCount> {
        let mut fleets = fleets.describe(SystemTime::now());
        fleets.truncate(MOST);
        let has_locks = |fleet: &&Fleet| fleet.replicas.len() + fleet.starting.len() + fleet.shards.len() > 0;
        self.seen.extend(fleets.iter().filter(has_locks).map(|fleet| (fleet.key.clone(), now)));
        self.seen.retain(|_, seen| now.duration_since(*seen) < KEPT_FOR);
        let before = self.ownerless.replace(ownerless(&fleets));
        let count = |fleet: Fleet| {
            // A moving shard has no owner for a moment. But a zero in the first listing would end an alert.
            let stays = |shard| before.as_ref().is_none_or(|before| before.contains(&(fleet.key.clone(), shard)));
            let ownerless = in_state(&fleet, ShardState::Ownerless).filter(|shard| stays(shard.shard)).count();
            FleetCount {
                replicas: fleet.replicas.len(),
                starts: fleet.starting.len(),
                ownerless: ownerless + in_state(&fleet, ShardState::Stuck).count(),
                failing: in_state(&fleet, ShardState::Failing).count(),
                key: fleet.key,
            }
        };
        fleets.into_iter().map(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlocks::{HolderId, HolderInfo, LockInfo, LockKey, WaiterInfo};

    fn lock(name: &str, holder: &str) -> LockInfo {
        let mut lock = LockInfo::free(LockKey::new(format!("orders/dlock-{name}")).unwrap());
        lock.holders.push(HolderInfo::new(HolderId::random()));
        lock.holders[0].label = Some(holder.to_owned());
        lock
    }

    fn ownerless(census: &mut FleetCensus, shards: &[LockInfo]) -> usize {
        let mut fleets = Fleets::default();
        assert!(fleets.add(&lock("members", "1ab 2 a")) && shards.iter().all(|shard| fleets.add(shard)));
        census.count(&fleets, Instant::now())[0].ownerless
    }

    #[test]
    fn shard_counts_only_if_it_stays_ownerless() {
        let census = &mut FleetCensus::default();
        let found = ["shard-0", "shard-1", "shard-0", "shard-0"].map(|held| ownerless(census, &[lock(held, "a")]));
        assert_eq!(found, [1, 0, 0, 1]);
    }

    #[test]
    fn move_counts_only_if_a_former_member_holds_it_up() {
        for (holder, seconds, expected) in [("gone", 40, 1), ("gone", 20, 0), ("a", 40, 0)] {
            let mut moving = lock("shard-1", holder);
            let mut waiter = WaiterInfo::new(HolderId::random());
            waiter.since = Some(SystemTime::now() - Duration::from_secs(seconds));
            moving.waiters = Some(vec![waiter]);
            assert_eq!(ownerless(&mut FleetCensus::default(), &[lock("shard-0", "a"), moving]), expected);
        }
    }
}
