//! Finds the locks that are held only in the old store (rule M5).

use super::backend::{Listed, list};
use super::pair::{Pair, both};
use crate::{HolderId, HolderInfo, LockInfo, LockKey, Result};
use futures_util::future::{join, try_join_all};
use std::time::Duration;

/// A client of both stores holds a lock in only one of them for much less than this time.
const BETWEEN_STORES: Duration = Duration::from_secs(1);
/// How often a lock whose holder keeps changing is read during that time.
const LOOKS: u32 = 100;

pub(super) async fn find(pair: &Pair, prefix: &str) -> Result<Vec<LockInfo>> {
    let first = list_once(pair, prefix).await?;
    if first.is_empty() {
        return Ok(Vec::new());
    }
    pair.clock.sleep(BETWEEN_STORES).await;
    let second = list_once(pair, prefix).await?;
    let is_parked = |lock: &LockInfo| lock.holders.iter().any(HolderInfo::is_parked);
    let judge = async |lock: &LockInfo| {
        let is_left = match first.get(&lock.key) {
            _ if is_parked(lock) => true,
            Some(earlier) if lock.holders.iter().any(|holder| has_entry(earlier, &holder.id)) => true,
            // The holder's id changes in a busy lock, but also when an adopter makes a ticket that the next one adopts.
            Some(_) => !reaches_new_store(pair, &lock.key).await?,
            None => false,
        };
        Ok::<_, crate::Error>(is_left.then(|| (lock.key.clone(), lock.clone())))
    };
    let mut found: Listed = try_join_all(second.values().map(&judge)).await?.into_iter().flatten().collect();
    found.extend(first.into_iter().filter(|(_, lock)| is_parked(lock)));
    Ok(found.into_values().collect())
}

async fn list_once(pair: &Pair, prefix: &str) -> Result<Listed> {
    let (old, new) = join(list(pair, &pair.old, prefix), list(pair, &pair.new, prefix)).await;
    let ((mut old, _), (new, _)) = both(old, new)?;
    old.retain(|key, lock| {
        // In a store with sessions, a parked lock keeps the id of a lease whose other half is about to be released.
        lock.holders.retain(|holder| holder.is_parked() || new.get(key).is_none_or(|new| !has_entry(new, &holder.id)));
        lock.is_held()
    });
    Ok(old)
}

/// Whether the lock is soon free in the old store, or taken in the new one.
async fn reaches_new_store(pair: &Pair, key: &LockKey) -> Result<bool> {
    for _ in 0..LOOKS {
        let (old, new) = join(pair.old.inspect(key, pair.read_by()), pair.new.inspect(key, pair.read_by())).await;
        let (old, new) = both(old, new)?;
        if !old.is_held() || new.is_held() {
            return Ok(true);
        }
        pair.clock.sleep(BETWEEN_STORES / LOOKS).await;
    }
    Ok(false)
}

fn has_entry(lock: &LockInfo, id: &HolderId) -> bool {
    lock.holders.iter().any(|holder| holder.id == *id) || lock.waiters.iter().flatten().any(|waiter| waiter.id == *id)
}
