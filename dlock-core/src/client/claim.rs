//! [`Claim`]: owns a task's hold, and ends it.

use super::call::Call;
use super::ending::{Ending, Parking};
use super::hold::Hold;
use super::lingering::Lingering;
use super::queue::{LocalQueue, Terms};
use super::store::Granted;
use crate::types::label;
use crate::{Deadline, LostCause, Moment, Release, Ttl};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use tokio_util::sync::CancellationToken;

/// A task's hold on a lease, together with its queue. All handles of one guard share it.
pub(crate) struct HoldRef {
    pub(crate) queue: Arc<LocalQueue>,
    pub(crate) hold: Arc<Hold>,
    pub(crate) granted: Granted,
    is_released: AtomicBool,
    /// Whether a handle has reported that the lock is lost.
    pub(crate) was_loss_seen: AtomicBool,
    pub(crate) purpose: Mutex<Purpose>,
    /// Whether this is the hold of a leader, whose release may be one of many calls of a shutdown (rule T9).
    pub(crate) is_term: AtomicBool,
    /// Fires when the call of `any` that got this hold has left its other queues (rule T9).
    pub(crate) left_other_queues: OnceLock<CancellationToken>,
}

/// What a job or a background leader tells its work.
#[derive(Default)]
pub(crate) struct Purpose {
    /// In milliseconds since the Unix epoch.
    pub(crate) scheduled_at: Option<u64>,
    pub(crate) resigning: Option<CancellationToken>,
    pub(crate) stopping: Option<Stop>,
}

/// The request to stop a spawned job, as one run sees it.
#[derive(Clone, Default)]
pub(crate) struct Stop {
    pub(crate) requested: CancellationToken,
    /// The work has learned of the request.
    pub(crate) seen: CancellationToken,
}

impl HoldRef {
    /// Moves the end of `max_hold`. `end` gets the present end and the present time.
    pub(crate) fn limit(&self, end: impl FnOnce(Moment, Moment) -> Moment) -> Result<(), LostCause> {
        self.queue.handle(|machine, now| machine.limit(&self.hold, |until| end(until, now), now))
    }
}

/// Owns a hold. Dropping the claim gives the hold back. It is a single pointer, because each hand-over moves it many
/// times.
pub(crate) struct Claim {
    pub(crate) shared: Arc<HoldRef>,
}

