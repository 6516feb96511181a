//! The replicas that are alive share 32 shards evenly: `cargo run --example shards`
//!
//! Each replica holds the shared lock `members`, and computes the same plan from its holders. The plan only says for
//! which shards a replica campaigns. Each shard's election prevents a second owner, also while two replicas have
//! different plans.

use dlocks::{Held, HolderId, Locks, memory::Memory};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

pub(crate) const SHARDS: usize = 32;
const POLL: Duration = Duration::from_secs(1);

/// Runs `work` for each of this replica's shards, and drops it when the shard moves. To leave, drop this future, and
/// close the client.
pub(crate) async fn own_shards<F, Fut>(locks: Locks, replica: String, work: F) -> dlocks::Result<()>
where
    F: Fn(usize, Held) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = std::io::Result<()>> + Send + 'static,
{
    loop {
        let member = match locks.lock("members").shared().acquire().await {
            Ok(member) => member,
            Err(error) if error.is_retryable() => {
                tokio::time::sleep(POLL).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        let mut candidates = HashMap::new();
        while member.is_valid() {
            // In an outage, the last plan stays.
            if let Ok(members) = locks.inspect("members").await {
                let members: Vec<_> = members.holders.into_iter().map(|holder| holder.id).collect();
                let mine = share_of(&member.holder(), &members);
                // A candidate resigns when it is dropped.
                candidates.retain(|shard, _| mine.contains(shard));
                for shard in mine {
                    let work = work.clone();
                    let election = locks.election(format!("shard/{shard}"));
                    let campaign = || election.spawn_fallible(&replica, move |held| work(shard, held));
                    candidates.entry(shard).or_insert_with(campaign);
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Rendezvous hashing with a cap: each shard goes to the member with the highest score that has room, so few shards
/// move at a change.
fn share_of(me: &HolderId, members: &[HolderId]) -> Vec<usize> {
    let fewest = SHARDS / members.len().max(1);
    let mut shares: BTreeMap<&str, Vec<usize>> = members.iter().map(|member| (member.as_str(), Vec::new())).collect();
    for shard in 0..SHARDS {
        let larger_shares = shares.values().filter(|share| share.len() > fewest).count();
        let cap = fewest + usize::from(larger_shares < SHARDS - fewest * members.len());
        let with_room = shares.iter_mut().filter(|(_, share)| share.len() < cap);
        if let Some((_, share)) = with_room.max_by_key(|(member, _)| score(member, shard)) {
            share.push(shard);
        }
    }
    shares.remove(me.as_str()).unwrap_or_default()
}

/// FNV-1a. The hashes of the standard library may differ between two builds.
fn score(member: &str, shard: usize) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    format!("{shard}/{member}").bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Stands for the work on one shard. It must not return while all is well, because the replica would leave that
/// election.
async fn consume(_shard: usize, _held: Held) -> std::io::Result<()> {
    std::future::pending().await
}

/// Returns the number of shards of each replica that has any.
pub(crate) async fn shares(locks: &Locks) -> dlocks::Result<BTreeMap<String, usize>> {
    let mut shares = BTreeMap::new();
    for shard in 0..SHARDS {
        if let Some(leader) = locks.election(format!("shard/{shard}")).leader().await? {
            *shares.entry(leader.address).or_default() += 1;
        }
    }
    Ok(shares)
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    // Clients of one store behave like separate processes.
    let store = Memory::new();
    for replica in ["a", "b", "c"] {
        tokio::spawn(own_shards(Locks::new(store.another_client())?, replica.to_owned(), consume));
    }
    let observer = Locks::new(store)?;
    loop {
        tokio::time::sleep(POLL).await;
        let shares = shares(&observer).await?;
        println!("{shares:?}");
        if shares.values().sum::<usize>() == SHARDS && shares.values().all(|&share| share <= SHARDS.div_ceil(3)) {
            return Ok(());
        }
    }
}
