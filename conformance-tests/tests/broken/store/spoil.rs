//! Bugs that change a record while it is written.

use super::{Flaw, Store};
use dlock_core::backend::record::{Holder, Record, StoreTime};
use dlock_core::{HolderId, Mode};
use std::time::Duration;

impl Store {
    /// Simulates the injected bug by changing the record.
    pub(super) fn spoil(&self, before: &Record, mut next: Record, now: u64) -> Record {
        let Some(flaw) = self.flaw else { return next };
        let old = |id: &HolderId| before.holders.iter().find(|holder| holder.entry.id == *id);
        let has_new_waiter = next.queue.len() > before.queue.len();
        match flaw {
            Flaw::FloorFromTheStartOfTheWait => {
                let mut waited = self.shared.waited.lock().unwrap();
                for waiter in &next.queue {
                    waited.entry(waiter.entry.id.clone()).or_insert(before.last_exclusive);
                }
                for holder in &mut next.holders {
                    holder.floor = waited.get(&holder.entry.id).copied().unwrap_or(holder.floor);
                }
            }
            Flaw::KeyKeepsTheTtlOfTheQueueEntry => {
                let waiters = next.queue.iter().map(|waiter| (waiter.entry.id.clone(), before.last_exclusive));
                self.shared.waited.lock().unwrap().extend(waiters);
            }
            Flaw::PermitTakenTwice if before.queue.is_empty() && next.holders.len() < before.holders.len() => {
                next.holders.extend(next.holders.last().cloned());
            }
            Flaw::NewWaiterExtendsTheHolder if has_new_waiter => {
                for holder in &mut next.holders {
                    holder.expires = StoreTime(now) + holder.entry.ttl();
                }
            }
            Flaw::RemovedWaiterNotNotified
                if next.holders == before.holders && next.queue.len() < before.queue.len() =>
            {
                let removed = before.queue.iter().find(|waiter| !next.queue.contains(waiter));
                *self.shared.removed_label.lock().unwrap() = removed.map(|waiter| waiter.entry.label.clone());
            }
            Flaw::RenewalLastsLikeAQueueEntry => {
                for holder in &mut next.holders {
                    if old(&holder.entry.id).is_some_and(|old| old.expires != holder.expires) {
                        holder.expires = StoreTime(now) + holder.entry.ttl().min(Duration::from_secs(15));
                    }
                }
            }
            Flaw::WaitersKeepTheirLongTtl => {
                for waiter in &mut next.queue {
                    waiter.alive_until = StoreTime(now) + waiter.entry.ttl();
                }
            }
            Flaw::Lifo if has_new_waiter => next.queue.rotate_right(1),
            // The holder has the number 1, so the ninth waiter has 10.
            Flaw::QueueSortedAsText if has_new_waiter && next.queue.len() == 9 => next.queue.rotate_right(1),
            Flaw::WritersFirst if has_new_waiter => {
                next.queue.sort_by_key(|waiter| waiter.entry.mode == Mode::Shared);
            }
            Flaw::ServesItselfFirst if has_new_waiter => {
                let label = next.queue.last().map(|waiter| waiter.entry.label.clone());
                if next.holders.iter().any(|holder| Some(&holder.entry.label) == label.as_ref()) {
                    next.queue.rotate_right(1);
                }
            }
            Flaw::ExpiredLockForAllWaiters => {
                let has_expired =
                    !before.holders.is_empty() && before.holders.iter().all(|holder| holder.expires < StoreTime(now));
                if has_expired && !next.holders.is_empty() {
                    for waiter in std::mem::take(&mut next.queue) {
                        next.last_token += 1;
                        let token = next.last_token;
                        let expires = waiter.alive_until;
                        next.holders.push(Holder { entry: waiter.entry, token, floor: token, expires });
                    }
                }
            }
            Flaw::RenewalsAddUp | Flaw::RenewalForgetsTheMode => {
                for holder in &mut next.holders {
                    let Some(old) = old(&holder.entry.id).filter(|old| old.expires != holder.expires) else { continue };
                    if flaw == Flaw::RenewalsAddUp {
                        // Change the TTL too, because dlock-core checks it against the expiry time.
                        holder.expires = holder.expires + old.expires.since(StoreTime(now));
                        let left = holder.expires.since(StoreTime(now));
                        holder.entry.ttl_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
                    } else {
                        holder.entry.mode = Mode::Exclusive;
                    }
                }
            }
            Flaw::ReadersShareAnExpiry => {
                let is_new = |holder: &&Holder| old(&holder.entry.id).is_none_or(|old| old.expires != holder.expires);
                if let Some(expires) = next.holders.iter().find(is_new).map(|holder| holder.expires) {
                    next.holders.iter_mut().for_each(|holder| holder.expires = expires);
                }
            }
            Flaw::ReadersShareTheLongestTtl => {
                if let Some(longest) = next.holders.iter().max_by_key(|holder| holder.expires).cloned() {
                    for holder in &mut next.holders {
                        (holder.expires, holder.entry.ttl_ms) = (longest.expires, longest.entry.ttl_ms);
                    }
                }
            }
            Flaw::QueueEntriesLastFiveSeconds if has_new_waiter => {
                for waiter in next.queue.iter_mut().filter(|waiter| waiter.entry.ttl_ms < 5_000) {
                    (waiter.alive_until, waiter.entry.ttl_ms) = (StoreTime(now) + Duration::from_secs(5), 5_000);
                }
            }
            Flaw::OnlyTwentyHolders => next.holders.truncate(20),
            Flaw::HoldersSortedByExpiry => next.holders.sort_by_key(|holder| holder.expires),
            Flaw::LeaseStartsWithTheWait => {
                for holder in &mut next.holders {
                    if let Some(waiter) = before.queue.iter().find(|waiter| waiter.entry.id == holder.entry.id) {
                        holder.entry.since = waiter.entry.since;
                    }
                }
            }
            Flaw::PlaceNotRefreshed => {
                for waiter in &mut next.queue {
                    if let Some(old) = before.queue.iter().find(|old| old.entry.id == waiter.entry.id) {
                        waiter.alive_until = old.alive_until;
                    }
                }
            }
            Flaw::RefreshMovesToTheEnd if !has_new_waiter => {
                next.queue.sort_by_key(|waiter| !before.queue.contains(waiter));
            }
            Flaw::HandOverSkipsBlockedWaiters if next.holders.len() < before.holders.len() => {
                let has_readers = next.holders.iter().any(|holder| holder.entry.mode == Mode::Shared);
                for waiter in next.queue.extract_if(.., |waiter| has_readers && waiter.entry.mode == Mode::Shared) {
                    next.last_token += 1;
                    let floor = next.last_exclusive;
                    let expires = waiter.alive_until;
                    next.holders.push(Holder { entry: waiter.entry, token: next.last_token, floor, expires });
                }
            }
            Flaw::WaitersOutliveTheirTtl => {
                for waiter in &mut next.queue {
                    waiter.alive_until = StoreTime(now) + Duration::from_secs(5);
                    // A client also drops an entry that it has seen unchanged for this long.
                    waiter.entry.ttl_ms = waiter.entry.ttl_ms.max(5_000);
                }
            }
            _ => {}
        }
        next
    }
}
