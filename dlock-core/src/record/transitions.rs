//! How a [`Record`] changes when a client acquires, renews or releases the lock.
//!
//! These functions do no I/O and read no clock, so that tests can simulate time. Each function first removes expired
//! entries and grants the lock to the next waiters.

use super::{Entry, ExpiryView, Holder, Record, StoreTime, Waiter};
use crate::backend::lease::queue_ttl;
use crate::{HolderId, Mode};
use std::time::Duration;

// Rule E7.
/// The maximum length of a record's queue.
pub const MAX_QUEUE: usize = 128;
// Rule E7.
/// The maximum number of holders and waiters in a record.
pub(super) const MAX_ENTRIES: usize = 512;

// Rule T2.
/// How far a range of fencing tokens may reach beyond the store's clock, in microseconds.
pub(super) const MAX_TOKEN_LEAD: u64 = 2048;

/// The kind of an acquire request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AcquireKind {
    /// Take the lock if it is free, but don't join the queue.
    Try,
    /// Take the lock, or join its queue.
    Enqueue,
    // Rule R2.
    /// Extend the existing queue entry or lease, but never create one.
    Refresh,
}

/// The result of a request to acquire a lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AcquireOutcome {
    /// The client holds the lock.
    Granted(Holder),
    /// The client waits in the queue.
    Queued,
    /// Others hold the lock. The client is not in the queue, because it did not want to wait or the queue is full.
    Held,
    /// The queue entry that the client wanted to refresh has expired or was removed.
    NotFound,
    /// The lock's current mode is incompatible with the requested mode: see [`Mode::agrees_with`].
    ModeConflict(Mode),
}

#[doc(hidden)]
impl Record {
    /// Removes expired holders and waiters.
    pub fn remove_expired(&mut self, view: &ExpiryView) {
        self.holders.retain(|holder| !view.is_expired(&holder.entry.id, holder.expires + view.margin));
        self.queue.retain(|waiter| !view.is_expired(&waiter.entry.id, waiter.alive_until));
    }

    /// Removes expired entries, and then grants the lock to the next waiters.
    pub fn expire_and_grant(&mut self, view: &ExpiryView) {
        self.remove_expired(view);
        while self.queue.first().is_some_and(|waiter| self.has_room_for(waiter.entry.mode)) {
            let Waiter { entry, alive_until } = self.queue.remove(0);
            // The waiter can't tell when it was granted the lock, but it knows when its queue entry expires. The new
            // lease therefore expires at that time (rule E6).
            self.grant(entry, alive_until, view);
        }
    }

    /// Acquires the lock. If this id already has a lease or a queue entry, extends it instead.
    pub fn acquire(&mut self, entry: Entry, kind: AcquireKind, view: &ExpiryView) -> AcquireOutcome {
        if let Some(holder) = self.renew(&entry.id, view) {
            return AcquireOutcome::Granted(holder);
        }
        let alive_until = view.now.latest + queue_ttl(entry.ttl());
        if let Some(waiter) = self.queue.iter_mut().find(|waiter| waiter.entry.id == entry.id) {
            waiter.alive_until = alive_until;
            return AcquireOutcome::Queued;
        }
        if kind == AcquireKind::Refresh {
            return AcquireOutcome::NotFound;
        }
        if let Some((other, _)) = self.entries().find(|(other, _)| !entry.mode.may_wait_for(other.mode)) {
            return AcquireOutcome::ModeConflict(other.mode);
        }
        let is_full = self.entries().count() >= MAX_ENTRIES;
        if self.queue.is_empty() && self.has_room_for(entry.mode) && !is_full {
            let expires = view.now.latest + entry.ttl();
            return AcquireOutcome::Granted(self.grant(entry, expires, view));
        }
        if kind == AcquireKind::Try || is_full || self.queue.len() >= MAX_QUEUE {
            return AcquireOutcome::Held;
        }
        self.queue.push(Waiter { entry: Entry { since: view.now.unix_micros, ..entry }, alive_until });
        AcquireOutcome::Queued
    }

