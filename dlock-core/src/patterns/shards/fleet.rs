//! [`Fleets`]: what the locks of a store say about its shards. The command and the exporter show this to operators.

use super::labels::{Label, comparable, members};
use super::plan::owners;
use super::{MEMBERS, SHARD, Shards};
use crate::types::info::as_rfc3339;
use crate::types::label;
use crate::{HolderInfo, LockInfo};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// No API. Collects the locks of shards and of their replicas, by the key that the program has passed to
/// [`Locks::shards`](crate::Locks::shards).
#[derive(Debug, Default)]
pub struct Fleets(BTreeMap<String, FleetLocks>);

#[derive(Debug, Default)]
struct FleetLocks {
    members: Vec<HolderInfo>,
    shards: BTreeMap<usize, LockInfo>,
}

/// No API. The replicas and the shards of one key.
#[derive(Debug, Serialize)]
pub struct Fleet {
    /// The key, without the client's prefix.
    pub key: String,
    /// The members, by their names.
    pub replicas: Vec<FleetReplica>,
    /// The name of each start that has not joined. Such a replica waits, or has crashed.
    pub starting: Vec<String>,
    /// The shards that a replica knows or holds, in ascending order.
    pub shards: Vec<FleetShard>,
}

/// No API. A member of a fleet. It may have crashed within the last TTL.
#[derive(Debug, Serialize)]
pub struct FleetReplica {
    /// The replica's random id, in hex.
    pub id: String,
    /// The replica's name. The end of a long name may be missing.
    pub name: String,
    /// The number of shards that the replica knows.
    pub count: usize,
    /// When the replica has joined.
    #[serde(serialize_with = "as_rfc3339")]
    pub since: Option<SystemTime>,
    /// How many shards the plan gives to the replica.
    pub share: usize,
    /// The shards of that share which the replica holds.
    pub owned: Vec<usize>,
}

/// No API. One shard of a fleet.
#[derive(Debug, Serialize)]
pub struct FleetShard {
    /// The number of the shard.
    pub shard: usize,
    /// Whether the shard is where it should be.
    pub state: ShardState,
    /// The name of the replica that holds the shard.
    pub owner: Option<String>,
    /// The name of the replica that should hold it.
    pub planned: Option<String>,
    /// The names of the replicas on which its work keeps failing.
    pub fails_on: Vec<String>,
}

/// No API. The state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// The planned replica holds the shard.
    Owned,
    /// The owner must pass the shard on.
    Moving,
    /// The owner shows no sign of life but its lease, and has kept the next owner waiting for longer than a move may
    /// take by default.
    Stuck,
    /// Nobody holds the shard.
    Ownerless,
    /// The work keeps failing on at least one replica. Another one may be working on the shard.
    Failing,
}

impl Fleets {
    /// Returns `false`, and ignores the lock, unless it belongs to a fleet.
    pub fn add(&mut self, lock: &LockInfo) -> bool {
        let key = lock.key.as_str();
        if let Some(fleet) = key.strip_suffix(MEMBERS) {
            self.0.entry(fleet.to_owned()).or_default().members.clone_from(&lock.holders);
            return true;
        }
        let Some((fleet, number)) = key.rsplit_once(SHARD) else { return false };
        match number.parse::<usize>() {
            Ok(shard) if shard < Shards::MAX_COUNT && shard.to_string() == number => {
                self.0.entry(fleet.to_owned()).or_default().shards.insert(shard, lock.clone());
                true
            }
            _ => false,
        }
    }

    /// Makes a fleet known even if it has no locks.
    pub fn expect(&mut self, key: &str) {
        self.0.entry(key.to_owned()).or_default();
    }

