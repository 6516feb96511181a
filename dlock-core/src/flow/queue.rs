//! [`RequestQueue`]: the requests of one class that wait or are in flight. It does no I/O and reads no clock.

use super::window::{Load, Window};
use crate::Moment;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::oneshot;

/// Wakes a request that has got its slot.
pub(super) type Admit = oneshot::Sender<()>;

pub(super) struct RequestQueue {
    pub(super) window: Window,
    /// The longest time of an answer that leaves the client's renewals enough time.
    pub(super) safe_time: Duration,
    /// Whether only one request may be in flight, because more urgent ones of another class wait.
    pub(super) yields: bool,
    /// The requests that wait, by their ids, each with the time of its arrival.
    waiting: BTreeMap<u64, (Moment, Admit)>,
    /// The requests that have a slot, each with the time of its last sign of life.
    in_flight: Vec<(u64, Moment)>,
    /// The requests that have lost their slots, because they seem to hang.
    hanging: BTreeSet<u64>,
    /// The limit for all requests that were sent, whatever the window is.
    cap: usize,
    /// The time of an answer without a queue in the store.
    base_time: Option<Duration>,
    latest_time: Duration,
    /// The latest sending of a request that was answered in time.
    overtaken_before: Moment,
    last_probe: Moment,
    /// The probes since the last answer.
    probes: u32,
    last_use: Moment,
    /// When a caller last gave up without an answer, and how long it had waited.
    gave_up: (Moment, Duration),
}

impl RequestQueue {
    pub(super) fn new(cap: usize) -> Self {
        Self {
            window: Window::new(),
            safe_time: Duration::ZERO,
            yields: false,
            waiting: BTreeMap::new(),
            in_flight: Vec::new(),
            hanging: BTreeSet::new(),
            cap,
            base_time: None,
            latest_time: Duration::ZERO,
            overtaken_before: Moment::MIN,
            last_probe: Moment::MIN,
            probes: 0,
            last_use: Moment::MIN,
            gave_up: (Moment::MIN, Duration::ZERO),
        }
    }

    /// Forgets what the client has learned about the store's load, if that is older than `age`.
    pub(super) fn restart_if_idle(&mut self, age: Duration, now: Moment) {
        if self.waiting.is_empty() && now.since(self.last_use) > age {
            self.window = Window::new();
            self.probes = 0;
            self.hanging.extend(self.in_flight.drain(..).map(|(id, _)| id));
        }
        self.last_use = now;
    }

    /// Gives the request a slot, or else returns the signal for its slot.
    pub(super) fn arrive(&mut self, id: u64, now: Moment) -> Option<oneshot::Receiver<()>> {
        if self.waiting.is_empty() && self.has_room() {
            self.in_flight.push((id, now));
            return None;
        }
        let (admit, admitted) = oneshot::channel();
        self.waiting.insert(id, (now, admit));
        Some(admitted)
    }

