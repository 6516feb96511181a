//! [`Admission`]: limits a client's unanswered requests, so that a burst of keys slows down instead of overrunning the store.
//!
//! Renewals and keep-alives are never held back. But a store may answer in order, so they wait for the requests in front of them. The
//! client keeps these few enough for the store to answer them in a small part of a lease (rule K5).

use crate::{Clock, Moment, locked};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// The maximum number of requests of a lane that wait for the store's first answer.
const MAX_UNANSWERED: usize = 512;

/// This many requests of a lane may always be in front of a renewal. Quick answers widen the window.
const NARROWEST: usize = 16;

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
}

const LANES: usize = 4;

#[derive(Debug)]
pub(crate) struct Admission {
    clock: Clock,
    op_timeout: Duration,
    /// For each lane, [`MAX_UNANSWERED`] permits.
    unanswered: [Semaphore; LANES],
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    lanes: [Line; LANES],
    last_answer: Moment,
    shortest_ttl: Duration,
}

/// The living requests of a lane, by their numbers. Its room is the window less the requests that are in the way.
#[derive(Debug)]
struct Line {
    last_number: u64,
    /// Each with the time of its arrival.
    waiting: BTreeMap<u64, (Moment, oneshot::Sender<()>)>,
    /// The requests that were sent after the newest answered one, in order, each with the end of its `op_timeout`.
    in_the_way: VecDeque<(u64, Moment)>,
    window: usize,
    /// How long the last caller that gave up had waited for its turn. `None` if the line has been empty since.
    gave_up_after: Option<Duration>,
    /// How long the store took for the last request that had the lane to itself.
    unloaded: Duration,
}

impl Line {
    fn new() -> Self {
        Self {
            last_number: 0,
            waiting: BTreeMap::new(),
            in_the_way: VecDeque::new(),
            window: NARROWEST,
            gave_up_after: None,
            unloaded: Duration::ZERO,
        }
    }

    fn has_room(&self) -> bool {
        self.in_the_way.len() < self.window
    }

    /// While callers give up, the oldest one is about to give up too, and its request would be wasted. So the newest goes first, unless
    /// the oldest has proved to be more patient.
    fn take_next(&mut self, now: Moment) -> Option<(u64, oneshot::Sender<()>)> {
        let (_, (arrived, _)) = self.waiting.first_key_value()?;
        let may_give_up = self.gave_up_after.is_some_and(|limit| now.since(*arrived) < limit + limit / 4);
        let (number, (_, turn)) = if may_give_up { self.waiting.pop_last()? } else { self.waiting.pop_first()? };
        Some((number, turn))
    }

    /// Whether the client's own requests delay an answer so much that it could come too late for its caller.
    fn is_too_slow_for_callers(&self, took: Duration) -> bool {
        self.gave_up_after.is_some_and(|limit| took > (limit / 3).max(self.unloaded * 2))
    }

    /// Gives the room to the requests that wait. The caller wakes them after it has unlocked the state.
    fn fill(&mut self, now: Moment, op_timeout: Duration) -> Vec<oneshot::Sender<()>> {
        // The program may never poll such an old request again.
        while self.in_the_way.front().is_some_and(|(_, end)| *end < now) {
            self.in_the_way.pop_front();
        }
        let mut admitted = Vec::new();
        while self.has_room()
            && let Some((number, turn)) = self.take_next(now)
        {
            self.in_the_way.push_back((number, now + op_timeout));
            admitted.push(turn);
        }
        if self.waiting.is_empty() {
            self.gave_up_after = None;
        }
        admitted
    }
}

fn wake(admitted: Vec<oneshot::Sender<()>>) {
    for turn in admitted {
        // A request that has just been dropped gives its room back itself.
        let _ = turn.send(());
    }
}

/// Dropping the slot admits the next request.
pub(crate) struct Slot<'a> {
    admission: &'a Admission,
    lane: Lane,
    number: u64,
    /// The request's time limit. A wait for a turn counts towards it only since the store's last answer.
    pub(crate) answer_by: Moment,
    sent: Moment,
    has_waited: bool,
    is_answered: bool,
    permit: Option<SemaphorePermit<'a>>,
}