    /// Like [`acquire`](Self::acquire), but joins only a queue that is shorter than `max_queue`. Behind a holder, the
    /// entry asks for `tokens_if_held` tokens.
    pub(super) fn acquire_within(
        &mut self,
        entry: &Entry,
        kind: AcquireKind,
        tokens_if_held: u32,
        max_queue: usize,
        view: &ExpiryView,
    ) -> AcquireOutcome {
        // A try creates no queue entry, but still refreshes an existing one.
        let kind = if kind == AcquireKind::Enqueue && self.queue.len() >= max_queue { AcquireKind::Try } else { kind };
        let is_held = self.holders.iter().any(|holder| holder.entry.id != entry.id);
        let tokens = if is_held { tokens_if_held } else { entry.tokens };
        self.acquire(Entry { tokens, ..entry.clone() }, kind, view)
    }

    /// Extends a queue entry, if the record has it.
    pub(super) fn refresh(&mut self, id: &HolderId, view: &ExpiryView) {
        self.expire_and_grant(view);
        if let Some(waiter) = self.queue.iter_mut().find(|waiter| waiter.entry.id == *id) {
            waiter.alive_until = view.now.latest + queue_ttl(waiter.entry.ttl());
        }
    }

    /// Renews a lease for one TTL from now. `None` if the record has no such holder.
    pub fn renew(&mut self, id: &HolderId, view: &ExpiryView) -> Option<Holder> {
        self.expire_and_grant(view);
        let holder = self.holders.iter_mut().find(|holder| holder.entry.id == *id)?;
        // Write the new expiry time even if it is earlier than the old one. The change shows other clients that the
        // holder is alive (rule C2).
        holder.expires = view.now.latest + holder.entry.ttl();
        Some(holder.clone())
    }

    /// Gives an exclusive lock from the holder `from` to a new entry, with a new token (rule P1). If that entry already
    /// holds the lock, renews it with the TTL of `to`. `None` if neither holds the lock.
    pub(super) fn transfer(&mut self, from: &HolderId, to: Entry, view: &ExpiryView) -> Option<Holder> {
        if let Some(holder) = self.prolong(&to.id, to.ttl_ms, to.origin.clone(), view) {
            return Some(holder);
        }
        self.holders.pop_if(|holder| holder.entry.id == *from && holder.entry.mode == Mode::Exclusive)?;
        let expires = view.now.latest + to.ttl();
        Some(self.grant(to, expires, view))
    }

    /// Whether the store's clock may have passed the end of this lease, even if this client does not trust that clock.
    pub(super) fn is_late(&self, id: &HolderId, view: &ExpiryView) -> bool {
        self.holder(id).is_some_and(|holder| view.now.latest > holder.expires)
    }

    /// Renews a lease with another TTL and origin. `None` if the record has no such holder.
    pub(super) fn prolong(
        &mut self,
        id: &HolderId,
        ttl_ms: u64,
        origin: Option<String>,
        view: &ExpiryView,
    ) -> Option<Holder> {
        self.expire_and_grant(view);
        let entry = &mut self.holders.iter_mut().find(|holder| holder.entry.id == *id)?.entry;
        entry.ttl_ms = ttl_ms;
        entry.origin = origin;
        self.renew(id, view)
    }

    /// Like [`prolong`](Self::prolong), but never to an earlier time.
    pub(super) fn prolong_at_least(
        &mut self,
        id: &HolderId,
        ttl_ms: u64,
        origin: Option<String>,
        view: &ExpiryView,
    ) -> Option<Holder> {
        self.expire_and_grant(view);
        let holder = self.holders.iter_mut().find(|holder| holder.entry.id == *id)?;
        if view.alive.contains(id) {
            // The expiry time says nothing, so the lock gets its whole time again (rule C2).
            let ttl_ms = ttl_ms.max(holder.entry.ttl_ms);
            return self.prolong(id, ttl_ms, origin, view);
        }
        // The time always changes, so that the write stops all requests in flight (rule P6).
        holder.expires =
            (holder.expires + Duration::from_micros(1)).max(view.now.latest + Duration::from_millis(ttl_ms));
        let left = holder.expires.since(view.now.earliest);
        holder.entry.ttl_ms = u64::try_from(left.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX);
        holder.entry.origin = origin;
        Some(holder.clone())
    }

