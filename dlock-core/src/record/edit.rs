//! [`Edit`]: what a caller wants to change in a record, as data.

use super::{AcquireKind, AcquireOutcome, Entry, ExpiryView, Record};
use crate::backend::lease::queue_ttl;
use crate::{HolderId, Moment};
use std::time::Duration;

/// However slow a store is, this many waiters may join a queue.
pub(super) const MIN_QUEUE: usize = 16;

/// A change of one entry. Applying it twice has the same result as applying it once, so a writer may repeat it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub enum Edit {
    /// Takes the lock, or joins or refreshes the queue. Behind a holder, the entry asks for `tokens_if_held` tokens.
    Acquire { entry: Entry, kind: AcquireKind, tokens_if_held: u32, max_queue: usize },
    /// Extends the lease that a waiter was granted. The whole queue waits for that, so it counts as a renewal.
    Extend(Entry),
    /// Extends a lease.
    Renew { id: HolderId, ttl: Duration },
    // Rule P3.
    /// Parks or adopts a lock. `ends` is the end of a finished job, which needs no shortest TTL.
    Transfer { from: HolderId, to: Entry, ends: Option<Moment>, refuses_late: bool },
    /// Gives a parked lock a new time. With `at_least`, that is never an earlier one.
    Prolong { id: HolderId, ttl_ms: u64, origin: Option<String>, at_least: bool, refuses_late: bool },
    /// Removes the caller's own lease.
    Release(HolderId),
    /// Removes a waiter, or breaks a lock.
    Remove(HolderId),
    // Rule R3.
    /// Like `Remove`, but always writes. The new version stops an acquire request that is still in flight.
    Withdraw(HolderId),
}

impl Edit {
    /// The TTL that the edit writes. `None` if it only removes an entry.
    pub(super) fn ttl(&self) -> Option<Duration> {
        match self {
            Self::Acquire { entry, .. } | Self::Extend(entry) | Self::Transfer { to: entry, .. } => Some(entry.ttl()),
            Self::Renew { ttl, .. } => Some(*ttl),
            Self::Prolong { ttl_ms, .. } => Some(Duration::from_millis(*ttl_ms)),
            Self::Release(_) | Self::Remove(_) | Self::Withdraw(_) => None,
        }
    }

    /// The acquisition whose entry the edit changes.
    pub(super) fn id(&self) -> &HolderId {
        match self {
            Self::Acquire { entry, .. } | Self::Extend(entry) | Self::Transfer { to: entry, .. } => &entry.id,
            Self::Renew { id, .. } | Self::Prolong { id, .. } => id,
            Self::Release(id) | Self::Remove(id) | Self::Withdraw(id) => id,
        }
    }

    pub(super) fn is_removal(&self) -> bool {
        self.ttl().is_none()
    }

    pub(super) fn is_renewal(&self) -> bool {
        matches!(self, Self::Extend(_) | Self::Renew { .. } | Self::Prolong { .. })
    }

    /// A holder's edits never back off after a conflict, so that they usually win against those of waiters (rule E7).
    pub(super) fn is_of_holder(&self) -> bool {
        self.is_renewal() || matches!(self, Self::Release(_))
    }

    /// Returns what has become of the entry. That is `NotFound` if the record lacks it, and `Held` after its removal.
    pub(super) fn apply(
        &self,
        record: &mut Record,
        view: &ExpiryView,
        now: Moment,
        round_trip: Duration,
    ) -> AcquireOutcome {
        let holder = match self {
            // The writes of other waiters could defeat this one until the unused lease has expired (rule E6).
            Self::Acquire { entry, kind: AcquireKind::Refresh, .. }
                if record.holder(&entry.id).is_some_and(|holder| !view.is_expired(&entry.id, holder.expires)) =>
            {
                return AcquireOutcome::Queued;
            }
            Self::Acquire { entry, kind, tokens_if_held, max_queue } => {
                let max_queue = affordable_queue(entry, round_trip).min(*max_queue);
                return record.acquire_within(entry, *kind, *tokens_if_held, max_queue, view);
            }
            Self::Extend(entry) => return record.acquire(entry.clone(), AcquireKind::Refresh, view),
            Self::Release(id) | Self::Remove(id) | Self::Withdraw(id) => {
                return if record.remove(id, view) { AcquireOutcome::Held } else { AcquireOutcome::NotFound };
            }
            Self::Renew { id, .. } => record.renew(id, view),
            Self::Transfer { from: id, refuses_late: true, .. } | Self::Prolong { id, refuses_late: true, .. }
                if record.is_late(id, view) =>
            {
                None
            }
            Self::Transfer { from, to, ends, .. } => {
                let left = ends.and_then(|end| u64::try_from(end.since(now).as_millis() + 1).ok());
                record.transfer(from, Entry { ttl_ms: left.unwrap_or(to.ttl_ms), ..to.clone() }, view)
            }
            Self::Prolong { id, ttl_ms, origin, at_least: true, .. } => {
                record.prolong_at_least(id, *ttl_ms, origin.clone(), view)
            }
            Self::Prolong { id, ttl_ms, origin, .. } => record.prolong(id, *ttl_ms, origin.clone(), view),
        };
        holder.map_or(AcquireOutcome::NotFound, AcquireOutcome::Granted)
    }
}

/// The longest queue that this entry joins (rule E7). Each waiter refreshes its entry three times in its time. A record
/// takes at most one write per round trip, and most of these writes must be left for hand-overs.
pub(super) fn affordable_queue(entry: &Entry, round_trip: Duration) -> usize {
    let writes = (queue_ttl(entry.ttl()) / 3).as_nanos() / round_trip.as_nanos().max(1);
    usize::try_from(writes / 4).unwrap_or(usize::MAX).max(MIN_QUEUE)
}
