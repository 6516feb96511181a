//! How a [`Machine`] requests free permits together (rule T7).
//!
//! A request brings one permit, and the client can't tell how many are free. So each permit that comes without a wait
//! lets several more tasks ask. Such an *extra* request leaves the store's queue at once, and its task then waits for
//! the client's one entry as before.
//!
//! The requests serve the waiters in order: the queue's own request serves the first one, and each extra request the
//! next.

use super::{Action, Cancel, ExtraId, Grant, Machine, Mode, Moment, TaskId, Wanted};

/// The extra requests that follow each free permit. With this number, three round trips reach 91 tasks.
const GROWTH: usize = 8;

/// Each event looks at all extra requests, so their number is limited.
const MAX_EXTRAS: usize = 256;

pub(super) struct Extra {
    id: ExtraId,
    /// Only tasks with a smaller id may use the lease (rule T2).
    serves_below: TaskId,
    cancel: Cancel,
}

impl<T, L: Clone> Machine<T, L> {
    /// An extra request is about to be sent. So it may also serve the tasks that came while it waited for its slot
    /// (rule T2).
    pub(crate) fn extra_is_admitted(&mut self, id: ExtraId) {
        if let Some(extra) = self.extras.iter_mut().find(|extra| extra.id == id) {
            extra.serves_below = self.next_task;
        }
    }

    /// An extra request has ended, with or without a lease.
    pub(crate) fn extra_ended(&mut self, id: ExtraId, grant: Option<Grant<L>>, now: Moment) {
        let index = self.extras.iter().position(|extra| extra.id == id);
        let task = index.and_then(|index| self.waiters.keys().nth(self.served_by_own_request() + index).copied());
        self.extras.retain(|extra| extra.id != id);
        let was_free = grant.as_ref().is_some_and(|grant| !grant.follows_wait);
        if let Some(grant) = grant {
            let lease = self.leases.add(grant, &self.settings, now);
            if let Some(task) = task {
                self.offer_to(task, lease, now);
            }
            self.leases.check(lease, &self.settings, now, &mut self.actions);
        }
        self.settle(now);
        if was_free {
            self.request_extras();
        }
    }

    /// Call this after [`settle`](Self::settle), which serves the first waiter.
    pub(super) fn request_extras(&mut self) {
        let Mode::Permit { .. } = self.settings.mode else { return };
        let taken = self.leases.len() + self.extras.len() + usize::from(self.request.is_some());
        let count = self.settings.mode.permits().saturating_sub(taken).min(GROWTH).min(MAX_EXTRAS - self.extras.len());
        let served = self.served_by_own_request() + self.extras.len();
        for waiter in self.waiters.values().skip(served).take(count) {
            let cancel = Cancel::new();
            self.last_extra += 1;
            self.extras.push(Extra { id: self.last_extra, serves_below: self.next_task, cancel: cancel.clone() });
            let wanted = Wanted { tokens: 1, label: waiter.label.clone(), cancel, was_waiting: true };
            self.actions.push(Action::RequestExtra(self.last_extra, wanted));
        }
    }

    /// After a task has left, the later ones move up (rule T3). Cancels the requests that none of them may use.
    pub(super) fn cancel_unwanted_extras(&mut self) {
        let mut tasks = self.waiters.keys().skip(self.served_by_own_request()).peekable();
        self.extras.retain(|extra| {
            let is_wanted = tasks.next_if(|task| **task < extra.serves_below).is_some();
            if !is_wanted {
                self.actions.push(Action::Cancel(extra.cancel.clone()));
            }
            is_wanted
        });
    }

    /// The number of waiters that the queue's own request serves.
    fn served_by_own_request(&self) -> usize {
        usize::from(self.request.as_ref().is_some_and(|request| request.cancel.is_some()))
    }
}