    /// Removes a holder or a waiter. Returns whether the record contained the entry.
    pub fn remove(&mut self, id: &HolderId, view: &ExpiryView) -> bool {
        self.remove_expired(view);
        let before = self.entries().count();
        self.holders.retain(|holder| holder.entry.id != *id);
        self.queue.retain(|waiter| waiter.entry.id != *id);
        let was_found = self.entries().count() < before;
        self.expire_and_grant(view);
        was_found
    }

    /// Whether only [`MAX_ENTRIES`] keeps a request in this mode from getting the lock.
    pub(super) fn is_full_for(&self, mode: Mode) -> bool {
        self.holders.len() >= MAX_ENTRIES && self.has_room_for(mode)
    }

    /// The smallest limit among the holders and the caller counts (rule L1).
    fn has_room_for(&self, mode: Mode) -> bool {
        let count = self.holders.len();
        let allows = |other: Mode| mode.is_compatible_with(other) && count < other.permits();
        count < mode.permits() && self.holders.iter().all(|holder| allows(holder.entry.mode))
    }

    fn grant(&mut self, entry: Entry, expires: StoreTime, view: &ExpiryView) -> Holder {
        // Each token must be larger than any earlier one, even if the record was lost or the clock was set back (rule
        // F1).
        let token = view.now.unix_micros.max(self.last_token.saturating_add(1));
        let is_exclusive = entry.mode == Mode::Exclusive;
        let floor = match self.last_exclusive {
            _ if is_exclusive => token,
            // The last exclusive token is unknown, but it must be smaller than the new token.
            0 => token - 1,
            last => last,
        };
        let tokens = entry.tokens.min(room_for_tokens(token, view));
        let holder = Holder { entry: Entry { since: view.now.unix_micros, tokens, ..entry }, token, floor, expires };
        self.last_token = holder.last_token();
        if is_exclusive {
            self.last_exclusive = self.last_token;
        }
        self.holders.push(holder.clone());
        holder
    }
}

