//! Compares what the programs believe with what the stores contain. A wrong belief counts even if no other client takes advantage of it.

use super::faults::Fault;
use super::model::{Hold, Model, Rule};
use super::network::ONE_LOSS;
use super::world::{Process, Stores, Url, World};
use crate::{HolderId, LockKey, LostCause, Moment, locked};
use std::time::Duration;

/// A waiter gets a free lock within this time, plus `op_timeout`.
const LONGEST_IDLE_LOCK: Duration = Duration::from_secs(3);

/// Nothing wakes a client that was already waiting when a job's lock got its shorter time. `Lock::at_least` documents this delay.
const AFTER_A_SHORT_JOB: Duration = Duration::from_secs(5);

/// A call that wants one of some locks.
pub(super) struct Wait {
    pub(super) process: Process,
    pub(super) keys: Vec<WantedKey>,
    /// The call is not polled before this moment.
    pub(super) polled_from: Moment,
}

pub(super) struct WantedKey {
    pub(super) key: LockKey,
    /// When the lock last had a holder, or else when the call began.
    pub(super) held_at: Moment,
    /// Whether the lock has had a holder or a waiter during the call.
    pub(super) was_used: bool,
}

impl World {
    /// Call this whenever time is about to pass.
    pub(super) fn audit(&self) {
        let mut model = self.model();
        self.audit_holds(&mut model);
        self.audit_tickets(&mut model);
        self.audit_waits(&mut model);
        if let Some(key) = locked(&self.table).purged_early.pop() {
            model.violation(Rule::OnlyUnusedRecordsArePurged, key);
        }
    }

    /// Until when each store keeps other clients from this holder's lock.
    fn ends(&self, key: &LockKey, holder: &HolderId) -> [Moment; 2] {
        let in_table = locked(&self.table).holders(key).find(|(id, _)| *id == holder).map(|(_, end)| end);
        let in_server = locked(&self.server).entries(key).find(|(id, _)| *id == holder).map(|(_, end)| end);
        [in_table, in_server].map(|end| end.unwrap_or(Moment::MIN))
    }

    /// Until when the holder keeps out all clients, if it needs only one store for that (rules M4 and M5).
    fn last_end(&self, key: &LockKey, holder: &HolderId) -> Moment {
        let [in_table, in_server] = self.ends(key, holder);
        match (*locked(&self.url), self.settings.stores) {
            (Url::New, Stores::RecordsToSessions) => in_server,
            (Url::New, _) => in_table,
            _ => in_table.max(in_server),
        }
    }

    pub(super) fn has_entries(&self, key: &LockKey) -> bool {
        locked(&self.table).has_entries(key) || locked(&self.server).entries(key).next().is_some()
    }

    fn audit_holds(&self, model: &mut Model) {
        let now = self.clock.now();
        let ended: Vec<_> = model.holds.extract_if(.., |hold| now >= hold.held.valid_until()).collect();
        ended.iter().for_each(|hold| self.judge_loss(model, hold));
        let is_unfounded = |hold: &&Hold| {
            let key = hold.held.key();
            let holder = &hold.held.holder();
            let end = match hold.is_in_both {
                true => self.ends(key, holder).into_iter().fold(Moment::MAX, Moment::min),
                false => self.last_end(key, holder),
            };
            end < hold.held.valid_until() + hold.margin && model.is_intact(hold.process.id, &hold.held)
        };
        if let Some(call) = model.holds.iter().find(is_unfounded).map(|hold| hold.call) {
            model.violation(Rule::StoreKeepsValidLease, format_args!("the lease of call {call} ends too early"));
        }
    }

    /// Only a break, or trouble for a good part of the TTL, may cost a holder its lock.
    fn judge_loss(&self, model: &mut Model, hold: &Hold) {
        let now = self.clock.now();
        let ttl = self.settings.ttl;
        let cause = hold.held.peek_lost_cause();
        let is_wanted = matches!(cause, Some(LostCause::Released | LostCause::MaxHold));
        let trouble = hold.process.host.trouble_within(now - ttl * 2..now, Duration::ZERO);
        let is_excused = model.broken.contains(&hold.held.holder())
            || hold.process.crashed.is_fired()
            || trouble > ONE_LOSS.max(ttl / 20);
        if !is_wanted && !is_excused {
            let what = format!("call {} has lost its lock after {trouble:?} of trouble: {cause:?}", hold.call);
            model.violation(Rule::LeaseOutlastsShortOutages, what);
        }
    }

    fn audit_tickets(&self, model: &mut Model) {
        let now = self.clock.now();
        model.steps.retain(|step| now < step.held.valid_until().max(step.share.valid_until()));
        let unfounded = model.steps.iter().find(|step| {
            model.is_intact(step.process, &step.held)
                && self.last_end(step.held.key(), &step.held.holder()) < step.held.valid_until()
        });
        if let Some(holder) = unfounded.map(|step| step.held.holder()) {
            model.violation(Rule::StoreKeepsValidLease, format_args!("the ticket {holder} ends before its step"));
        }
        let mut live = model.tickets.iter().filter(|issued| model.is_live(issued));
        let short = live.find(|issued| self.last_end(issued.ticket.key(), issued.ticket.holder()) < issued.until);
        if let Some(ticket) = short.map(|issued| issued.ticket.clone()) {
            model.violation(Rule::TicketStaysForItsTime, ticket);
        }
    }

    fn audit_waits(&self, model: &mut Model) {
        let now = self.clock.now();
        let Self { settings, .. } = self;
        // A client may wait behind its own broken lease, or not trust the expiry times for a while (rule C2).
        let may_be_misled = !model.broken.is_empty() || settings.faults.contains(&Fault::ClockStep);
        let mut starved = None;
        for (call, wait) in &mut model.waits {
            for wanted in &mut wait.keys {
                wanted.was_used |= self.has_entries(&wanted.key);
                let is_held = locked(&self.table).holders(&wanted.key).any(|(_, end)| now < end)
                    || locked(&self.server).entries(&wanted.key).next().is_some();
                if is_held {
                    wanted.held_at = now;
                }
                let since = wanted.held_at.max(wait.polled_from);
                let aftermath = settings.ttl + settings.op_timeout;
                let follows_job = (model.promises.iter())
                    .any(|promise| *promise.held.key() == wanted.key && now < promise.until + AFTER_A_SHORT_JOB);
                if now > since + LONGEST_IDLE_LOCK + settings.op_timeout
                    && !follows_job
                    && !may_be_misled
                    && wait.process.host.trouble_within(since..now, aftermath).is_zero()
                {
                    starved = Some(format!("call {call} still waits for {}", wanted.key));
                }
            }
        }
        starved.into_iter().for_each(|what| model.violation(Rule::FreeLockIsGranted, what));
    }
}
