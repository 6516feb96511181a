//! [`Hold`]: one task's use of a lease. It is the only place that says whether the task holds its lock.

use super::lingering::LooseWork;
use crate::types::mutex::locked;
use crate::{Deadline, FencingToken, LostCause, Moment};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// Identifies a lease within its queue.
pub(crate) type LeaseId = u64;

#[derive(Debug)]
pub(crate) struct Hold {
    pub(crate) lease: LeaseId,
    pub(crate) token: FencingToken,
    deadline: Deadline,
    margin: Duration,
    state: Mutex<HoldState>,
    /// Set when the queue has seen that the hold is over. It only wakes the tasks that wait for that.
    pub(crate) ended: Ended,
    /// The end of `at_least`.
    kept_until: AtomicU64,
    /// The label of the task, unless it is the client's label.
    pub(super) label: OnceLock<Arc<str>>,
    pub(crate) work: LooseWork,
}

/// A flag that tasks can wait for. Most holds end unwatched, and `SetOnce` would lock a mutex for each of them.
#[derive(Debug, Default)]
pub(crate) struct Ended {
    state: AtomicU8,
    watchers: Notify,
}

impl Ended {
    const WATCHED: u8 = 1;
    const SET: u8 = 2;

    pub(super) fn set(&self) {
        if self.state.swap(Self::SET, Ordering::AcqRel) == Self::WATCHED {
            self.watchers.notify_waiters();
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.state.load(Ordering::Acquire) == Self::SET
    }

    pub(crate) async fn wait(&self) {
        // This future receives each `notify_waiters` from its creation on.
        let notified = self.watchers.notified();
        if self.state.fetch_max(Self::WATCHED, Ordering::AcqRel) != Self::SET {
            notified.await;
        }
    }
}

/// A hold only moves down this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldState {
    /// The task has not yet received its guard. It must do so before `until` (rule T4).
    Offered { until: Moment },
    /// The task holds the lock while the lease is valid, but not beyond `until`, which is the end of `max_hold`.
    Held { until: Moment },
    /// The lock was lost at `at`. With a margin or `max_hold`, or after [`Hold::give_up`], the lease lasts until
    /// `stop_by`, so that the task has time to stop.
    Lost { cause: LostCause, at: Moment, stop_by: Moment },
    /// The task has given the lock back or never took it, or the client was closed.
    Released,
}

/// How long a task may take to receive its guard. A task that is no longer polled must not keep the lock (rule T4).
pub(super) const LONGEST_HAND_OVER: Duration = Duration::from_secs(1);

impl HoldState {
    pub(crate) fn lost_cause(self) -> Option<LostCause> {
        match self {
            Self::Offered { .. } | Self::Held { .. } => None,
            Self::Lost { cause, .. } => Some(cause),
            Self::Released => Some(LostCause::Released),
        }
    }
}

impl Hold {
    pub(super) fn offer(
        lease: LeaseId,
        token: FencingToken,
        deadline: Deadline,
        margin: Duration,
        now: Moment,
    ) -> Self {
        let state = Mutex::new(HoldState::Offered { until: now + LONGEST_HAND_OVER });
        let (ended, kept_until, label, work) = Default::default();
        Self { lease, token, deadline, margin, state, ended, kept_until, label, work }
    }

    /// Moves the end of `at_least`, but never to an earlier time.
    pub(crate) fn keep_at_least_until(&self, end: Moment) {
        self.kept_until.fetch_max(end.as_nanos(), Ordering::AcqRel);
    }

    pub(crate) fn cancel_at_least(&self) {
        self.kept_until.store(Moment::MIN.as_nanos(), Ordering::Release);
    }

    /// The end of `at_least`, unless it has passed.
    pub(crate) fn kept_beyond(&self, now: Moment) -> Option<Moment> {
        Some(Moment::from_nanos(self.kept_until.load(Ordering::Acquire))).filter(|until| now < *until)
    }

    /// The state at the moment `now`. The answer is remembered, so that a late renewal can't revive a lost lock (rule
    /// V3).
    pub(crate) fn state(&self, now: Moment) -> HoldState {
        self.change(now, |state| state)
    }

    /// When the task loses the lock if no further renewal succeeds.
    pub(crate) fn valid_until(&self) -> Moment {
        let valid_until = self.deadline.at() - self.margin;
        match *locked(&self.state) {
            HoldState::Offered { until } | HoldState::Held { until } | HoldState::Lost { at: until, .. } => {
                valid_until.min(until)
            }
            HoldState::Released => Moment::MIN,
        }
    }

    /// Gives the task until `end` to receive its guard, unless it is already too late.
    pub(crate) fn offer_until(&self, end: Moment, now: Moment) {
        self.change(now, |state| match state {
            HoldState::Offered { until } => HoldState::Offered { until: until.max(end) },
            state => state,
        });
    }

    /// The task receives its guard. Returns the state before.
    pub(super) fn start(&self, max_hold: Option<Duration>, now: Moment) -> HoldState {
        let until = max_hold.map_or(Moment::MAX, |limit| now + limit);
        self.change(
            now,
            |state| if matches!(state, HoldState::Offered { .. }) { HoldState::Held { until } } else { state },
        )
    }

    /// Moves the end of `max_hold`, unless the hold is over. Returns the state before.
    pub(super) fn limit(&self, end: impl FnOnce(Moment) -> Moment, now: Moment) -> HoldState {
        self.change(now, |state| {
            if let HoldState::Held { until } = state { HoldState::Held { until: end(until) } } else { state }
        })
    }

    /// The task gives the lock back. Returns the state before. A lost lock keeps its cause.
    pub(super) fn release(&self, now: Moment) -> HoldState {
        self.change(now, |state| if matches!(state, HoldState::Lost { .. }) { state } else { HoldState::Released })
    }

    /// Like [`release`](Self::release), but the lease stays until its present deadline. Returns the state before.
    ///
    /// Does nothing if `at_least` lasts longer, because parking the lease then keeps the lock for long enough.
    pub(super) fn give_up(&self, now: Moment) -> HoldState {
        self.change(now, |state| {
            let stop_by = self.deadline.at();
            match state {
                HoldState::Held { .. } if self.kept_beyond(stop_by).is_none() => {
                    HoldState::Lost { cause: LostCause::Released, at: Moment::MIN, stop_by }
                }
                state => state,
            }
        })
    }

    /// Ends the hold unless its task has received the guard. Returns the state before.
    pub(super) fn take_back_offer(&self, now: Moment) -> HoldState {
        self.change(now, |state| if matches!(state, HoldState::Offered { .. }) { HoldState::Released } else { state })
    }

    /// Applies the passing of time, and then `next`. Returns the state between the two steps.
    fn change(&self, now: Moment, next: impl FnOnce(HoldState) -> HoldState) -> HoldState {
        let mut state = locked(&self.state);
        // Read the deadline first and then its cause, because `Deadline::end` writes them in the opposite order.
        let stop_by = self.deadline.at();
        let valid_until = stop_by - self.margin;
        let present = match *state {
            HoldState::Offered { until } if now >= until && until < valid_until => HoldState::Released,
            HoldState::Offered { until } | HoldState::Held { until } if now >= valid_until => {
                let cause = self.deadline.cause().unwrap_or(LostCause::Expired);
                HoldState::Lost { cause, at: valid_until.min(until), stop_by }
            }
            HoldState::Held { until } if now >= until => {
                HoldState::Lost { cause: LostCause::MaxHold, at: until, stop_by }
            }
            state => state,
        };
        *state = next(present);
        present
    }
}
