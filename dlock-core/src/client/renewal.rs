//! [`Renewals`]: renews all leases that a client holds.

use crate::client::held_lease::{HeldLease, LONGEST_HAND_OVER};
use crate::time::clock::{Alarm, locked};
use crate::types::FastMap;
use crate::{Clock, Error, ErrorKind, Lifetime, Moment, Result};
use futures_util::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};

/// The renewal task of a client. Each renewal runs in a separate task, so that a slow renewal does not delay the others.
pub(crate) struct Renewals {
    schedule: Arc<Schedule>,
    task: JoinHandle<()>,
}

struct Schedule {
    state: Mutex<State>,
    /// Wakes the renewal task after a change to `wakes_at` or `is_busy`.
    has_changed: Notify,
    clock: Clock,
    lifetime: Lifetime,
}

struct State {
    leases: FastMap<usize, Entry>,
    /// No lease needs a check before this time.
    wakes_at: Moment,
    /// Whether a lease has been added since the last [`PULSE`] timer fired.
    is_busy: bool,
}

struct Entry {
    lease: Arc<HeldLease>,
    renew_at: Moment,
    /// The time at which the renewal task next checks the lease. [`Moment::MAX`] while a renewal is in flight.
    due: Moment,
}

/// The interval of a timer that runs while the client is acquiring locks. The timer reduces how often tokio has to wake its I/O thread.
///
/// Each request to the store starts a timer for its timeout. If this timeout is earlier than all other timers, tokio has to wake
/// its I/O thread, which delays the request.
const PULSE: Duration = Duration::from_millis(500);

/// The interval between checks of new leases, in nanoseconds (0.13 s). A common interval lets the renewal task check many leases at once.
const CHECK_INTERVAL: u64 = 1 << 27;

/// The minimum and maximum pause between two attempts to renew a lease.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

impl Renewals {
    pub(crate) fn start(runtime: &Handle, clock: Clock, lifetime: Lifetime) -> Self {
        let state = State { leases: FastMap::default(), wakes_at: Moment::MAX, is_busy: false };
        let schedule = Arc::new(Schedule { state: Mutex::new(state), has_changed: Notify::new(), clock, lifetime });
        let task = runtime.spawn(schedule.clone().run());
        Self { schedule, task }
    }

    /// Returns `true` after the client's runtime has shut down.
    pub(crate) fn have_stopped(&self) -> bool {
        self.task.is_finished()
    }

    pub(crate) fn add(&self, lease: &Arc<HeldLease>, now: Moment) {
        let renew_at = self.schedule.next_renewal(lease, now);
        // At `check_at`, the renewal task checks whether the waiting task has received its guard.
        let check_at = (now + LONGEST_HAND_OVER).as_nanos() | (CHECK_INTERVAL - 1);
        let due = renew_at.min(Moment::from_nanos(check_at));
        let mut state = locked(&self.schedule.state);
        state.leases.insert(lease.id(), Entry { lease: lease.clone(), renew_at, due });
        let is_earlier = due < state.wakes_at;
        state.wakes_at = state.wakes_at.min(due);
        if !std::mem::replace(&mut state.is_busy, true) || is_earlier {
            self.schedule.has_changed.notify_one();
        }
    }

    pub(crate) fn remove(&self, lease: &HeldLease) {
        // Unlock the state before dropping the lease, which may own the last reference to the client.
        let removed = locked(&self.schedule.state).leases.remove(&lease.id());
        drop(removed);
    }

    pub(crate) fn all(&self) -> Vec<Arc<HeldLease>> {
        locked(&self.schedule.state).leases.values().map(|entry| entry.lease.clone()).collect()
    }
}

impl Drop for Renewals {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Schedule {
    async fn run(self: Arc<Self>) {
        let alarm = Alarm::new(self.clock.clone());
        let mut renewals = JoinSet::new();
        loop {
            for (lease, renew_at) in self.take_due() {
                self.renew_or_release(lease, renew_at, &mut renewals);
            }
            let (wakes_at, is_busy) = {
                let state = locked(&self.state);
                (state.wakes_at, state.is_busy)
            };
            tokio::select! {
                biased;
                Some(renewed) = renewals.join_next() => if let Ok((lease, renewed)) = renewed {
                    self.on_renewed(&lease, renewed);
                },
                () = self.has_changed.notified() => {}
                () = alarm.wait_until(wakes_at) => {}
                () = tokio::time::sleep(PULSE), if is_busy => locked(&self.state).is_busy = false,
            }
        }
    }

    /// Returns the leases that are due for a check, each with its renewal time.
    fn take_due(&self) -> Vec<(Arc<HeldLease>, Moment)> {
        let now = self.clock.now();
        let mut due = Vec::new();
        let mut state = locked(&self.state);
        if now < state.wakes_at {
            return due;
        }
        let mut next = Moment::MAX;
        for entry in state.leases.values_mut() {
            if entry.due <= now {
                entry.due = Moment::MAX;
                due.push((entry.lease.clone(), entry.renew_at));
            }
            next = next.min(entry.due);
        }
        state.wakes_at = next;
        due
    }

    /// A lease is renewed after about a third of its TTL, which leaves time for two more attempts. If the lease depends on a
    /// session, the backend renews the session.
    fn next_renewal(&self, lease: &HeldLease, now: Moment) -> Moment {
        let left = lease.valid_until().since(now);
        match self.lifetime {
            Lifetime::Lease => aligned_renewal_time(now, left / 3),
            Lifetime::Session => now + left,
        }
    }