/// How many tokens a lease that begins with `first` may have, at least one. If the record is lost, the next token comes
/// from the clock, so ranges must not drive the tokens ahead of the clock (rule T2).
fn room_for_tokens(first: u64, view: &ExpiryView) -> u32 {
    // The client that wrote the last token has its own estimate of the clock, which may be ahead by about this much.
    let uncertainty = view.now.latest.0.saturating_sub(view.now.earliest.0);
    let end = view.now.unix_micros.saturating_add(uncertainty).saturating_add(MAX_TOKEN_LEAD);
    u32::try_from(end.saturating_sub(first).clamp(1, MAX_TOKEN_LEAD)).unwrap_or(1)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::record::StoreNow;

    pub(crate) fn entry(id: &str) -> Entry {
        let id = HolderId::from_store(id);
        Entry { id, mode: Mode::Exclusive, ttl_ms: 10_000, label: String::new(), since: 0, tokens: 1, origin: None }
    }

    pub(crate) fn at(seconds: u64) -> ExpiryView {
        let now = StoreTime(seconds * 1_000_000);
        ExpiryView { now: StoreNow { earliest: now, latest: now, unix_micros: now.0 }, ..ExpiryView::default() }
    }

    #[test]
    fn refresh_creates_nothing() {
        let mut record = Record::default();
        assert_eq!(record.acquire(entry("a"), AcquireKind::Refresh, &at(1_000)), AcquireOutcome::NotFound);
        assert_eq!(record, Record::default());
        // A refresh does not revive an expired queue entry.
        record.acquire(entry("a"), AcquireKind::Enqueue, &at(1_000));
        record.acquire(entry("b"), AcquireKind::Enqueue, &at(1_000));
        assert_eq!(record.acquire(entry("b"), AcquireKind::Refresh, &at(1_011)), AcquireOutcome::NotFound);
        assert!(record.is_idle());
    }

    #[test]
    fn next_lease_has_a_larger_token_than_the_whole_range_before_it() {
        let mut record = Record::default();
        let many = Entry { tokens: 1000, ..entry("a") };
        let AcquireOutcome::Granted(first) = record.acquire(many, AcquireKind::Enqueue, &at(0)) else { panic!() };
        let waiting = Entry { tokens: 10, ..entry("b") };
        assert_eq!(record.acquire(waiting, AcquireKind::Enqueue, &at(0)), AcquireOutcome::Queued);
        assert!(record.remove(&entry("a").id, &at(0)));
        let second = record.holders[0].clone();
        assert_eq!((second.token, second.last_token()), (first.last_token() + 1, first.last_token() + 10));
        assert!(record.remove(&entry("b").id, &at(0)));
        let reader = Entry { mode: Mode::Shared, ..entry("c") };
        let AcquireOutcome::Granted(reader) = record.acquire(reader, AcquireKind::Enqueue, &at(0)) else { panic!() };
        assert_eq!((reader.token, reader.floor), (second.last_token() + 1, second.last_token()));
    }

    fn permit(id: &str, limit: u32) -> Entry {
        Entry { mode: Mode::Permit { limit: limit.try_into().unwrap() }, ..entry(id) }
    }

    fn holders(record: &Record) -> String {
        record.holders.iter().map(|holder| holder.entry.id.as_str()).collect()
    }

    #[test]
    fn lower_limit_counts_at_once_and_a_higher_one_after_the_last_old_holder() {
        let mut record = Record::default();
        for (id, limit) in [("a", 2), ("b", 3), ("c", 3), ("d", 3), ("e", 1), ("f", 3)] {
            record.acquire(permit(id, limit), AcquireKind::Enqueue, &at(0));
        }
        for (leaves, left) in [("", "ab"), ("a", "bcd"), ("b", "cd"), ("c", "d"), ("d", "e"), ("e", "f")] {
            record.remove(&entry(leaves).id, &at(0));
            assert_eq!(holders(&record), left);
        }
    }

    #[test]
    fn stored_own_mode_is_the_mode_of_its_waiter() {
        let mut record = Record::default();
        for (id, limit) in [("a", 1), ("b", 3)] {
            record.acquire(permit(id, limit), AcquireKind::Enqueue, &at(0));
        }
        let [one, three] = [1, 3].map(|limit| serde_json::to_string(&permit("", limit).mode).unwrap());
        let stored = record.encode().replace(&three, &format!(r#"{one},"own_mode":{three}"#));
        assert!(stored.contains("own_mode"));
        assert_eq!(Record::decode(stored.as_bytes()).unwrap(), record);
        assert_eq!(serde_json::from_str::<Record>(&stored).unwrap(), record);
    }

    #[test]
    fn ranges_do_not_drive_tokens_ahead_of_the_clock() {
        let mut record = Record::default();
        for lease in 1..=100 {
            let many = Entry { tokens: u32::MAX, ..entry("a") };
            assert!(matches!(record.acquire(many, AcquireKind::Try, &at(7)), AcquireOutcome::Granted(_)));
            assert!(record.last_token <= 7_000_000 + MAX_TOKEN_LEAD + lease, "{}", record.last_token);
            record.remove(&entry("a").id, &at(7));
        }
        let many = Entry { tokens: 1000, ..entry("a") };
        let AcquireOutcome::Granted(later) = record.acquire(many, AcquireKind::Try, &at(8)) else { panic!() };
        assert_eq!((later.token, later.last_token()), (8_000_000, 8_000_999));
    }

    #[test]
    fn renewal_changes_the_record_even_if_the_clock_was_set_back() {
        let mut record = Record::default();
        record.acquire(entry("a"), AcquireKind::Enqueue, &at(1_000));
        record.acquire(entry("b"), AcquireKind::Enqueue, &at(1_000));
        let set_back = |seconds| ExpiryView { alive: vec![entry("a").id, entry("b").id], ..at(seconds) };
        assert_eq!(record.renew(&entry("a").id, &set_back(500)).unwrap().expires, StoreTime(510_000_000));
        assert_eq!(record.acquire(entry("b"), AcquireKind::Refresh, &set_back(500)), AcquireOutcome::Queued);
        assert_eq!(record.queue[0].alive_until, StoreTime(510_000_000));
        let renewed = record.acquire(entry("a"), AcquireKind::Refresh, &set_back(503));
        assert!(matches!(renewed, AcquireOutcome::Granted(holder) if holder.expires == StoreTime(513_000_000)));
    }
}