    /// Returns the keys of the locks that should have a holder, but have none so far. The members of a fleet come
    /// first, because only they tell how many shards it has.
    pub fn missing_keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for (key, locks) in &self.0 {
            match members(&locks.members).iter().map(|member| member.count).max() {
                None => keys.push(format!("{key}{MEMBERS}")),
                Some(count) => keys.extend(
                    (0..count)
                        .filter(|&shard| locks.holder(shard).is_none())
                        .map(|shard| format!("{key}{SHARD}{shard}")),
                ),
            }
        }
        keys
    }

    /// Returns the fleets in the order of their keys.
    pub fn describe(&self, now: SystemTime) -> Vec<Fleet> {
        self.0.iter().map(|(key, locks)| locks.describe(key, now)).collect()
    }
}

impl FleetLocks {
    fn holder(&self, shard: usize) -> Option<&HolderInfo> {
        self.shards.get(&shard)?.holders.first()
    }

    fn describe(&self, key: &str, now: SystemTime) -> Fleet {
        let mut replicas = BTreeMap::new();
        let mut names = BTreeMap::new();
        let mut starts = BTreeMap::new();
        let mut leaving = Vec::new();
        for holder in &self.members {
            match Label::of(holder) {
                Some((id, Label::Member { count, name })) => {
                    names.insert(id, comparable(name));
                    let name = label::unescape(name);
                    let since = holder.since;
                    let replica =
                        FleetReplica { id: format!("{id:016x}"), name, count, since, share: 0, owned: vec![] };
                    replicas.insert(id, replica);
                }
                Some((id, Label::Start { name })) => drop(starts.insert(id, label::unescape(name))),
                Some((_, Label::Leaves { name })) => leaving.push(comparable(name)),
                Some((_, Label::Failed(_))) | None => {}
            }
        }
        starts.retain(|id, _| !replicas.contains_key(id));
        let mut starting = Vec::from_iter(starts.into_values());
        starting.sort();

        let members = members(&self.members);
        let plan = owners(&members);
        let beyond_plan = self.shards.range(plan.len()..).filter(|(_, lock)| lock.is_held()).map(|(&shard, _)| shard);
        let mut shards = Vec::new();
        for shard in (0..plan.len()).chain(beyond_plan) {
            let failed = members.iter().filter(|member| member.failed.contains(&shard));
            let mut fails_on: Vec<_> = failed.map(|member| replicas[&member.id].name.clone()).collect();
            fails_on.sort();
            let owner = self.holder(shard).map(|holder| holder.label.as_deref().unwrap_or(holder.id.as_str()));
            let is_in_place = owner.is_some() && owner.map(comparable) == plan.get(shard).map(|id| names[id]);
            let waiters = || self.shards.get(&shard).and_then(|lock| lock.waiters.as_ref()).into_iter().flatten();
            let wait = waiters().filter_map(|waiter| now.duration_since(waiter.since?).ok()).max();
            let is_alive = |owner| names.values().chain(&leaving).any(|name| *name == comparable(owner));
            let state = match owner {
                Some(owner) if wait > Some(Shards::MOVE_WITHIN) && !is_alive(owner) => ShardState::Stuck,
                _ if !fails_on.is_empty() => ShardState::Failing,
                None => ShardState::Ownerless,
                // Between namesakes, only the waiter shows a move.
                Some(_) if is_in_place && waiters().next().is_none() => ShardState::Owned,
                Some(_) => ShardState::Moving,
            };
            let planned = plan.get(shard).and_then(|id| replicas.get_mut(id)).map(|replica| {
                replica.share += 1;
                if is_in_place && state != ShardState::Moving {
                    replica.owned.push(shard);
                }
                replica.name.clone()
            });
            shards.push(FleetShard { shard, state, owner: owner.map(label::unescape), planned, fails_on });
        }
        let mut replicas = Vec::from_iter(replicas.into_values());
        replicas.sort_by(|one, other| one.name.cmp(&other.name));
        Fleet { key: key.to_owned(), replicas, starting, shards }
    }
}

/// No API. The beginning of the keys of a fleet's locks.
pub fn fleet_prefix(key: &str) -> String {
    format!("{key}/dlock-")
}
