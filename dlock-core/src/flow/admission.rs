//! [`Admission`]: limits a client's unanswered requests, so that a burst of keys slows down instead of overrunning the store.
//!
//! Renewals and keep-alives are never held back. But a store may answer in order, so they wait for the requests in front of them. The
//! client keeps these few enough for the store to answer them in a small part of a lease (rule K5).

use super::line::{Line, Place, Turn, WIDEST};
use crate::{Clock, Moment, locked};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// An answer is quick if it takes no more than this share of the shortest TTL that the client has used.
const TTL_SHARE: u32 = 10;

/// A store that answers nothing for this share of `op_timeout` is not busy with the client's requests, but has failed.
const SILENCE_SHARE: u32 = 5;

/// A request waits only for those of its own lane.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    Usual,
    /// Parks or adopts a lock, or fetches one that a waiter was granted. Its time runs out while it waits, so it must not wait for a burst of
    /// other requests.
    Expiring,
    /// A store may let other requests overtake those for notes. In one lane with them, the notes would seem to be past, and pile up.
    Notes,
    /// Records the beginning or the end of a run, while its lease runs out.
    NotesOfHolder,
    /// The front of the usual lane.
    Release,
}

impl Lane {
    fn index(self) -> usize {
        match self {
            Self::Release => Self::Usual as usize,
            own => own as usize,
        }
    }
}

const LANES: usize = 4;

#[derive(Debug)]
pub(crate) struct Admission {
    clock: Clock,
    op_timeout: Duration,
    /// For each lane, [`WIDEST`] permits.
    unanswered: [Semaphore; LANES],
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    lanes: [Line; LANES],
    last_answer: Moment,
    shortest_ttl: Duration,
}

fn wake(admitted: Vec<Turn>) {
    for turn in admitted {
        // A request that has just been dropped gives its room back itself.
        let _ = turn.send(());
    }
}

/// Dropping the slot admits the next request.
pub(crate) struct Slot<'a> {
    admission: &'a Admission,
    lane: Lane,
    place: Place,
    /// The request's time limit. A wait for a turn counts towards it only since the store's last answer.
    pub(crate) answer_by: Moment,
    permit: Option<SemaphorePermit<'a>>,
}

impl Admission {
    pub(crate) fn new(clock: Clock, op_timeout: Duration) -> Self {
        let lanes = std::array::from_fn(|_| Line::new());
        let state = Mutex::new(State { lanes, last_answer: Moment::MIN, shortest_ttl: Duration::MAX });
        Self { clock, op_timeout, unanswered: std::array::from_fn(|_| Semaphore::new(WIDEST)), state }
    }

    /// Call this with the TTL of each request for a lease.
    pub(crate) fn protect(&self, ttl: Duration) {
        let mut state = locked(&self.state);
        state.shortest_ttl = state.shortest_ttl.min(ttl);
    }

    /// Call this if the store has answered a request without a turn, such as a renewal. A slow store would otherwise seem silent between
    /// two waves of answers, and get all waiting requests at once.
    pub(crate) fn record_answer(&self) {
        let now = self.clock.now();
        let mut state = locked(&self.state);
        state.last_answer = now.max(state.last_answer);
    }

    /// Call this if a caller that has waited since `arrived` gives up while its request for a lock is in flight.
    pub(crate) fn give_up(&self, arrived: Moment) {
        let now = self.clock.now();
        locked(&self.state).lanes[Lane::Usual.index()].give_up(arrived, now);
    }

