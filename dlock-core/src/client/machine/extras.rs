//! How a [`Machine`] requests free permits together (rule T7).
//!
//! A request brings one permit, and the client can't tell how many are free. So each permit that comes without a wait lets several more
//! tasks ask. Such an *extra* request leaves the store's queue at once, and its task then waits for the client's one entry as before.

use super::{Action, Cancel, Grant, Machine, Mode, Moment, TaskId, Wanted};

/// The extra requests that follow each free permit. With this number, three round trips reach 91 tasks.
const GROWTH: usize = 8;

/// Each event looks at all extra requests, so their number is limited.
const MAX_EXTRAS: usize = 256;

pub(super) struct Extra {
    /// The task for which the request was made. It identifies the request.
    first_task: TaskId,
    /// Only tasks with a smaller id may use the lease (rule T2).
    serves_below: TaskId,
    cancel: Cancel,
}

impl<T, L: Clone> Machine<T, L> {
    /// Others are in the way of an extra request.
    pub(crate) fn extra_is_blocked(&mut self, now: Moment) {
        self.evidence.blocked_until(now);
    }

    /// The extra request that was made for a task has ended, with or without a lease.
    pub(crate) fn extra_ended(&mut self, first_task: TaskId, grant: Option<Grant<L>>, now: Moment) {
        let served = self.extras.iter().find(|(_, extra)| extra.first_task == first_task).map(|(task, _)| *task);
        let task = served.unwrap_or(first_task);
        self.extras.remove(&task);
        let was_free = grant.as_ref().is_some_and(|grant| !grant.follows_wait);
        if let Some(grant) = grant {
            let lease = self.leases.add(grant, &self.rules, now);
            self.offer_to(task, lease, now);
            self.leases.check(lease, &self.rules, now, &mut self.actions);
        }
        self.settle(now);
        if was_free {
            self.request_extras();
        }
    }

    /// Call this after [`settle`](Self::settle), which serves the first waiter.
    pub(super) fn request_extras(&mut self) {
        let Mode::Permit { .. } = self.rules.mode else { return };
        let taken = self.leases.len() + self.extras.len() + usize::from(self.request.is_some());
        let count = self.rules.mode.permits().saturating_sub(taken).min(GROWTH).min(MAX_EXTRAS - self.extras.len());
        let chosen: Vec<_> = self.unserved().take(count).collect();
        for task in chosen {
            let cancel = Cancel::new();
            self.extras.insert(task, Extra { first_task: task, serves_below: self.next_task, cancel: cancel.clone() });
            let wanted = Wanted { tokens: 1, label: self.waiters[&task].label.clone(), cancel, was_waiting: true };
            self.actions.push(Action::RequestExtra(task, wanted));
        }
    }

    /// If a task has left, another one takes over its extra request (rule T3). In an overload, the first tasks are always about to leave.
    pub(super) fn pass_extras_on(&mut self) {
        while let Some(&left) = self.extras.keys().find(|task| !self.waiters.contains_key(task))
            && let Some(extra) = self.extras.remove(&left)
        {
            let next = self.unserved().next();
            match next {
                Some(task) if task < extra.serves_below => drop(self.extras.insert(task, extra)),
                _ => self.actions.push(Action::Cancel(extra.cancel)),
            }
        }
    }

    /// The waiters for which no request is in flight.
    fn unserved(&self) -> impl Iterator<Item = TaskId> {
        let waiters = self.waiters.keys().copied().skip(usize::from(self.request.is_some()));
        waiters.filter(|task| !self.extras.contains_key(task))
    }
}
