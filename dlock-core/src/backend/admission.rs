//! [`Admission`]: limits a client's unanswered requests, so that a burst of keys slows down instead of overrunning the store.
//!
//! Renewals and keep-alives are never held back. But a store may answer in order, so they wait for the requests in front of them. The
//! client keeps these few enough for the store to answer them in a small part of a lease (rule K5).

use crate::{Clock, Moment, locked};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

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
    lanes: [Permits; LANES],
    state: Mutex<State>,
}

#[derive(Debug)]
struct Permits {
    slots: Semaphore,
    /// One permit for each request that fits into the window. A request uses up its permit.
    turns: Semaphore,
}

#[derive(Debug)]
struct State {
    lanes: [Line; LANES],
    last_answer: Moment,
    shortest_ttl: Duration,
}

/// The requests of a lane in the order in which they were sent.
#[derive(Clone, Copy, Debug)]
struct Line {
    sent: u64,
    /// The store is past this many requests. An earlier one may still be unanswered, but is in nobody's way.
    passed: u64,
    /// How many requests have got a turn, or can get one at once.
    allowed: u64,
    window: usize,
}

/// Dropping the slot admits the next request.
pub(crate) struct Slot<'a> {
    admission: &'a Admission,
    lane: Lane,
    number: u64,
    /// The request's time limit. A wait for a turn counts towards it only since the store's last answer.
    pub(crate) answer_by: Moment,
    /// Whether the request has waited for a store that was silent.
    pub(crate) has_met_silence: bool,
    /// A later answer narrows the window.
    quick_by: Moment,
    has_waited: bool,
    is_answered: bool,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Admission {
    pub(crate) fn new(clock: Clock, op_timeout: Duration) -> Self {
        let line = Line { sent: 0, passed: 0, allowed: NARROWEST as u64, window: NARROWEST };
        let permits = |_| Permits { slots: Semaphore::new(MAX_UNANSWERED), turns: Semaphore::new(NARROWEST) };
        let state = State { lanes: [line; LANES], last_answer: Moment::MIN, shortest_ttl: Duration::MAX };
        Self { clock, op_timeout, lanes: std::array::from_fn(permits), state: Mutex::new(state) }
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
        let Permits { slots, turns } = &self.lanes[lane as usize];
        let arrived = self.clock.now();
        let silent_since = || arrived.max(locked(&self.state).last_answer);
        let mut permit = slots.try_acquire().ok();
        let has_waited_for_slot = permit.is_none();
        if has_waited_for_slot {
            // Boxed to keep the futures of all requests small.
            permit = Box::pin(self.wait(slots, SILENCE_SHARE - 1)).await;
        }
        let mut turn = turns.try_acquire().ok();
        let has_waited = turn.is_none();
        if has_waited && self.clock.now() < silent_since() + self.patience() {
            turn = Box::pin(self.wait(turns, 1)).await;
        }
        let has_met_silence =
            turn.is_none() || (has_waited || has_waited_for_slot) && locked(&self.state).last_answer < arrived;
        let answer_by = (silent_since() + self.op_timeout).max(self.clock.now() + self.patience());
        let mut slot = self.enter(lane, turn, permit);
        slot.answer_by = answer_by;
        slot.has_met_silence = has_met_silence;
        slot.has_waited = has_waited;
        slot
    }

    /// Counts a request that is already in flight.
    pub(crate) fn count(&self, lane: Lane) -> Slot<'_> {
        let Permits { slots, turns } = &self.lanes[lane as usize];
        self.enter(lane, turns.try_acquire().ok(), slots.try_acquire().ok())
    }

    fn enter<'a>(
        &'a self,
        lane: Lane,
        turn: Option<SemaphorePermit<'_>>,
        permit: Option<SemaphorePermit<'a>>,
    ) -> Slot<'a> {
        let now = self.clock.now();
        let mut state = locked(&self.state);
        let quick_by = now + self.patience().min(state.shortest_ttl / TTL_SHARE);
        let line = &mut state.lanes[lane as usize];
        match turn {
            Some(turn) => turn.forget(),
            None => line.allowed += 1,
        }
        line.sent += 1;
        Slot {
            admission: self,
            lane,
            number: line.sent,
            answer_by: now + self.op_timeout,
            has_met_silence: false,
            quick_by,
            has_waited: false,
            is_answered: false,
            _permit: permit,
        }
    }

    fn patience(&self) -> Duration {
        self.op_timeout / SILENCE_SHARE
    }

    /// Returns `None` after the store has answered nothing during this many sleeps in a row. A pause of the process is only one sleep.
    async fn wait<'a>(&self, permits: &'a Semaphore, sleeps: u32) -> Option<SemaphorePermit<'a>> {
        let mut permit = pin!(permits.acquire());
        let mut silent_sleeps = 0;
        while silent_sleeps < sleeps {
            let before = locked(&self.state).last_answer;
            match self.clock.timeout_at(self.clock.now() + self.patience(), permit.as_mut()).await {
                Some(permit) => return permit.ok(),
                None if locked(&self.state).last_answer == before => silent_sleeps += 1,
                None => silent_sleeps = 0,
            }
        }
        None
    }
}

impl Slot<'_> {
    pub(crate) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let now = self.admission.clock.now();
        let mut state = locked(&self.admission.state);
        let State { lanes, last_answer, .. } = &mut *state;
        let line = &mut lanes[self.lane as usize];
        if self.is_answered {
            *last_answer = now.max(*last_answer);
            line.passed = line.passed.max(self.number);
        } else if self.number > line.passed {
            line.passed += 1;
        }
        // A window that is not used goes back to its narrowest, because the store may be slower at the next burst.
        if now > self.quick_by || (line.passed == line.sent && !self.has_waited) {
            line.window = NARROWEST.max(line.window - 1);
        } else if self.has_waited && self.is_answered {
            line.window = MAX_UNANSWERED.min(line.window + 1);
        }
        let more = (line.passed + line.window as u64).saturating_sub(line.allowed);
        line.allowed += more;
        drop(state);
        self.admission.lanes[self.lane as usize].turns.add_permits(usize::try_from(more).unwrap_or_default());
    }
}