    /// Waits for a turn as long as the store answers other requests.
    ///
    /// If the store is silent, the request goes ahead without a turn, and so reports the outage in time.
    pub(crate) async fn admit(&self, lane: Lane) -> Slot<'_> {
        let arrived = self.clock.now();
        let (mut slot, turn) = self.arrive(lane, arrived);
        let unanswered = &self.unanswered[lane.index()];
        if let Some(turn) = turn {
            slot.place.has_waited = true;
            // Boxed to keep the futures of all requests small.
            Box::pin(self.wait(turn, 1)).await;
        }
        slot.permit = unanswered.try_acquire().ok();
        if slot.permit.is_none() {
            slot.permit = Box::pin(self.wait(unanswered.acquire(), SILENCE_SHARE - 2)).await.and_then(Result::ok);
        } else if !slot.place.has_waited {
            return slot;
        }
        slot.go_ahead(arrived);
        slot
    }

    /// Counts a request that is already in flight.
    pub(crate) fn count(&self, lane: Lane) -> Slot<'_> {
        let arrived = self.clock.now();
        let (mut slot, _) = self.arrive(lane, arrived);
        slot.permit = self.unanswered[lane.index()].try_acquire().ok();
        slot.go_ahead(arrived);
        slot
    }

    /// If the lane has no room, also returns the signal for the request's turn.
    fn arrive(&self, lane: Lane, now: Moment) -> (Slot<'_>, Option<oneshot::Receiver<()>>) {
        let mut state = locked(&self.state);
        let line = &mut state.lanes[lane.index()];
        let admitted = line.fill(now, self.op_timeout);
        let (place, turn) = line.arrive(matches!(lane, Lane::Release), now);
        drop(state);
        wake(admitted);
        (Slot { admission: self, lane, place, answer_by: now + self.op_timeout, permit: None }, turn)
    }

    fn patience(&self) -> Duration {
        self.op_timeout / SILENCE_SHARE
    }

    /// Returns `None` after the store has answered nothing during this many sleeps in a row. A pause of the process is only one sleep.
    async fn wait<F: Future + Send>(&self, room: F, sleeps: u32) -> Option<F::Output> {
        let mut room = pin!(room);
        let mut silent_sleeps = 0;
        while silent_sleeps < sleeps {
            let before = locked(&self.state).last_answer;
            match self.clock.timeout_at(self.clock.now() + self.patience(), room.as_mut()).await {
                Some(room) => return Some(room),
                None if locked(&self.state).last_answer == before => silent_sleeps += 1,
                None => silent_sleeps = 0,
            }
        }
        None
    }
}

impl Slot<'_> {
    /// The request is sent now, with or without a turn.
    fn go_ahead(&mut self, arrived: Moment) {
        let admission = self.admission;
        let now = admission.clock.now();
        let mut state = locked(&admission.state);
        self.answer_by = (arrived.max(state.last_answer) + admission.op_timeout).max(now + admission.patience());
        state.lanes[self.lane.index()].send(&mut self.place, now);
    }

    pub(crate) fn has_waited(&self) -> bool {
        self.place.has_waited
    }

    pub(crate) fn answered(mut self) {
        self.place.is_answered = true;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let now = self.admission.clock.now();
        let mut state = locked(&self.admission.state);
        let State { lanes, last_answer, shortest_ttl } = &mut *state;
        let line = &mut lanes[self.lane.index()];
        if self.place.is_answered {
            *last_answer = now.max(*last_answer);
        }
        line.leave(self.place, self.admission.patience().min(*shortest_ttl / TTL_SHARE), now);
        let admitted = line.fill(now, self.admission.op_timeout);
        drop(state);
        wake(admitted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::line::NARROWEST;
    use futures_util::FutureExt;

    const OP_TIMEOUT: Duration = Duration::from_secs(5);

    fn take_room(admission: &Admission) -> Vec<Slot<'_>> {
        std::iter::from_fn(|| admission.admit(Lane::Usual).now_or_never()).collect()
    }

    #[test]
    fn requests_that_fail_out_of_order_give_their_room_back() {
        let admission = Admission::new(Clock::manual(), OP_TIMEOUT);
        for _ in 0..3 {
            let slots = take_room(&admission);
            assert_eq!(slots.len(), NARROWEST);
            slots.into_iter().rev().for_each(drop);
        }
    }

    #[test]
    fn requests_that_are_never_polled_again_give_their_room_back() {
        let admission = Admission::new(Clock::manual(), OP_TIMEOUT);
        let _kept = take_room(&admission);
        admission.clock.advance(OP_TIMEOUT * 2);
        assert_eq!(take_room(&admission).len(), NARROWEST);
    }
}
