//! [`Leases`]: the leases of a queue, who uses them, and when they are renewed or released.

use super::action::{Action, Grant, MachineSettings};
use crate::client::hold::{Hold, HoldState, LONGEST_HAND_OVER, LeaseId};
use crate::flow::renewal::RenewalSchedule;
use crate::{FencingToken, HolderInfo, Lifetime, LostCause, Mode, Moment, drift, valid_until};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Leases<L> {
    /// Most queues have one lease, and a node of the map has room for eleven values. So the values are boxed.
    all: BTreeMap<LeaseId, Box<LeaseUse<L>>>,
    /// The leases that a failover may bring back. They wait here for their release, and count for nothing else.
    revoked: BTreeMap<LeaseId, RevokedLease<L>>,
    /// When each lease needs its next check.
    checks: BTreeSet<(Moment, LeaseId)>,
    next_id: LeaseId,
    /// How many tasks have used the newest lease.
    used_tokens: u64,
}

struct LeaseUse<L> {
    grant: Grant<L>,
    /// The latest time at which a task may hand the lease to another task (rule T1).
    passes_until: Moment,
    users: Vec<User>,
    /// [`Moment::MAX`] while a renewal is in flight, and for a lease that its session keeps alive.
    renew_at: Moment,
    check_at: Moment,
}

/// After a failover, an earlier release would let the next holder start while these tasks still work (rule D10).
struct RevokedLease<L> {
    lease: L,
    /// The holds whose tasks still have their guards.
    holds: Vec<Arc<Hold>>,
}

/// A task that has a hold on the lease, and has not given it back.
struct User {
    hold: Arc<Hold>,
    /// When the task received its guard.
    since: Option<Moment>,
    /// Whether [`Action::Ended`] was emitted.
    is_reported: bool,
    /// Whether [`Action::Lasts`] was emitted.
    is_watched: bool,
}

/// When a lease that has inherited the time of its queue entry gets its full TTL. Shorter holds don't pay for that
/// write.
const TOP_UP_AFTER: Duration = Duration::from_millis(500);

/// A lease that lacks less than this of its TTL has only spent the time of its reply.
const USUAL_REPLY: Duration = Duration::from_millis(100);