impl Claim {
    pub(super) fn new(queue: &Arc<LocalQueue>, hold: Arc<Hold>, granted: Granted) -> Self {
        let shared = HoldRef {
            queue: queue.clone(),
            hold,
            granted,
            is_released: AtomicBool::new(false),
            was_loss_seen: AtomicBool::new(false),
            purpose: Mutex::default(),
            is_term: AtomicBool::new(false),
            left_other_queues: OnceLock::new(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Call this when the task receives its guard. Fails if the lock was lost in the meantime.
    pub(crate) fn start(&mut self, asked: Moment, terms: &Terms) -> Result<(), LostCause> {
        let HoldRef { queue, hold, .. } = &*self.shared;
        let now = queue.handle(|machine, now| machine.start(hold, terms.max_hold, now).map(|()| now))?;
        if !Arc::ptr_eq(&terms.label, &queue.store.settings.label) {
            hold.label.get_or_init(|| terms.label.clone());
        }
        queue.metrics().acquired(now.since(asked));
        Ok(())
    }

    /// Whether [`start`](Self::start) would succeed now.
    pub(crate) fn is_valid(&self) -> bool {
        self.shared.queue.store.clock.now() < self.shared.hold.valid_until()
    }

    /// Gives back a hold that could not start. Returns when its lease has left the store, even if the queue has already
    /// begun to release it.
    pub(crate) fn release(mut self) -> Call<Release> {
        let (_, ending) = self.end(None);
        let shared = self.shared.clone();
        let release = async move {
            let _in_flight = ending;
            shared.queue.store.release(&shared.queue.settings.key, &shared.granted).await
        };
        self.shared.queue.store.calls.call(release).begin()
    }

    /// The deadline of the lease, for another lease that must end with it.
    pub(crate) fn deadline(&self) -> &Deadline {
        self.shared.granted.lease.deadline()
    }

    /// Ends the hold, but keeps its lease, if work under the lock may still be running.
    pub(crate) fn linger(&mut self) -> Option<Lingering> {
        let HoldRef { queue, hold, is_released, .. } = &*self.shared;
        if !queue.store.runtime().is_in_this_process() {
            return None;
        }
        Lingering::begin(queue, hold).inspect(|_| is_released.store(true, Ordering::Relaxed))
    }

    /// Gives the hold back: see [`end_hold`].
    pub(crate) fn end(&mut self, ticket: Option<Ttl>) -> (Option<LostCause>, Option<Ending>) {
        let HoldRef { queue, hold, is_released, .. } = &*self.shared;
        is_released.store(true, Ordering::Relaxed);
        if !queue.store.runtime().is_in_this_process() {
            // The lock belongs to the parent of this forked process.
            return (Some(LostCause::Forked), None);
        }
        end_hold(queue, hold, ticket)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.shared.is_released.load(Ordering::Relaxed) {
            return;
        }
        self.shared.note_drop();
        if self.linger().is_none()
            && let (_, Some(ending)) = self.end(None)
        {
            let store = &self.shared.queue.store;
            store.calls.in_background(ending.carry_out(store.clone()));
            store.runtime().share_newest_task();
        }
    }
}

/// Ends a hold. Every guard ends here, whether it is released, dropped, made a ticket for the time `ticket`, or ended
/// by `close`.
///
/// Returns the cause if the hold was already over, and what the caller must do in the store unless another task uses
/// the lease.
pub(super) fn end_hold(
    queue: &Arc<LocalQueue>,
    hold: &Arc<Hold>,
    ticket: Option<Ttl>,
) -> (Option<LostCause>, Option<Ending>) {
    let store = &queue.store;
    let request =
        |mark: &str| queue.new_request(format!("{mark}{}", hold.label.get().unwrap_or(&store.settings.label)).into());
    queue.handle(|machine, now| {
        let kept_until = hold.kept_beyond(now);
        let is_parking = ticket.is_some() || kept_until.is_some();
        let (lost, granted) = if is_parking { machine.take_out(hold, now) } else { machine.release(hold, now) };
        // The queue is still locked, so `close` finds either the hold or its ending (rule K4).
        let ending = granted.map(|granted| {
            let parking = match (lost, ticket, kept_until) {
                (None, Some(time), _) => Some(Parking::Ticket(request(label::TICKET).with_ttl(time))),
                // A lingering hold has ended before, but was not lost.
                (None | Some(LostCause::Released), None, Some(until)) => {
                    Some(Parking::job(store, request(label::FINISHED), hold.token, until))
                }
                _ => None,
            };
            Ending::new(store, queue.settings.key.clone(), granted, parking)
        });
        (lost, ending)
    })
}

#[cfg(test)]
mod tests {
    use crate::memory::Memory;
    use crate::{Clock, Locks};
    use futures_util::FutureExt;
    use std::pin::pin;
    use std::sync::{Arc, OnceLock};
    use std::task::{Context, Wake};
    use std::time::Duration;

    /// Closes the client just after a hold has ended, as another thread could.
    struct Closer {
        locks: Locks,
        has_waited: OnceLock<bool>,
    }

    impl Wake for Closer {
        fn wake(self: Arc<Self>) {
            self.has_waited.get_or_init(|| self.locks.close().now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn close_waits_for_a_lease_whose_hold_has_just_ended() {
        let minute = Duration::from_secs(60);
        let mut overtaken = Vec::new();
        for end in ["release", "drop", "at_least", "ticket", "expiry"] {
            let locks = Locks::new(Memory::with_clock(Clock::manual())).unwrap();
            let lock = if end == "at_least" { locks.lock("k").at_least(minute) } else { locks.lock("k") };
            let claim = lock.acquire().await.unwrap().into_claim();
            let hold = claim.shared.hold.clone();
            let guard = crate::LockGuard::new(claim);
            let closer = Arc::new(Closer { locks: locks.clone(), has_waited: OnceLock::new() });
            let mut ended = pin!(hold.ended.wait());
            assert!(ended.poll_unpin(&mut Context::from_waker(&closer.clone().into())).is_pending());
            match end {
                "drop" => drop(guard),
                "ticket" => drop(guard.into_ticket(minute).await.unwrap()),
                "expiry" => locks.clock().advance(minute),
                _ => guard.release().await.unwrap(),
            }
            overtaken.extend((!closer.has_waited.get().expect(end)).then_some(end));
        }
        assert!(overtaken.is_empty(), "{overtaken:?}");
    }
}
