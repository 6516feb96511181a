//! Shows the states of a lock in two stores as one.

use super::pair::SeenSwitch;
use crate::{HolderId, HolderInfo, LockInfo, WaiterInfo};

/// An acquisition has the same id in both stores. It counts as a holder unless it still waits in one of them.
pub(super) fn merge(old: LockInfo, new: LockInfo, switch: Option<&SeenSwitch>) -> LockInfo {
    let is_switched = switch.is_some();
    let waits_in = |info: &LockInfo, id: &HolderId| info.waiters.iter().flatten().any(|waiter| waiter.id == *id);
    let mut merged = LockInfo::free(old.key.clone());
    merged.last_token = if is_switched { new.last_token.or(old.last_token) } else { old.last_token };
    let mut between = Vec::new();
    for holder in old.holders.iter().filter(|holder| !waits_in(&new, &holder.id)) {
        let blocks =
            |other: &HolderInfo| holder.mode.zip(other.mode).is_some_and(|(own, other)| !own.is_compatible_with(other));
        match new.holders.iter().find(|other| other.id == holder.id) {
            Some(other) => merged.holders.push(merge_holder(holder, other, switch)),
            // After the switch, all clients use the new store, so this one is on its way there. A ticket stays where it
            // is (rule M4).
            None if is_switched && !holder.is_ticket() && new.holders.iter().any(blocks) => {
                between.push(holder.clone().into_waiter())
            }
            None => merged.holders.push(holder.clone()),
        }
    }
    let is_only_new = |holder: &&HolderInfo| old.holders.iter().all(|other| other.id != holder.id);
    merged.holders.extend(new.holders.iter().filter(is_only_new).cloned());
    // The waiters of the new store have already passed the queue of the old one.
    merged.waiters = match (new.waiters, old.waiters) {
        (None, None) => None,
        (in_new, in_old) => {
            let mut waiters = [in_new.unwrap_or_default(), between].concat();
            restore_order(&mut waiters, &old.holders);
            waiters.extend(in_old.into_iter().flatten());
            Some(waiters)
        }
    };
    merged
}

/// Waiters that passed the old store together, such as readers, reach the new one in any order. They will get the lock
/// together, so they are shown in the order in which they came.
fn restore_order(waiters: &mut [WaiterInfo], passed: &[HolderInfo]) {
    let token_of = |waiter: &WaiterInfo| passed.iter().find(|holder| holder.id == waiter.id)?.token;
    let mut places: Vec<_> = waiters.iter_mut().filter(|waiter| token_of(waiter).is_some()).collect();
    let mut in_order: Vec<_> = places.iter().map(|waiter| (**waiter).clone()).collect();
    in_order.sort_by_key(token_of);
    places.iter_mut().zip(in_order).for_each(|(place, waiter)| **place = waiter);
}

fn merge_holder(old: &HolderInfo, new: &HolderInfo, switch: Option<&SeenSwitch>) -> HolderInfo {
    // A lock is parked in one store only (rule M4). The other half is a lease whose release has not arrived yet.
    if let Some(parked) = [new, old].into_iter().find(|holder| holder.is_parked()) {
        return parked.clone();
    }
    HolderInfo {
        token: if switch.is_none_or(|switch| switch.is_after(new)) { old.token } else { new.token },
        remaining: old.remaining.zip(new.remaining).map(|(old, new)| old.min(new)),
        since: old.since.zip(new.since).map(|(old, _)| old),
        ..old.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FencingToken, LockKey};
    use std::time::Duration;

    #[test]
    fn readers_that_passed_the_old_store_together_are_shown_in_their_order() {
        let [first, second, stranger] = [1, 2, 3]
            .map(|token| HolderInfo { token: Some(FencingToken(token)), ..HolderInfo::new(HolderId::random()) });
        let free = || LockInfo::free(LockKey::new("k").unwrap());
        let old = LockInfo { holders: vec![first.clone(), second.clone()], ..free() };
        let waiters = |order: [&HolderInfo; 3]| Some(order.map(|holder| holder.clone().into_waiter()).to_vec());
        let new = LockInfo { waiters: waiters([&second, &stranger, &first]), ..free() };
        assert_eq!(merge(old, new, None).waiters, waiters([&first, &stranger, &second]));
    }

    #[test]
    fn ticket_in_the_old_store_is_no_waiter_while_the_new_store_still_has_its_lease() {
        let half = |label: &str| {
            let mut info = LockInfo::free(LockKey::new("k").unwrap());
            let (label, mode) = (Some(label.to_owned()), Some(crate::Mode::Exclusive));
            info.holders.push(HolderInfo { label, mode, ..HolderInfo::new(HolderId::random()) });
            info
        };
        for (label, holders) in [("[ticket] deploy", 2), ("deploy", 1)] {
            assert_eq!(merge(half(label), half("deploy"), Some(&SeenSwitch::default())).holders.len(), holders);
        }
    }

    #[test]
    fn ticket_is_shown_with_its_own_time_while_the_other_store_still_has_its_lease() {
        let id = HolderId::random();
        let half = |label: &str, seconds| {
            let mut info = LockInfo::free(LockKey::new("k").unwrap());
            let remaining = Some(Duration::from_secs(seconds));
            info.holders.push(HolderInfo { label: Some(label.to_owned()), remaining, ..HolderInfo::new(id.clone()) });
            info
        };
        let ticket = || half("[ticket] deploy", 7_200);
        let lease = || half("deploy", 30);
        for merged in [merge(lease(), ticket(), None), merge(ticket(), lease(), None)] {
            assert_eq!(merged.holders, ticket().holders);
        }
    }
}
