//! Checks that the clients do in time what they must do. A fault excuses only the process that it has hit, and only for
//! a while.

use super::model::{Hold, Model, Rule};
use super::settings::Stores;
use super::tickets::Issued;
use super::work::number_of;
use super::world::{Process, World};
use crate::backend::lease::queue_ttl;
use crate::types::label;
use crate::{LockKey, LostCause, Moment, locked};
use std::time::Duration;

/// A few requests on a healthy link take less than this, even if some of them meet a conflict.
const A_MOMENT: Duration = Duration::from_millis(500);
/// A healthy waiter gets a free lock within this time.
const LONGEST_IDLE_LOCK: Duration = Duration::from_millis(1_500);
/// Nothing wakes a client that was already waiting when a lock got a shorter time. `Lock::at_least` and
/// `LockGuard::into_ticket` document this delay.
const AFTER_A_SHORTER_TIME: Duration = Duration::from_secs(5);
/// The longest pause between two attempts.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// A call that wants one of some locks.
pub(super) struct Wait {
    pub(super) process: Process,
    pub(super) label: String,
    pub(super) keys: Vec<WantedKey>,
    /// The call is not polled before this moment.
    pub(super) polled_from: Moment,
}

pub(super) struct WantedKey {
    pub(super) key: LockKey,
    /// When others were last in the way, or else when the call began.
    pub(super) blocked_at: Moment,
    pub(super) is_blocked: bool,
    /// Whether the lock has expired entries that a client may still take for alive.
    pub(super) is_distrusted: bool,
    /// Whether the lock has had a holder or a waiter during the call.
    pub(super) was_used: bool,
}

/// A call has named a key, so its process may have entries for that key in the stores.
pub(super) struct Interest {
    pub(super) call: usize,
    pub(super) process: Process,
    pub(super) key: LockKey,
    /// When the call has ended. A call whose future is kept never ends.
    pub(super) until: Moment,
}

impl World {
    /// A holder renews its lease after a third of its time, and keeps trying. So only trouble until the deadline can
    /// cost it the lock.
    pub(super) fn audit_renewals(&self, model: &mut Model) {
        let now = self.clock.now();
        let ttl = self.settings.ttl;
        // An attempt may take a third of the time that is left, and a short pause follows (rule K1).
        let aftermath = self.settings.op_timeout.min(ttl * 2 / 9) + LONGEST_PAUSE.min(ttl / 12);
        let mut holds = std::mem::take(&mut model.holds);
        for hold in holds.iter_mut().filter(|hold| !hold.has_max_hold) {
            let host = &hold.process.host;
            let due = hold.lease.start + (hold.lease.end.since(hold.lease.start) + hold.margin) / 3;
            let valid_until = hold.held.valid_until();
            // Only a lease that has inherited the time of its queue entry is this short without a fault (rule E6).
            let is_inherited = self.settings.stores == Stores::Records
                && !hold.was_delayed
                && hold.lease.end.since(hold.lease.start) + hold.margin < ttl * 3 / 5
                && host.trouble_within(hold.since - ttl..now, Duration::ZERO).is_zero();
            if is_inherited && now > hold.lease.start + A_MOMENT * 2 && model.is_intact(hold.process.id, &hold.held) {
                model.violation(Rule::FullTtlFollowsAWait, format_args!("call {}", hold.call));
            }
            if valid_until > hold.lease.end {
                model.meet_if(Rule::FullTtlFollowsAWait, is_inherited);
                model.meet(Rule::StoreKeepsValidLease);
                model.meet_if(Rule::LeaseIsRenewedInTime, !host.trouble_within(due..now, Duration::ZERO).is_zero());
                hold.lease = now..valid_until;
            } else if now > due + A_MOMENT
                && host.trouble_within(now - A_MOMENT..now, aftermath).is_zero()
                && !hold.process.crashed.is_fired()
                && model.is_intact(hold.process.id, &hold.held)
            {
                let what = format_args!("the renewal of call {} is {:?} late", hold.call, now.since(due));
                model.violation(Rule::LeaseIsRenewedInTime, what);
            }
        }
        model.holds = holds;
    }

    /// A holder notices a break at its next renewal. In a store with sessions, it watches its entry.
    pub(super) fn audit_breaks(&self, model: &mut Model) {
        let now = self.clock.now();
        let renewal = if self.settings.stores == Stores::Sessions { Duration::ZERO } else { self.settings.ttl / 3 };
        let aftermath = self.settings.op_timeout + LONGEST_PAUSE;
        let is_unaware = |hold: &&Hold| {
            let is_late =
                |at| now > at + renewal + A_MOMENT && hold.process.host.trouble_within(at..now, aftermath).is_zero();
            hold.broken_at.is_some_and(is_late) && !hold.process.crashed.is_fired()
        };
        if let Some(call) = model.holds.iter().find(is_unaware).map(|hold| hold.call) {
            model.violation(Rule::BreakIsNoticed, format_args!("call {call} still treats its lock as valid"));
        }
    }

