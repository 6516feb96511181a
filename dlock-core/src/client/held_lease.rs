//! A [`HeldLease`] is a lease that this client holds. A [`Hold`] is the period during which one task uses that lease.

use crate::client::queue::Queue;
use crate::time::clock::locked;
use crate::{FencingToken, Lease, LockKey, LostCause, Mode, Moment, Request};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::SetOnce;

/// Several tasks can use a shared lease at the same time. An exclusive lease passes from one task to the next.
pub(crate) struct HeldLease {
    pub(crate) lease: Arc<dyn Lease>,
    pub(crate) queue: Arc<Queue>,
    /// A request to acquire this lease, if one may still be in flight. When the client releases the lease, it also cancels this
    /// request. Otherwise, the request could take the lock again after the release (rule R3).
    pub(crate) in_doubt: Option<Box<Request>>,
    /// The latest time at which a task may hand the lease to another task (rule T1).
    passes_until: Moment,
    usage: Mutex<Usage>,
}

struct Usage {
    /// The tasks that currently use the lease.
    holds: Vec<Arc<Hold>>,
    next_token: u64,
    /// Whether the lease is being released. Once the release has begun, no other task may use or release the lease.
    is_over: bool,
}

/// One task's use of a lease. It begins when the client creates the task's guard.
pub(crate) struct Hold {
    pub(crate) lease: Arc<HeldLease>,
    pub(crate) token: FencingToken,
    handed_over: Moment,
    /// The time at which `max_hold` runs out. It is set when the task receives its guard. If the lock is lost or released before the
    /// task receives its guard, the value is [`Moment::MIN`].
    until: OnceLock<Moment>,
    pub(crate) end: SetOnce<HoldEnd>,
}

/// Records why a [`Hold`] ended and when its task must stop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldEnd {
    pub(crate) cause: LostCause,
    /// No other client gets the lock before this moment, so the task has time to stop. [`Moment::MIN`] if the lock was released.
    pub(crate) stop_by: Moment,
}

/// How long a task may take to receive its guard. A task that is no longer polled must not keep the lock (rule T4).
pub(crate) const LONGEST_HAND_OVER: Duration = Duration::from_secs(1);

impl HeldLease {
    pub(crate) fn new(queue: Arc<Queue>, lease: Arc<dyn Lease>, request: &Request, now: Moment) -> Self {
        let in_doubt = request.is_in_doubt().then(|| Box::new(request.snapshot(request.holder())));
        let valid_for = (lease.deadline().at() - queue.settings.margin).since(now);
        let may_pass = request.mode() == Mode::Exclusive && in_doubt.is_none();
        // Hand the lease to another task only during the first two thirds of its initial validity period.
        let window = if may_pass { queue.client.settings.local_window.min(valid_for / 3 * 2) } else { Duration::ZERO };
        let usage = Mutex::new(Usage { holds: Vec::new(), next_token: lease.token().0, is_over: false });
        Self { lease, queue, in_doubt, passes_until: now + window, usage }
    }

    /// Identifies the lease in the renewal schedule.
    pub(crate) fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(crate) fn key(&self) -> &LockKey {
        &self.queue.settings.key
    }

    pub(crate) fn valid_until(&self) -> Moment {
        self.lease.deadline().at() - self.queue.settings.margin
    }

    /// The latest time at which a task may hand the lease to another task. `None` if the lease can no longer be handed over.
    pub(crate) fn passes_until(&self, now: Moment) -> Option<Moment> {
        let may_pass = now < self.passes_until && now < self.valid_until();
        (may_pass && locked(&self.usage).next_token <= self.lease.last_token().0).then_some(self.passes_until)
    }

    /// Lets another task use the lease. Returns `None` if the lease is being released or has no fencing tokens left.
    pub(crate) fn new_hold(self: &Arc<Self>, now: Moment) -> Option<Arc<Hold>> {
        let mut usage = locked(&self.usage);
        let token = FencingToken(usage.next_token);
        if usage.is_over || token > self.lease.last_token() {
            return None;
        }
        usage.next_token += 1;
        let lease = self.clone();
        let until = OnceLock::new();
        let end = SetOnce::new();
        let hold = Arc::new(Hold { lease, token, handed_over: now, until, end });
        usage.holds.push(hold.clone());
        Some(hold)
    }

    pub(crate) fn holds(&self) -> Vec<Arc<Hold>> {
        locked(&self.usage).holds.clone()
    }

    /// Returns `true` if no other task is using the lease. The caller must then release the lease in the store.
    pub(crate) fn end_hold(&self, hold: &Arc<Hold>, now: Moment) -> bool {
        let mut usage = locked(&self.usage);
        // End the hold while `usage` is locked, because another task may release the lease right afterwards.
        hold.end(LostCause::Released);
        usage.holds.retain(|other| !Arc::ptr_eq(other, hold));
        // A task that never received its guard stays in the list until its future is dropped.
        let is_last = !usage.is_over && usage.holds.iter().all(|other| other.is_over(now));
        usage.is_over |= is_last;
        is_last
    }