impl<L: Clone> Leases<L> {
    pub(super) fn new() -> Self {
        Self { all: BTreeMap::new(), revoked: BTreeMap::new(), checks: BTreeSet::new(), next_id: 0, used_tokens: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn used_tokens(&self) -> u64 {
        self.used_tokens
    }

    pub(super) fn next_check(&self) -> Moment {
        self.checks.first().map_or(Moment::MAX, |(at, _)| *at)
    }

    /// The newest lease, as `inspect` would show it.
    pub(super) fn newest_holder(&self) -> Option<HolderInfo> {
        let (_, lease) = self.all.last_key_value()?;
        let mut holder = HolderInfo::new(lease.grant.holder.clone());
        holder.label = Some(lease.grant.label.to_string());
        Some(holder)
    }

    /// The caller must [`offer`](Self::offer) the lease to tasks, and then [`check`](Self::check) it.
    pub(super) fn add(&mut self, grant: Grant<L>, settings: &MachineSettings, now: Moment) -> LeaseId {
        let valid_for = (grant.deadline.at() - settings.margin).since(now);
        // A request in flight could take the lock again, so the release that cancels it must not be put off (rule T1).
        let may_pass = settings.mode == Mode::Exclusive && !grant.is_in_doubt;
        let window = if may_pass { settings.local_window.min(valid_for / 3 * 2) } else { Duration::ZERO };
        let is_short = grant.follows_wait && grant.deadline.at() + USUAL_REPLY < valid_until(now, grant.ttl);
        let due = grant.schedule(settings).next(grant.deadline.at() - settings.margin, now);
        let renew_at = match settings.lifetime {
            Lifetime::Lease if is_short => due.min(now + TOP_UP_AFTER),
            Lifetime::Lease => due,
            _ => Moment::MAX,
        };
        let id = self.next_id;
        self.next_id += 1;
        self.used_tokens = 0;
        let lease = LeaseUse { grant, passes_until: now + window, users: Vec::new(), renew_at, check_at: Moment::MAX };
        self.all.insert(id, Box::new(lease));
        id
    }

    /// The lease that its holder may hand to another task, and until when (rule T1). Only the newest lease can be valid
    /// in the store.
    pub(super) fn passing(&self, settings: &MachineSettings, now: Moment) -> Option<(LeaseId, Moment)> {
        self.in_window(settings, now)
            .filter(|(_, lease, _)| !lease.grant.tokens.is_empty())
            .map(|(id, _, until)| (id, until))
    }

    /// Until when waiting tasks need no new request. If tasks have passed a lease on until its tokens ran out, the last
    /// of them will probably release it in a moment. A request before that would have to queue behind the client's
    /// own lease.
    pub(super) fn defers_request(&self, settings: &MachineSettings, now: Moment) -> Option<Moment> {
        let (_, lease, until) = self.in_window(settings, now)?;
        (!lease.grant.tokens.is_empty() || self.used_tokens > 1).then_some(until)
    }

    fn in_window(&self, settings: &MachineSettings, now: Moment) -> Option<(LeaseId, &LeaseUse<L>, Moment)> {
        let id = self.next_id.checked_sub(1)?;
        let lease = self.all.get(&id)?;
        let until = lease.passes_until.min(lease.grant.deadline.at() - settings.margin);
        (now < until).then_some((id, lease, until))
    }

    /// Creates a hold with the lease's next fencing token. `None` if all tokens are used (rule T2).
    pub(super) fn offer(&mut self, id: LeaseId, settings: &MachineSettings, now: Moment) -> Option<(Arc<Hold>, L)> {
        let lease = self.all.get_mut(&id)?;
        let token = FencingToken(lease.grant.tokens.next()?);
        let hold = Arc::new(Hold::offer(id, token, lease.grant.deadline.clone(), settings.margin, now));
        lease.users.push(User { hold: hold.clone(), since: None, is_reported: false, is_watched: false });
        let granted = lease.grant.lease.clone();
        let valid_until = (lease.grant.deadline.at() - settings.margin).min(now + LONGEST_HAND_OVER);
        self.used_tokens += 1;
        self.check_by(id, valid_until);
        Some((hold, granted))
    }

    /// A task has received its guard.
    pub(super) fn start(&mut self, hold: &Arc<Hold>, now: Moment) {
        let Some(lease) = self.all.get_mut(&hold.lease) else { return };
        if let Some(index) = lease.position(hold) {
            lease.users[index].since = Some(now);
        }
    }

    /// A task has given its hold back.
    pub(super) fn leave<T>(&mut self, hold: &Hold, cause: LostCause, now: Moment, actions: &mut Vec<Action<T, L>>) {
        if let Some(revoked) = self.revoked.get_mut(&hold.lease) {
            revoked.holds.retain(|other| other.token != hold.token);
        }
        let Some(lease) = self.all.get_mut(&hold.lease) else { return };
        let Some(user) = lease.position(hold).map(|index| lease.users.remove(index)) else { return };
        if !user.is_reported {
            actions.push(Action::Ended { hold: user.hold, cause, held: user.since.map(|since| now.since(since)) });
        }
    }

    /// Removes the lease and returns it, unless a task needs it.
    pub(super) fn remove_unused<T>(&mut self, id: LeaseId, now: Moment, actions: &mut Vec<Action<T, L>>) -> Option<L> {
        if self.revoked.get(&id).is_some_and(|revoked| revoked.holds.is_empty()) {
            return self.revoked.remove(&id).map(|revoked| revoked.lease);
        }
        if self.all.get(&id)?.users.iter().any(|user| now < user.needs_lease_until(now)) {
            return None;
        }
        self.remove(id, now, actions)
    }

    /// Checks the leases that are due.
    pub(super) fn tick<T>(&mut self, settings: &MachineSettings, now: Moment, actions: &mut Vec<Action<T, L>>) {
        while let Some(&(_, id)) = self.checks.first().filter(|(at, _)| *at <= now) {
            self.check(id, settings, now, actions);
        }
    }

    /// Reports the holds that are over, renews the lease if it is due, and releases it if no task needs it.
    pub(super) fn check<T>(
        &mut self,
        id: LeaseId,
        settings: &MachineSettings,
        now: Moment,
        actions: &mut Vec<Action<T, L>>,
    ) {
        let Some(lease) = self.all.get_mut(&id) else { return };
        lease.users.iter_mut().for_each(|user| user.report(now, actions));
        lease.users.iter_mut().for_each(|user| user.watch(actions));
        let ends = lease.users.iter().map(|user| user.needs_lease_until(now));
        let Some(mut next) = ends.filter(|until| now < *until).min() else {
            // Release an expired lease as well, because a late renewal may have extended it in the store (rule V3).
            let unused = self.remove(id, now, actions);
            actions.extend(unused.map(Action::Release));
            return;
        };
        if lease.users.iter().any(|user| !user.is_reported) {
            if now >= lease.renew_at {
                lease.renew_at = Moment::MAX;
                let answer_by =
                    lease.grant.schedule(settings).answer_by(lease.grant.deadline.at() - settings.margin, now);
                actions.push(Action::Renew { id, lease: lease.grant.lease.clone(), answer_by });
            }
            next = next.min(lease.renew_at);
        }
        self.checks.remove(&(std::mem::replace(&mut lease.check_at, next), id));
        self.checks.insert((next, id));
    }

    /// Schedules the next renewal. The caller must then [`check`](Self::check) the lease.
    pub(super) fn renewed(&mut self, id: LeaseId, outcome: Renewal, settings: &MachineSettings, now: Moment) {
        // If the lease is being released, a missing entry does not mean that the lock was lost (rule R4).
        let Some(lease) = self.all.get_mut(&id) else { return };
        let schedule = lease.grant.schedule(settings);
        let deadline = lease.grant.deadline.at() - settings.margin;
        match outcome {
            Renewal::Extended => lease.renew_at = schedule.next(deadline, now),
            Renewal::Failed => lease.renew_at = schedule.retry_at(deadline, now),
            Renewal::Gone => lease.grant.deadline.mark_gone(now),
        }
    }

    pub(super) fn holds(&self) -> Vec<Arc<Hold>> {
        let holds = self.all.values().flat_map(|lease| &lease.users).map(|user| &user.hold);
        holds.chain(self.revoked.values().flat_map(|revoked| &revoked.holds)).cloned().collect()
    }

    /// Returns the lease if it may be released now.
    fn remove<T>(&mut self, id: LeaseId, now: Moment, actions: &mut Vec<Action<T, L>>) -> Option<L> {
        let lease = self.all.remove(&id)?;
        self.checks.remove(&(lease.check_at, id));
        let mut holds = Vec::new();
        for mut user in lease.users {
            user.hold.release(now);
            user.report(now, actions);
            if user.since.is_some() && lease.grant.deadline.may_come_back() {
                holds.push(user.hold);
            }
        }
        if holds.is_empty() {
            return Some(lease.grant.lease);
        }
        self.revoked.insert(id, RevokedLease { lease: lease.grant.lease, holds });
        None
    }

    pub(super) fn check_by(&mut self, id: LeaseId, at: Moment) {
        if let Some(lease) = self.all.get_mut(&id).filter(|lease| at < lease.check_at) {
            self.checks.remove(&(std::mem::replace(&mut lease.check_at, at), id));
            self.checks.insert((at, id));
        }
    }
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    Extended,
    Failed,
    /// The store no longer has the lease.
    Gone,
}

impl<L> Grant<L> {
    fn schedule(&self, settings: &MachineSettings) -> RenewalSchedule {
        let validity = self.ttl.saturating_sub(drift(self.ttl) + settings.margin);
        RenewalSchedule { validity, op_timeout: settings.op_timeout }
    }
}

impl<L> LeaseUse<L> {
    /// Users are ordered by their tokens.
    fn position(&self, hold: &Hold) -> Option<usize> {
        self.users.binary_search_by_key(&hold.token, |user| user.hold.token).ok()
    }
}

impl User {
    /// Until when the task needs the lease if nothing else happens.
    fn needs_lease_until(&self, now: Moment) -> Moment {
        match self.hold.state(now) {
            // If the lease has ended since the state was read, the next check sees that.
            HoldState::Offered { .. } | HoldState::Held { .. } => {
                self.hold.valid_until().max(now + Duration::from_nanos(1))
            }
            HoldState::Lost { stop_by, .. } if self.since.is_some() => stop_by,
            HoldState::Lost { .. } | HoldState::Released => Moment::MIN,
        }
    }

    fn watch<T, L>(&mut self, actions: &mut Vec<Action<T, L>>) {
        if let Some(since) = self.since
            && !self.is_reported
            && !self.is_watched
        {
            self.is_watched = true;
            actions.push(Action::Lasts { hold: self.hold.clone(), since });
        }
    }

    fn report<T, L>(&mut self, now: Moment, actions: &mut Vec<Action<T, L>>) {
        if let Some(cause) = self.hold.state(now).lost_cause()
            && !self.is_reported
        {
            self.is_reported = true;
            actions.push(Action::Ended {
                hold: self.hold.clone(),
                cause,
                held: self.since.map(|since| now.since(since)),
            });
        }
    }
}
