//! [`Census`]: adds up the locks of one listing.

use super::fleets::{FleetCensus, FleetCount};
use super::groups::Groups;
use super::jobs::Jobs;
use dlocks::__private::Fleets;
use dlocks::{HolderId, LockInfo};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant, SystemTime};

/// How many of the longest holds, and of the longest waits, the exporter names. It also names the longest of each
/// group.
const MOST_NAMED: usize = 10;

pub(super) struct Census {
    groups: Groups,
    name_after: Duration,
    /// When each hold and each wait of the last successful listing began, by a hash of its key, its id and its state.
    began: HashMap<u64, SystemTime>,
    /// That listing had every lock that was in use since this time.
    listed_at: Option<SystemTime>,
    hasher: RandomState,
    pub(super) fleets: FleetCensus,
}

/// The result of one listing.
pub(super) struct Count {
    pub(super) groups: BTreeMap<String, GroupCount>,
    /// The longest first.
    pub(super) long_holds: Vec<Long>,
    pub(super) long_waits: Vec<Long>,
    pub(super) unreadable: u64,
    began: HashMap<u64, SystemTime>,
    pub(super) jobs: Jobs,
    pub(super) fleet_locks: Fleets,
    /// Empty until the listing is finished.
    pub(super) fleets: Vec<FleetCount>,
    /// The listing has every lock that was in use since this time. `None` while it may lack any lock.
    pub(super) complete_as_of: Option<SystemTime>,
}

#[derive(Default)]
pub(super) struct GroupCount {
    pub(super) held: u64,
    pub(super) holders: u64,
    pub(super) waiters: u64,
    pub(super) finished_jobs: u64,
    pub(super) longest_hold: Duration,
    pub(super) longest_wait: Duration,
}

/// The longest hold or wait of one lock.
pub(super) struct Long {
    pub(super) time: Duration,
    pub(super) group: String,
    pub(super) key: String,
    pub(super) label: String,
}

impl Census {
    pub(super) fn new(groups: Groups, name_after: Duration) -> Self {
        let fleets = FleetCensus::default();
        Self { groups, name_after, began: HashMap::new(), listed_at: None, hasher: RandomState::new(), fleets }
    }

    pub(super) fn begin(&mut self, now: SystemTime) -> Count {
        // A group whose locks are free reports zeros, so that its graphs have no gaps.
        let groups = self.groups.current(Instant::now()).map(|name| (name, GroupCount::default())).collect();
        Count {
            groups,
            long_holds: Vec::new(),
            long_waits: Vec::new(),
            unreadable: 0,
            began: HashMap::new(),
            jobs: Jobs::default(),
            fleet_locks: Fleets::default(),
            fleets: Vec::new(),
            complete_as_of: Some(now),
        }
    }

    /// If the lock has waiters, `count` must already have the jobs.
    pub(super) fn add(&mut self, count: &mut Count, lock: &LockInfo, now: SystemTime) {
        let name = self.groups.of(&lock.key, Instant::now());
        let mut age = |id: &HolderId, is_holder: bool, since: Option<SystemTime>| {
            let hash = self.hasher.hash_one((&lock.key, id, is_holder));
            // What the last listing lacked began later. That corrects a holder's slow clock, and stores that report
            // when a holder began to wait.
            let first_seen = || since.unwrap_or(now).min(now).max(self.listed_at.unwrap_or(SystemTime::UNIX_EPOCH));
            let began = self.began.get(&hash).copied().unwrap_or_else(first_seen);
            count.began.insert(hash, began);
            now.duration_since(began).unwrap_or_default()
        };
        // A finished job keeps its lock on purpose, and nobody can be stuck in it.
        let working = || lock.holders.iter().filter(|holder| !holder.is_finished_job());
        let hold = working().map(|holder| (age(&holder.id, true, holder.since), &holder.label)).max();
        // Replicas hold their shards for good.
        let hold = if count.fleet_locks.add(lock) { None } else { hold };
        let waiters = || lock.waiters.iter().flatten();
        let wait = waiters().map(|waiter| (age(&waiter.id, false, waiter.since), &waiter.label)).max();
        // The standbys of a running job wait on purpose.
        let wait = if count.jobs.running.contains(&lock.key) { None } else { wait };
        let group = count.groups.entry(name.clone()).or_default();
        let holders = working().count() as u64;
        group.held += u64::from(holders > 0);
        group.holders += holders;
        group.finished_jobs += lock.holders.len() as u64 - holders;
        group.waiters += waiters().count() as u64;
        let kinds = [
            (hold, &mut group.longest_hold, &mut count.long_holds),
            (wait, &mut group.longest_wait, &mut count.long_waits),
        ];
        for (found, longest, named) in kinds {
            let Some((time, label)) = found else { continue };
            *longest = time.max(*longest);
            let place = named.partition_point(|other| other.time >= time);
            // A listing may repeat a lock that was free for a moment, and Prometheus refuses a series that appears
            // twice.
            if time >= self.name_after
                && (place < MOST_NAMED || time == *longest)
                && named.iter().all(|other| other.key != lock.key.as_str())
            {
                let label = label.clone().unwrap_or_default();
                named.insert(place, Long { time, group: name.clone(), key: lock.key.to_string(), label });
                let mut groups = HashSet::new();
                let mut places = 0..MOST_NAMED;
                named.retain(|long| groups.insert(long.group.clone()) | places.next().is_some());
            }
        }
    }

    /// Call this only if the listing has succeeded.
    pub(super) fn finish(&mut self, count: &mut Count) {
        self.began = std::mem::take(&mut count.began);
        self.listed_at = count.complete_as_of;
        count.fleets = self.fleets.count(&count.fleet_locks, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlocks::{HolderInfo, LockKey, WaiterInfo};

    #[test]
    fn hold_is_not_counted_from_the_beginning_of_its_wait() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let mut census = Census::new(Groups::new(Vec::new(), 10), Duration::from_secs(60));
        let mut list = |lock: &LockInfo, now| {
            let mut count = census.begin(at(now));
            census.add(&mut count, lock, at(now));
            census.finish(&mut count);
            let group = &count.groups["a"];
            (group.longest_hold.as_secs(), group.longest_wait.as_secs(), count.long_holds.len(), count.long_waits.len())
        };
        let mut lock = LockInfo::free(LockKey::new("a").unwrap());
        let mut waiter = WaiterInfo::new(HolderId::random());
        waiter.since = Some(at(100));
        let mut holder = HolderInfo::new(waiter.id.clone());
        holder.since = waiter.since;
        lock.waiters = Some(vec![waiter]);
        // This holder has no time, so its hold counts from the first listing.
        lock.holders.push(HolderInfo::new(HolderId::random()));
        assert_eq!([list(&lock, 1_000), list(&lock, 1_070)], [(0, 900, 0, 1), (70, 970, 1, 1)]);
        lock.waiters = None;
        lock.holders = vec![holder];
        assert_eq!([list(&lock, 1_075), list(&lock, 1_080)], [(5, 0, 0, 0), (10, 0, 0, 0)]);
    }
}