    pub(crate) fn used_tokens(&self) -> u64 {
        locked(&self.usage).next_token - self.lease.token().0
    }

    /// The next time the renewal task must check whether the lease is still in use. `None` if no task uses the lease.
    pub(crate) fn held_until(&self, now: Moment) -> Option<Moment> {
        let holds = self.holds();
        let until = holds.iter().filter(|hold| hold.lost_cause(now).is_none()).map(|hold| hold.until()).max()?;
        // The lease may pass to a task that never receives its guard. Check again within a second, so that the client can
        // then release the lease (rule T4).
        Some(if now < self.passes_until { until.min(now + LONGEST_HAND_OVER) } else { until })
    }

    /// Stops renewing the lease, so that the caller can release it. If a task is still using the lease, returns `Err` with the time to
    /// retry.
    pub(crate) fn take_back(&self, now: Moment) -> Result<(), Moment> {
        let mut usage = locked(&self.usage);
        if usage.is_over {
            // The last task is already releasing the lease.
            return Err(Moment::MAX);
        }
        // Check again whether a task is using the lease, because another task may have received it in the meantime.
        let soon = now + Duration::from_millis(1);
        let busy_until = usage.holds.iter().map(|hold| hold.end.get().map_or(soon, |end| end.stop_by)).max();
        if let Some(until) = busy_until.filter(|until| now < *until) {
            return Err(until);
        }
        usage.is_over = true;
        drop(usage);
        self.retire();
        Ok(())
    }

    /// Stops renewing a lease that is being released.
    pub(crate) fn retire(&self) {
        self.queue.client.renewals.remove(self);
        self.queue.forget(self);
    }
}

impl Hold {
    /// Call this when the task receives its guard. Returns `false` if the lock was already lost.
    pub(crate) fn start(&self, asked: Moment, max_hold: Option<Duration>) -> bool {
        let client = &self.lease.queue.client;
        let now = client.clock.now();
        if self.end.get().is_some() {
            return false;
        }
        if self.until.set(max_hold.map_or(Moment::MAX, |limit| now + limit)).is_err() {
            return false;
        }
        client.metrics.acquired(now.since(asked));
        self.lost_cause(now).is_none()
    }

    /// Whether the task's `stop_by` time has passed.
    fn is_over(&self, now: Moment) -> bool {
        self.lost_cause(now).is_some() && self.end.get().is_some_and(|end| end.stop_by <= now)
    }

    /// The time at which the task loses the lock, even if the lease is renewed.
    pub(crate) fn until(&self) -> Moment {
        self.until.get().copied().unwrap_or(self.handed_over + LONGEST_HAND_OVER)
    }

    /// Why the task no longer holds the lock. A lost lock stays lost (rule V3).
    pub(crate) fn lost_cause(&self, now: Moment) -> Option<LostCause> {
        if let Some(end) = self.end.get() {
            return Some(end.cause);
        }
        let cause = if now >= self.lease.valid_until() {
            // Read the deadline first and then the cause, because `Deadline::end` writes them in the opposite order.
            self.lease.lease.deadline().cause().unwrap_or(LostCause::Expired)
        } else if now >= self.handed_over + LONGEST_HAND_OVER && self.until.set(Moment::MIN).is_ok() {
            // The task did not receive its guard in time, so `start` will return `false`.
            LostCause::Released
        } else if now >= self.until() {
            LostCause::MaxHold
        } else {
            return None;
        };
        Some(self.end(cause))
    }

    /// Marks the lock as lost or released, and returns the cause. If the lock was already lost or released, the first cause is
    /// kept.
    pub(crate) fn end(&self, cause: LostCause) -> LostCause {
        // If the lock was released, don't wait for the task to stop.
        let stop_by = if cause == LostCause::Released { Moment::MIN } else { self.lease.lease.deadline().at() };
        // Setting `until` makes any later call to `start` return `false`. Update the metrics only if `start` was already called.
        let has_started = || self.until.set(Moment::MIN).is_err() && self.until() > Moment::MIN;
        if self.end.set(HoldEnd { cause, stop_by }).is_ok() && has_started() {
            let client = &self.lease.queue.client;
            client.metrics.released(&client.clock, self.handed_over);
            if cause != LostCause::Released {
                client.metrics.lost(cause);
                tracing::warn!(key = %self.lease.key(), token = %self.token, cause = cause.as_str(), "the lock was lost");
            }
        }
        self.end.get().map_or(cause, |end| end.cause)
    }
}
