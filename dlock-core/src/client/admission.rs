//! [`Admission`]: limits a client's unanswered requests, so that a burst of keys slows down instead of overrunning the store.
//!
//! Renewals and keep-alives are never held back. But a store may answer in order, so they wait for the requests in front of them. The
//! client keeps these few enough for the store to answer them in a small part of a lease (rule K5).

use crate::{Clock, Moment, locked};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum number of requests that wait for the store's first answer.
const MAX_UNANSWERED: usize = 512;

/// This many requests may always be in front of a renewal. Quick answers widen the window.
const NARROWEST: usize = 16;

/// An answer is quick if it takes no more than this share of the shortest TTL that the client has used.
const TTL_SHARE: u32 = 10;

/// A store that answers nothing for this share of `op_timeout` is not busy with the client's requests, but has failed.
const SILENCE_SHARE: u32 = 5;

#[derive(Debug)]
pub(super) struct Admission {
    slots: Semaphore,
    /// One permit for each request that fits into the window. A request uses up its permit.
    turns: Semaphore,
    line: Mutex<Line>,
}

/// The requests in the order in which they were sent.
#[derive(Debug)]
struct Line {
    sent: u64,
    /// The store is past this many requests. An earlier one may still be unanswered, but is in nobody's way.
    passed: u64,
    /// How many requests have got a turn, or can get one at once.
    allowed: u64,
    window: usize,
    answers: u64,
    shortest_ttl: Duration,
}

/// Dropping the slot admits the next request.
pub(super) struct Slot<'a> {
    admission: &'a Admission,
    clock: &'a Clock,
    number: u64,
    /// A later answer narrows the window.
    quick_by: Moment,
    has_waited: bool,
    is_answered: bool,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Admission {
    pub(super) fn new() -> Self {
        let window = NARROWEST;
        let line = Line { sent: 0, passed: 0, allowed: window as u64, window, answers: 0, shortest_ttl: Duration::MAX };
        Self { slots: Semaphore::new(MAX_UNANSWERED), turns: Semaphore::new(window), line: Mutex::new(line) }
    }

    /// Call this with the TTL of each request for a lock.
    pub(super) fn protect(&self, ttl: Duration) -> &Self {
        let mut line = locked(&self.line);
        line.shortest_ttl = line.shortest_ttl.min(ttl);
        self
    }

    /// Waits for a slot as long as the store answers other requests. The request's own time limit starts afterwards.
    ///
    /// If the store is silent, the request goes ahead without a slot, and so reports the outage in time.
    pub(super) async fn admit<'a>(&'a self, clock: &'a Clock, op_timeout: Duration) -> Slot<'a> {
        let permit = match self.slots.try_acquire() {
            Ok(permit) => Some(permit),
            // Boxed to keep the futures of all requests small.
            Err(_) => Box::pin(self.wait(&self.slots, clock, op_timeout)).await,
        };
        let patience = op_timeout / SILENCE_SHARE;
        let mut turn = self.turns.try_acquire().ok();
        let has_waited = turn.is_none();
        if has_waited && permit.is_some() {
            turn = Box::pin(self.wait(&self.turns, clock, patience)).await;
        }
        let mut line = locked(&self.line);
        match turn {
            Some(turn) => turn.forget(),
            None => line.allowed += 1,
        }
        line.sent += 1;
        let quick_by = clock.now() + patience.min(line.shortest_ttl / TTL_SHARE);
        Slot { admission: self, clock, number: line.sent, quick_by, has_waited, is_answered: false, _permit: permit }
    }

    /// Returns `None` after the store has answered nothing for `silence`.
    async fn wait<'a>(&self, permits: &'a Semaphore, clock: &Clock, silence: Duration) -> Option<SemaphorePermit<'a>> {
        let mut permit = pin!(permits.acquire());
        loop {
            let before = locked(&self.line).answers;
            match clock.timeout_at(clock.now() + silence, permit.as_mut()).await {
                Some(permit) => return permit.ok(),
                None if locked(&self.line).answers == before => return None,
                None => {}
            }
        }
    }
}

impl Slot<'_> {
    pub(super) fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let is_late = self.clock.now() > self.quick_by;
        let mut line = locked(&self.admission.line);
        if self.is_answered {
            line.answers += 1;
            line.passed = line.passed.max(self.number);
        } else if self.number > line.passed {
            line.passed += 1;
        }
        // A window that is not used goes back to its narrowest, because the store may be slower at the next burst.
        if is_late || (line.passed == line.sent && !self.has_waited) {
            line.window = NARROWEST.max(line.window - 1);
        } else if self.has_waited && self.is_answered {
            line.window = MAX_UNANSWERED.min(line.window + 1);
        }
        let more = (line.passed + line.window as u64).saturating_sub(line.allowed);
        line.allowed += more;
        drop(line);
        self.admission.turns.add_permits(usize::try_from(more).unwrap_or_default());
    }
}