impl Admission {
    pub(crate) fn new(clock: Clock, op_timeout: Duration) -> Self {
        let lanes = std::array::from_fn(|_| Line::new());
        let state = Mutex::new(State { lanes, last_answer: Moment::MIN, shortest_ttl: Duration::MAX });
        Self { clock, op_timeout, unanswered: std::array::from_fn(|_| Semaphore::new(MAX_UNANSWERED)), state }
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

    /// Whether any request has succeeded.
    pub(crate) fn has_answer(&self) -> bool {
        locked(&self.state).last_answer > Moment::MIN
    }

    /// Waits for a turn as long as the store answers other requests.
    ///
    /// If the store is silent, the request goes ahead without a turn, and so reports the outage in time.
    pub(crate) async fn admit(&self, lane: Lane) -> Slot<'_> {
        let arrived = self.clock.now();
        let (mut slot, turn) = self.arrive(lane, arrived);
        let unanswered = &self.unanswered[lane as usize];
        if let Some(turn) = turn {
            slot.has_waited = true;
            // Boxed to keep the futures of all requests small.
            Box::pin(self.wait(turn, 1)).await;
        }
        slot.permit = unanswered.try_acquire().ok();
        if slot.permit.is_none() {
            slot.permit = Box::pin(self.wait(unanswered.acquire(), SILENCE_SHARE - 2)).await.and_then(Result::ok);
        } else if !slot.has_waited {
            return slot;
        }
        slot.go_ahead(arrived);
        slot
    }

    /// Counts a request that is already in flight.
    pub(crate) fn count(&self, lane: Lane) -> Slot<'_> {
        let arrived = self.clock.now();
        let (mut slot, _) = self.arrive(lane, arrived);
        slot.permit = self.unanswered[lane as usize].try_acquire().ok();
        slot.go_ahead(arrived);
        slot
    }

    /// If the lane has no room, also returns the signal for the request's turn.
    fn arrive(&self, lane: Lane, now: Moment) -> (Slot<'_>, Option<oneshot::Receiver<()>>) {
        let mut state = locked(&self.state);
        let answer_by = now + self.op_timeout;
        let line = &mut state.lanes[lane as usize];
        let admitted = line.fill(now, self.op_timeout);
        line.last_number += 1;
        let number = line.last_number;
        let turn = if line.has_room() {
            line.in_the_way.push_back((number, answer_by));
            None
        } else {
            let (sender, turn) = oneshot::channel();
            line.waiting.insert(number, (now, sender));
            Some(turn)
        };
        drop(state);
        wake(admitted);
        let slot = Slot {
            admission: self,
            lane,
            number,
            answer_by,
            sent: now,
            has_waited: false,
            is_answered: false,
            permit: None,
        };
        (slot, turn)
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
        self.sent = now;
        self.answer_by = (arrived.max(state.last_answer) + admission.op_timeout).max(now + admission.patience());
        let line = &mut state.lanes[self.lane as usize];
        if line.waiting.remove(&self.number).is_some() {
            line.in_the_way.push_back((self.number, self.answer_by));
        }
    }

    pub(crate) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let now = self.admission.clock.now();
        let mut state = locked(&self.admission.state);
        let State { lanes, last_answer, shortest_ttl } = &mut *state;
        let line = &mut lanes[self.lane as usize];
        if let Some((arrived, _turn)) = line.waiting.remove(&self.number) {
            line.gave_up_after = Some(now.since(arrived));
            return;
        }
        if self.is_answered {
            *last_answer = now.max(*last_answer);
        }
        match line.in_the_way.iter().position(|(number, _)| *number == self.number) {
            // An earlier request may still be unanswered, but the store is past it.
            Some(index) if self.is_answered => drop(line.in_the_way.drain(..=index)),
            Some(index) => drop(line.in_the_way.remove(index)),
            None => {}
        }
        let took = now.since(self.sent);
        let is_slow =
            took > self.admission.patience().min(*shortest_ttl / TTL_SHARE) || line.is_too_slow_for_callers(took);
        let was_alone = line.in_the_way.is_empty() && !self.has_waited;
        if was_alone && self.is_answered {
            line.unloaded = took;
        }
        // A window that is not used goes back to its narrowest, because the store may be slower at the next burst.
        if is_slow || was_alone {
            line.window = NARROWEST.max(line.window - 1);
        } else if self.has_waited && self.is_answered {
            line.window = MAX_UNANSWERED.min(line.window + 1);
        }
        let admitted = line.fill(now, self.admission.op_timeout);
        drop(state);
        wake(admitted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
