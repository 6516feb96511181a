//! [`Line`]: decides how many requests of a lane are in flight, and which one goes next (rule K5).

use crate::Moment;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;

/// This many requests may always be in front of a renewal. Quick answers widen the window.
pub(super) const NARROWEST: usize = 16;

/// The maximum number of requests that wait for the store's first answer.
pub(super) const WIDEST: usize = 512;

/// Wakes a request whose turn has come.
pub(super) type Turn = oneshot::Sender<()>;

/// The living requests of a lane, by their numbers. Its room is the window less the requests that are in the way.
#[derive(Debug)]
pub(super) struct Line {
    last_number: u64,
    /// The releases that wait. They go first, because other calls may need their locks.
    releases: BTreeMap<u64, Turn>,
    /// The other requests that wait, each with the time of its arrival.
    waiting: BTreeMap<u64, (Moment, Turn)>,
    /// The requests that the store has yet to serve, in order, each with the time of its sending.
    in_the_way: VecDeque<(u64, Moment)>,
    window: usize,
    /// When a caller last gave up without an answer, and how long it had waited.
    gave_up: (Moment, Duration),
    /// The quickest answer since a request last had the line to itself.
    unloaded: Duration,
}

/// A request's place in a line.
#[derive(Clone, Copy)]
pub(super) struct Place {
    number: u64,
    sent: Moment,
    /// The window at the time of the sending.
    window: usize,
    was_alone: bool,
    pub(super) has_waited: bool,
    pub(super) is_answered: bool,
}

impl Line {
    pub(super) fn new() -> Self {
        Self {
            last_number: 0,
            releases: BTreeMap::new(),
            waiting: BTreeMap::new(),
            in_the_way: VecDeque::new(),
            window: NARROWEST,
            gave_up: (Moment::MIN, Duration::ZERO),
            unloaded: Duration::ZERO,
        }
    }

    /// If the line has no room, also returns the signal for the request's turn.
    pub(super) fn arrive(&mut self, is_release: bool, now: Moment) -> (Place, Option<oneshot::Receiver<()>>) {
        self.last_number += 1;
        let number = self.last_number;
        let was_alone = self.in_the_way.is_empty();
        let place = Place { number, sent: now, window: self.window, was_alone, has_waited: false, is_answered: false };
        if self.has_room() {
            self.in_the_way.push_back((number, now));
            return (place, None);
        }
        let (turn, signal) = oneshot::channel();
        if is_release {
            self.releases.insert(number, turn);
        } else {
            self.waiting.insert(number, (now, turn));
        }
        (place, Some(signal))
    }

    /// The request is sent now, with or without a turn.
    pub(super) fn send(&mut self, place: &mut Place, now: Moment) {
        place.sent = now;
        place.window = self.window;
        if self.waiting.remove(&place.number).is_some() || self.releases.remove(&place.number).is_some() {
            self.in_the_way.push_back((place.number, now));
        }
    }

    /// A caller that has waited since `arrived` no longer needs its answer.
    pub(super) fn give_up(&mut self, arrived: Moment, now: Moment) {
        self.gave_up = (now, now.since(arrived));
    }

    /// The request is over. An answer that takes no longer than `quick` leaves enough time for renewals.
    pub(super) fn leave(&mut self, place: Place, quick: Duration, now: Moment) {
        if let Some((arrived, _turn)) = self.waiting.remove(&place.number) {
            return self.give_up(arrived, now);
        }
        if self.releases.remove(&place.number).is_some() {
            return;
        }
        let limit = self.callers_limit(now);
        if let Some(index) = self.in_the_way.iter().position(|(number, _)| *number == place.number) {
            self.in_the_way.remove(index);
            if place.is_answered {
                // Earlier requests wait for something else, such as a locked row. But an overloaded store may still be working on them.
                let in_progress = limit.unwrap_or_default().min(quick);
                let earlier = self.in_the_way.iter().take(index);
                let passed = earlier.take_while(|(_, sent)| now.since(*sent) >= in_progress).count();
                self.in_the_way.drain(..passed);
            }
        }
        let took = now.since(place.sent);
        if place.is_answered && (place.was_alone && limit.is_none() || took < self.unloaded) {
            self.unloaded = took;
        }
        let wanted = match limit {
            // A narrower window would not bring a distant store any closer.
            Some(limit) => quick.min((limit / 3).max(self.unloaded * 2)),
            None => quick,
        };
        self.resize(place, took, wanted);
    }

    fn resize(&mut self, place: Place, took: Duration, wanted: Duration) {
        if place.has_waited && place.is_answered {
            self.window += 1;
        } else if place.was_alone {
            // A window that is not used goes back to its narrowest, because the store may be slower at the next burst.
            self.window -= 1;
        }
        // At a busy store, the time of an answer grows in proportion to the window.
        let fitting = place.window as u128 * wanted.as_nanos() / took.as_nanos().max(1);
        self.window = self.window.min(fitting.try_into().unwrap_or(WIDEST)).clamp(NARROWEST, WIDEST);
    }

    /// Gives the room to the requests that wait. The caller wakes them after it has unlocked the line.
    pub(super) fn fill(&mut self, now: Moment, op_timeout: Duration) -> Vec<Turn> {
        // The program may never poll such an old request again.
        while self.in_the_way.front().is_some_and(|(_, sent)| now.since(*sent) > op_timeout) {
            self.in_the_way.pop_front();
        }
        let mut admitted = Vec::new();
        while self.has_room()
            && let Some((number, turn)) = self.take_next(now)
        {
            self.in_the_way.push_back((number, now));
            admitted.push(turn);
        }
        admitted
    }

    fn has_room(&self) -> bool {
        self.in_the_way.len() < self.window
    }

    /// How long callers wait for an answer. `None` if none has given up for that long.
    fn callers_limit(&self, now: Moment) -> Option<Duration> {
        let (at, limit) = self.gave_up;
        (now.since(at) < limit).then_some(limit)
    }

    /// While callers give up, the oldest one is about to give up too, and its request would be wasted. So the newest goes first, unless
    /// the oldest has proved to be more patient.
    fn take_next(&mut self, now: Moment) -> Option<(u64, Turn)> {
        if let Some(release) = self.releases.pop_first() {
            return Some(release);
        }
        let (_, (arrived, _)) = self.waiting.first_key_value()?;
        let may_give_up = self.callers_limit(now).is_some_and(|limit| now.since(*arrived) < limit + limit / 4);
        let (number, (_, turn)) = if may_give_up { self.waiting.pop_last()? } else { self.waiting.pop_first()? };
        Some((number, turn))
    }
}