    /// Only a break, or trouble for a good part of the lease, may cost a holder its lock.
    pub(super) fn judge_loss(&self, model: &mut Model, hold: &Hold) {
        let now = self.clock.now();
        let ttl = self.settings.ttl;
        let cause = hold.held.peek_lost_cause();
        model.meet_if(Rule::HoldEndsAtItsLimit, cause == Some(LostCause::MaxHold));
        if matches!(cause, Some(LostCause::Released | LostCause::MaxHold)) {
            return;
        }
        model.meet(Rule::LeaseOutlastsShortOutages);
        let trouble = hold.process.host.trouble_within(now - ttl * 2..now, ttl / 6);
        let length = hold.lease.end.since(hold.lease.start);
        let is_excused = model.broken.contains(&hold.held.holder())
            || hold.process.crashed.is_fired()
            || (hold.was_delayed && length < A_MOMENT)
            || trouble > length / 3;
        if !is_excused {
            let what = format!("call {} has lost its lock after {trouble:?} of trouble: {cause:?}", hold.call);
            model.violation(Rule::LeaseOutlastsShortOutages, what);
        }
    }

    pub(super) fn audit_waits(&self, model: &mut Model) {
        let now = self.clock.now();
        let mut waits = std::mem::take(&mut model.waits);
        for (call, wait) in &mut waits {
            for wanted in &mut wait.keys {
                wanted.was_used = wanted.was_used || self.has_entries(&wanted.key);
                let is_blocked = locked(&self.table).blocks(&wanted.key, &wait.label, now)
                    || locked(&self.server).blocks(&wanted.key, &wait.label);
                let was_blocked = std::mem::replace(&mut wanted.is_blocked, is_blocked);
                model.meet_if(Rule::FreeLockIsGranted, was_blocked && !is_blocked);
                // After a step of the store's clock, a client does not trust the expiry times (rule C2).
                let is_distrusted = locked(&self.table).has_distrusted_entries(&wanted.key, now);
                let was_distrusted = std::mem::replace(&mut wanted.is_distrusted, is_distrusted);
                if is_blocked || was_blocked || is_distrusted || was_distrusted {
                    wanted.blocked_at = now;
                }
                let since = wanted.blocked_at.max(wait.polled_from);
                if now > since + LONGEST_IDLE_LOCK && !self.may_still_wait(model, &wait.process, &wanted.key, since) {
                    model
                        .violation(Rule::FreeLockIsGranted, format_args!("call {call} still waits for {}", wanted.key));
                }
            }
        }
        model.waits = waits;
    }

    /// Whether a waiter has a reason to lack a lock that has been free `since` then.
    fn may_still_wait(&self, model: &Model, process: &Process, key: &LockKey, since: Moment) -> bool {
        let now = self.clock.now();
        let ttl = self.settings.ttl;
        let op_timeout = self.settings.op_timeout;
        // A fault of the last holder may have cost the notification, or have left a gate closed (rules E5 and G3).
        let may_be_unaware = self.settings.stores != Stores::Sessions
            && !self.is_calm_since(since)
            && now < since + queue_ttl(ttl) / 3 + op_timeout + LONGEST_IDLE_LOCK;
        let follows_job = (model.promises.iter())
            .any(|promise| promise.held.key() == key && now < promise.until + AFTER_A_SHORTER_TIME);
        let is_unseen = |issued: &Issued| issued.adopters == 0 && now < issued.made + AFTER_A_SHORTER_TIME + A_MOMENT;
        let follows_ticket = model.tickets.iter().any(|issued| issued.ticket.key() == key && is_unseen(issued));
        may_be_unaware
            || follows_job
            || follows_ticket
            || !process.host.trouble_within(since..now, ttl + op_timeout).is_zero()
    }

    /// Soon after its last call for a key, a process must have left that lock and its queue, except for what it has
    /// parked.
    pub(super) fn audit_leftovers(&self) {
        let now = self.clock.now();
        let mut model = self.model();
        let is_over =
            |interest: &mut Interest| now > interest.until + A_MOMENT * 2 && self.has_caught_up(&interest.process);
        let over: Vec<_> = model.interests.extract_if(.., is_over).collect();
        for Interest { process, key, until, .. } in over {
            let is_same = |other: &Interest| other.process.id == process.id && other.key == key;
            if process.crashed.is_fired() || model.interests.iter().any(is_same) {
                continue;
            }
            let trouble = process.host.trouble_within(until - A_MOMENT..now, Duration::ZERO);
            model.meet_if(Rule::AbandonedEntryIsRemoved, !trouble.is_zero());
            let mut labels = locked(&self.table).labels(&key, now);
            labels.extend(locked(&self.server).labels(&key));
            let is_left = |shown: &&String| {
                let owner = number_of(shown).map(|number| *model.callers.get(&number).unwrap_or(&number));
                owner == Some(process.id) && !shown.starts_with(label::TICKET) && !shown.starts_with(label::FINISHED)
            };
            if let Some(shown) = labels.iter().find(is_left) {
                let what = format_args!("process {} has left {shown:?} in {key}", process.id);
                model.violation(Rule::AbandonedEntryIsRemoved, what);
            }
        }
    }

    /// Whether the releases and withdrawals of a process must have reached the stores. The client repeats them for one
    /// TTL.
    fn has_caught_up(&self, process: &Process) -> bool {
        let now = self.clock.now();
        let ttl = self.settings.ttl;
        let op_timeout = self.settings.op_timeout;
        let trouble = |time, aftermath| process.host.trouble_within(now - time..now, aftermath);
        trouble(A_MOMENT, op_timeout * 2 + LONGEST_PAUSE).is_zero()
            && trouble((ttl + op_timeout) * 3 + self.settings.latest_request(), Duration::ZERO) < ttl / 2
    }
}