    fn has_room(&self) -> bool {
        let in_flight = self.in_flight.len();
        self.window.has_room(in_flight) && in_flight + self.hanging.len() < self.cap && (in_flight == 0 || !self.yields)
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The request is sent now, even if the window has no room.
    pub(super) fn send(&mut self, id: u64, has_waited: bool, now: Moment) -> Load {
        if self.waiting.remove(&id).is_some() {
            self.in_flight.push((id, now));
        }
        self.window.load(self.in_flight.len(), has_waited)
    }

    /// The store has throttled a request, which goes on.
    pub(super) fn throttled(&mut self, id: u64, load: Load, now: Moment) {
        self.window.halve(load);
        self.in_flight.iter_mut().filter(|(other, _)| *other == id).for_each(|(_, alive)| *alive = now);
    }

    /// A caller that has waited since `arrived` no longer needs its answer.
    pub(super) fn give_up(&mut self, arrived: Moment, now: Moment) {
        self.gave_up = (now, now.since(arrived));
    }

    pub(super) fn remove(&mut self, id: u64, now: Moment) {
        self.last_use = now;
        if self.waiting.remove(&id).is_none() && !self.hanging.remove(&id) {
            self.in_flight.retain(|(other, _)| *other != id);
        }
    }

    /// Learns from a request that has ended.
    pub(super) fn observe(&mut self, load: Load, sent: Moment, is_answered: bool, now: Moment) {
        let took = now.since(sent);
        if is_answered {
            self.latest_time = took;
            self.probes = 0;
            let is_calm = load.is_idle() && self.callers_limit(now).is_none();
            if is_calm || self.base_time.is_none_or(|base| took < base) {
                self.base_time = Some(took);
            }
        }
        let target = self.target(now);
        if took > target && sent < self.overtaken_before {
            // The store has served a later request in time, so this one has waited for something else.
            return;
        }
        if took <= target && is_answered {
            self.overtaken_before = self.overtaken_before.max(sent);
        }
        self.window.adjust(load, took, target, is_answered);
    }

    /// How long an answer should take: well within the time of callers, and safe for renewals.
    fn target(&self, now: Moment) -> Duration {
        let wanted = self.callers_limit(now).map_or(self.safe_time, |limit| self.safe_time.min(limit / 3));
        // A smaller window would not bring a distant store any closer. But a client that starts during an overload
        // takes the queue of the other clients for distance, so this allowance has a limit.
        wanted.max(self.base_time.unwrap_or_default().min(self.safe_time) * 2)
    }

    /// How long callers wait for an answer. `None` if none has given up for that long.
    fn callers_limit(&self, now: Moment) -> Option<Duration> {
        let (at, limit) = self.gave_up;
        (now.since(at) < limit).then_some(limit)
    }

    /// A request of this age may hang, for example on a locked row, or because the program no longer polls it.
    pub(super) fn hangs_after(&self) -> Duration {
        // Each unanswered probe doubles the time, because the probes of a fleet could keep a store overloaded.
        (self.latest_time * 2).max(self.safe_time / 4 * (1 << self.probes.min(3)))
    }

    /// Gives the free slots to the requests that wait. The caller wakes them after it has unlocked the queue.
    pub(super) fn fill(&mut self, now: Moment) -> Vec<Admit> {
        let mut admitted = Vec::new();
        if self.waiting.is_empty() {
            return admitted;
        }
        // The requests that came with those that hang are likely to hang too.
        let is_newest_first = self.free_hanging_slots(now) || self.oldest_may_give_up(now);
        while self.has_room() {
            let next = if is_newest_first { self.waiting.pop_last() } else { self.waiting.pop_first() };
            let Some((id, (_, admit))) = next else { break };
            self.in_flight.push((id, now));
            admitted.push(admit);
        }
        admitted
    }

    /// An old request loses its slot if a later one was answered in time. Without such an answer, the store may only be
    /// slow, so one request at a time loses its slot to a probe. Returns whether a slot became free.
    fn free_hanging_slots(&mut self, now: Moment) -> bool {
        let before = self.in_flight.len();
        let old = now - self.hangs_after();
        let overtaken = self.in_flight.extract_if(.., |(_, alive)| *alive <= old && *alive < self.overtaken_before);
        self.hanging.extend(overtaken.map(|(id, _)| id));
        if !self.window.has_room(self.in_flight.len()) && self.last_probe <= old {
            let suspects = self.in_flight.iter().filter(|(_, alive)| *alive <= old).count();
            // The window may have shrunk below the number of requests in flight.
            if let Some(needed) = (1..=suspects).find(|freed| self.window.has_room(self.in_flight.len() - freed)) {
                self.in_flight.sort_by_key(|(_, alive)| *alive);
                self.hanging.extend(self.in_flight.drain(..needed).map(|(id, _)| id));
                self.last_probe = now;
                self.probes = self.probes.saturating_add(1);
            }
        }
        self.in_flight.len() < before
    }

    /// While callers give up, the oldest is about to give up too, unless it has already proved to be more patient. Its
    /// request would be wasted, so the newest goes first (adaptive LIFO).
    fn oldest_may_give_up(&self, now: Moment) -> bool {
        let oldest = self.waiting.values().next().map_or(now, |(arrived, _)| *arrived);
        self.callers_limit(now).is_some_and(|limit| now.since(oldest) < limit + limit / 4)
    }
}
