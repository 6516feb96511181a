//! Compares what the programs believe with what the stores contain. A wrong belief counts even if no other client takes
//! advantage of it.

use super::model::{Hold, Model, Rule};
use super::rules::Sighting;
use super::settings::Stores;
use super::world::{Url, World};
use crate::{HolderId, LockKey, Moment, locked};

impl World {
    /// Call this whenever time is about to pass.
    pub(super) fn audit(&self) {
        let mut model = self.model();
        self.audit_holds(&mut model);
        self.audit_loose_work(&mut model);
        self.audit_renewals(&mut model);
        self.audit_breaks(&mut model);
        self.audit_tickets(&mut model);
        self.audit_waits(&mut model);
        let mut sightings = std::mem::take(&mut locked(&self.table).sightings);
        sightings.append(&mut locked(&self.server).sightings);
        for Sighting { rule, violation } in sightings {
            model.meet(rule);
            if let Some(what) = violation {
                model.violation(rule, what);
            }
        }
        while let Some((key, was_needed)) = locked(&self.table).purged.pop() {
            model.meet(Rule::OnlyUnusedRecordsArePurged);
            if was_needed {
                model.violation(Rule::OnlyUnusedRecordsArePurged, key);
            }
        }
    }

    /// Until when each store keeps other clients from this holder's lock.
    fn ends(&self, key: &LockKey, holder: &HolderId) -> [Moment; 2] {
        let in_table = locked(&self.table).holders(key).find(|(id, _)| *id == holder).map(|(_, end)| end);
        let in_server = locked(&self.server).entries(key).find(|(id, _)| *id == holder).map(|(_, end)| end);
        [in_table, in_server].map(|end| end.unwrap_or(Moment::MIN))
    }

    /// Until when the holder keeps out all clients, if it needs only one store for that (rules M4 and M5).
    pub(super) fn last_end(&self, key: &LockKey, holder: &HolderId) -> Moment {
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
        if let Some(step) = model.steps.iter().find(|step| step.held.valid_until() > step.share.valid_until().max(now))
        {
            let what = format!("a step under the ticket {} outlasts its lock for steps", step.held.holder());
            model.violation(Rule::StepEndsWithItsLock, what);
        }
        let mut live = model.tickets.iter().filter(|issued| model.is_live(issued));
        let short = live.find(|issued| self.last_end(issued.ticket.key(), issued.ticket.holder()) < issued.until);
        if let Some(ticket) = short.map(|issued| issued.ticket.clone()) {
            model.violation(Rule::TicketStaysForItsTime, ticket);
        }
    }
}