    /// Schedules the next check of a lease, unless the lease has been removed.
    fn put_back(&self, lease: &HeldLease, renew_at: Moment, due: Moment) {
        let mut state = locked(&self.state);
        if let Some(entry) = state.leases.get_mut(&lease.id()) {
            (entry.renew_at, entry.due) = (renew_at, due);
            state.wakes_at = state.wakes_at.min(due);
        }
    }

    /// Renews a lease that is due. If no task is using the lease, releases it instead.
    fn renew_or_release(
        &self,
        lease: Arc<HeldLease>,
        renew_at: Moment,
        renewals: &mut JoinSet<(Arc<HeldLease>, Result<()>)>,
    ) {
        let now = self.clock.now();
        let Some(held_until) = lease.held_until(now) else {
            match lease.take_back(now) {
                // Release an expired lease as well, because a late renewal may have extended it in the store (rule V3).
                Ok(()) => lease.queue.clone().release_in_background(lease),
                Err(busy_until) => self.put_back(&lease, renew_at, busy_until),
            }
            return;
        };
        if now < renew_at {
            self.put_back(&lease, renew_at, renew_at.min(held_until));
        } else if self.lifetime == Lifetime::Session {
            self.on_renewed(&lease, Ok(()));
        } else {
            let left = lease.valid_until().since(now);
            let op_timeout = lease.queue.client.settings.op_timeout;
            let answer_by = now + (left / 3).clamp(PAUSE.0, op_timeout.max(PAUSE.0));
            renewals.spawn(async move {
                let renewed = AssertUnwindSafe(lease.lease.renew(answer_by)).catch_unwind().await;
                let panicked = |_| Err(Error::new(ErrorKind::Unexpected, "the backend panicked"));
                let renewed = renewed.unwrap_or_else(panicked);
                (lease, renewed)
            });
        }
    }

    fn on_renewed(&self, lease: &HeldLease, renewed: Result<()>) {
        let now = self.clock.now();
        let renew_at = match renewed {
            Ok(()) => self.next_renewal(lease, now),
            Err(error) if error.kind() == ErrorKind::LeaseLost => {
                // Once the client has started the release, a missing lease does not mean that the lock was lost (rule R4).
                if locked(&self.state).leases.contains_key(&lease.id()) {
                    lease.lease.deadline().mark_gone(now);
                }
                now
            }
            Err(error) => {
                tracing::warn!(key = %lease.key(), error = %error.chain(), "could not renew the lock; trying again");
                lease.queue.client.metrics.renewal_failed();
                aligned_renewal_time(now, (lease.valid_until().since(now) / 8).clamp(PAUSE.0, PAUSE.1))
            }
        };
        self.put_back(lease, renew_at, renew_at.min(lease.held_until(now).unwrap_or(now)));
    }
}

/// Returns `now + pause`, rounded down. The rounding makes leases with similar TTLs due for renewal at the same time. A backend can then
/// renew them with one request.
fn aligned_renewal_time(now: Moment, pause: Duration) -> Moment {
    let due = (now + pause).as_nanos();
    let tenth = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX) / 10;
    let grid = 1 << tenth.max(1).ilog2();
    Moment::from_nanos(due / grid * grid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Client;
    use crate::client::queue::QueueSettings;
    use crate::memory::Memory;
    use crate::{Attempt, LockKey, Locks, LostCause, Mode, Ttl};

    #[tokio::test]
    async fn late_renewal_does_not_end_a_lease_that_is_being_released() {
        let memory = Arc::new(Memory::new());
        let settings = Locks::builder(memory.clone()).settings;
        let client = Arc::new(Client::new(memory, Handle::current(), settings));
        let key = LockKey::new("a").unwrap();
        let label = "".into();
        let margin = Duration::ZERO;
        let queue = client.queue(QueueSettings { key, mode: Mode::Exclusive, ttl: Ttl::DEFAULT, label, margin });
        let request = queue.new_request();
        let Attempt::Acquired(lease) = client.try_acquire(&request).await.unwrap() else { panic!("the lock is free") };
        let _guard = queue.grant_at_once(lease, &request).unwrap();
        let held = client.renewals.all().remove(0);
        let lost = || Err(Error::lost(LostCause::Expired));
        held.retire();
        client.renewals.schedule.on_renewed(&held, lost());
        assert_eq!(held.lease.deadline().cause(), None);
        client.renewals.add(&held, client.clock.now());
        client.renewals.schedule.on_renewed(&held, lost());
        assert_eq!(held.lease.deadline().cause(), Some(LostCause::Revoked));
    }

    #[test]
    fn leases_that_are_due_at_similar_times_are_renewed_together() {
        let start = Moment::from_nanos(5_000_000_000_000);
        let interval = Duration::from_secs(10);
        let mut due: Vec<_> =
            (0..1000).map(|at| aligned_renewal_time(start + interval * at / 1000, interval)).collect();
        for (at, due) in due.iter().enumerate() {
            let exact = start + interval * u32::try_from(at).unwrap() / 1000 + interval;
            assert!(*due <= exact && exact.since(*due) <= interval / 10, "{at}: {due:?} for {exact:?}");
        }
        due.dedup();
        assert!(due.len() <= 20, "{} different moments", due.len());
    }
}
