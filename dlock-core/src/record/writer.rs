//! [`Writer`]: lets a client's changes of one record go out one round at a time (rule E14).
//!
//! A change that finds no round in flight goes at once. The others wait, and the first of them that resumes takes all into its round.
//! Waiting only avoids conflicts. It is always safe to overtake a round, because each write is a compare-and-swap.

use super::retry::MAX_PAUSE;
use super::round::{Known, Outcome, WriteOptions};
use super::{ExpiryView, Record};
use crate::flow::batcher::yield_once;
use crate::types::FastMap;
use crate::{BoxFuture, Clock, LockKey, Moment, Result, locked};
use futures_util::future::Shared;
use lru::LruCache;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// The client skips gaps that are shorter than this, because timers are not precise enough for them.
const SHORTEST_GAP: Duration = Duration::from_millis(2);

/// After this many writes in a row, the client leaves a gap. Another client's write would otherwise always come too late (rule E12).
const WRITES_IN_A_ROW: u32 = 8;

/// The same number after a conflict, which shows that other clients want to write.
const WRITES_AFTER_A_CONFLICT: u32 = 2;

/// The maximum number of keys in [`Keys::resting`].
const MAX_RESTING: usize = 256;

/// Applies one caller's change, and keeps the answer for that caller.
pub(super) type Apply = dyn Fn(&mut Record, &ExpiryView) + Send + Sync;

/// Each member polls the round, so none relies on another task (rule T4).
pub(super) struct JointRound<V> {
    pub(super) outcome: Shared<BoxFuture<Result<Outcome<V>>>>,
    /// The latest time limit of the members.
    pub(super) answer_by: Moment,
}

/// A change that waits for a round.
pub(super) struct Member<V> {
    pub(super) terms: WriteOptions,
    /// Ends when the caller stops waiting.
    pub(super) apply: Weak<Apply>,
    pub(super) round: oneshot::Sender<JointRound<V>>,
}

/// The writers of a client. A writer exists as long as an update needs it.
pub(super) struct Writers<V> {
    clock: Clock,
    keys: Mutex<Keys<V>>,
}

struct Keys<V> {
    in_use: FastMap<LockKey, Weak<Writer<V>>>,
    /// The states of the writers that have ended, although their next change may follow without a break: see `is_joint` and `gives_up`.
    resting: LruCache<LockKey, WriterState<V>>,
}

pub(super) struct Writer<V> {
    pub(super) key: LockKey,
    writers: Arc<Writers<V>>,
    state: Mutex<WriterState<V>>,
    round_ended: Notify,
}

struct WriterState<V> {
    /// The number of the newest round. The first round has the number 1.
    newest: u64,
    phase: Phase,
    /// How long the last round took to get its answer, or until it was overtaken.
    usual: Duration,
    writes_until_gap: u32,
    /// Whether the newest round has several members, whose next changes will come together.
    is_joint: bool,
    /// Whether the client has removed or withdrawn an entry since its last release. A loop of short waits has no hold that could be
    /// stretched, so it needs the gaps (rule E12).
    gives_up: bool,
    /// The record after a refused write.
    known: Option<Known<V>>,
    waiting: Vec<Member<V>>,
}

#[derive(Clone, Copy)]
enum Phase {
    InFlightSince(Moment),
    FreeFrom(Moment),
}

/// When a caller wants its round.
#[derive(Clone, Copy)]
pub(super) struct Patience {
    /// The present, or the end of a pause.
    pub(super) from: Moment,
    pub(super) answer_by: Moment,
    /// The duration of the client's fastest recent request.
    pub(super) round_trip: Duration,
    /// Only for a renewal: until when the round in flight may just be waiting for a slow batch.
    pub(super) renews_after: Option<Moment>,
}

/// The right to send a round. Dropping this value lets the next round begin.
pub(super) struct Turn<V> {
    pub(super) writer: Arc<Writer<V>>,
    pub(super) number: u64,
    begun: Moment,
    /// What the previous round has left, and then what this one leaves.
    pub(super) known: Option<Known<V>>,
    pub(super) end: End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Unanswered,
    Read,
    Refused,
    /// The write alone took this long.
    Written {
        took: Duration,
        leaves_gap: bool,
    },
}

impl<V> Writers<V> {
    pub(super) fn new(clock: Clock) -> Arc<Self> {
        let keys = Mutex::new(Keys { in_use: FastMap::default(), resting: LruCache::unbounded() });
        Arc::new(Self { clock, keys })
    }

    /// Whether a loop of short waits is leaving a gap right now.
    pub(super) fn is_between_waits(&self, key: &LockKey) -> bool {
        let keys = locked(&self.keys);
        let Some(WriterState { gives_up: true, phase: Phase::FreeFrom(free), .. }) = keys.resting.peek(key) else {
            return false;
        };
        self.clock.now() < *free
    }

    /// Also returns the number of the writer's next round.
    pub(super) fn of(self: &Arc<Self>, key: &LockKey) -> (Arc<Writer<V>>, u64) {
        let mut keys = locked(&self.keys);
        let Keys { in_use, resting } = &mut *keys;
        let entry = in_use.entry(key.clone()).or_default();
        if let Some(writer) = entry.upgrade() {
            drop(keys);
            let next = locked(&writer.state).newest + 1;
            return (writer, next);
        }
        let state = resting.pop(key).unwrap_or_else(WriterState::new);
        let next = state.newest + 1;
        let state = Mutex::new(state);
        let writer = Arc::new(Writer { key: key.clone(), writers: self.clone(), state, round_ended: Notify::new() });
        *entry = Arc::downgrade(&writer);
        (writer, next)
    }
}

impl<V> WriterState<V> {
    fn new() -> Self {
        Self {
            newest: 0,
            phase: Phase::FreeFrom(Moment::MIN),
            usual: Duration::ZERO,
            writes_until_gap: WRITES_IN_A_ROW,
            is_joint: false,
            gives_up: false,
            known: None,
            waiting: Vec::new(),
        }
    }

    /// When a caller may begin a round. It overtakes a round that hangs, and waits for a quarter of its time at most (rules K3 and K5).
    ///
    /// A renewal also lets a round take its usual time. On a slow store, a second write would defeat the first, or need a new connection.
    fn free_at(&self, patience: Patience) -> Moment {
        let Patience { from, answer_by, round_trip, renews_after } = patience;
        let longest = answer_by.since(from) / 4;
        match self.phase {
            Phase::InFlightSince(begun) => {
                // A round may need a read and a write.
                let hangs_at = begun + (self.usual.max(round_trip) * 3).max(MAX_PAUSE).min(longest);
                let free = hangs_at.clamp(from, from + longest);
                match renews_after {
                    Some(after) => free.max(answer_by.min(after.max(begun + self.usual / 4 * 5))),
                    None => free,
                }
            }
            Phase::FreeFrom(free) => free.clamp(from, from + longest),
        }
    }
}

impl<V: Send + Sync> Writer<V> {
    fn begin(self: &Arc<Self>, state: &mut WriterState<V>, now: Moment) -> Turn<V> {
        match std::mem::replace(&mut state.phase, Phase::InFlightSince(now)) {
            // The store may only be slow, so the next caller waits longer.
            Phase::InFlightSince(begun) => state.usual = now.since(begun).min(state.usual.max(MAX_PAUSE) * 3),
            Phase::FreeFrom(free) if now.since(free) > state.usual * 2 => {
                state.writes_until_gap = WRITES_IN_A_ROW;
            }
            Phase::FreeFrom(_) => {}
        }
        state.newest += 1;
        state.is_joint = false;
        Turn { writer: self.clone(), number: state.newest, begun: now, known: state.known.take(), end: End::Unanswered }
    }

    /// Returns a turn if the caller need not wait, and no other change waits or is about to come.
    pub(super) fn try_turn(self: &Arc<Self>, patience: Patience, now: Moment) -> Option<Turn<V>> {
        let mut state = locked(&self.state);
        if state.waiting.is_empty() && !state.is_joint && now >= state.free_at(patience) {
            Some(self.begin(&mut state, now))
        } else {
            None
        }
    }

    /// Waits for a turn, for a request that shares no round.
    pub(super) async fn turn(self: &Arc<Self>, patience: Patience) -> Turn<V> {
        self.when_free(patience, |state, now| self.begin(state, now)).await
    }

    pub(super) fn set_gives_up(&self, gives_up: bool) {
        let mut state = locked(&self.state);
        state.gives_up = gives_up;
        // The gap must come between two waits. One write later, it would keep a cancelled waiter in the queue.
        if gives_up && !state.is_joint && state.writes_until_gap == 2 {
            state.writes_until_gap = 1;
        }
    }

    pub(super) fn add(&self, member: Member<V>) {
        locked(&self.state).waiting.push(member);
    }

    /// Removes a change that still waits. Otherwise, its round has been sent to it.
    pub(super) fn remove(&self, apply: &Weak<Apply>) {
        locked(&self.state).waiting.retain(|member| !member.apply.ptr_eq(apply));
    }

    /// Waits for a turn, and gives it to `start` with all changes that wait. Does nothing if another round has taken the change `own`.
    pub(super) async fn lead(
        self: &Arc<Self>,
        own: &Weak<Apply>,
        patience: Patience,
        start: impl FnOnce(Turn<V>, Vec<Member<V>>) + Send,
    ) {
        let lead = |state: &mut WriterState<V>, now| {
            if state.waiting.iter().any(|member| member.apply.ptr_eq(own)) {
                let turn = self.begin(state, now);
                state.waiting.retain(|member| !member.round.is_closed());
                state.is_joint = state.waiting.len() > 1;
                start(turn, std::mem::take(&mut state.waiting));
            }
        };
        self.when_free(patience, |_, _| {}).await;
        // One reply wakes the members of a round, and they wake further tasks. All these can join without any delay.
        yield_once().await;
        yield_once().await;
        self.when_free(patience, lead).await;
    }

    async fn when_free<T>(&self, patience: Patience, then: impl FnOnce(&mut WriterState<V>, Moment) -> T + Send) -> T {
        let clock = &self.writers.clock;
        loop {
            let round_ended = self.round_ended.notified();
            let free_at = {
                let mut state = locked(&self.state);
                let now = clock.now();
                let free_at = state.free_at(patience);
                if now >= free_at {
                    return then(&mut state, now);
                }
                free_at
            };
            clock.timeout_at(free_at, round_ended).await;
        }
    }
}

impl<V> Drop for Turn<V> {
    fn drop(&mut self) {
        let now = self.writer.writers.clock.now();
        let mut state = locked(&self.writer.state);
        state.known = self.known.take();
        if self.end != End::Unanswered {
            state.usual = now.since(self.begun);
        }
        if state.newest != self.number {
            return;
        }
        // Two round trips are enough for another client to read the record and write it.
        let mut gap = Duration::ZERO;
        match self.end {
            End::Unanswered | End::Read => {}
            End::Refused => state.writes_until_gap = WRITES_AFTER_A_CONFLICT,
            End::Written { took, .. } if state.writes_until_gap == 1 => {
                state.writes_until_gap = WRITES_IN_A_ROW;
                gap = took * 2;
            }
            End::Written { took, leaves_gap } => {
                state.writes_until_gap -= 1;
                if leaves_gap {
                    gap = MAX_PAUSE.min(took * 2);
                } else if state.is_joint && !state.gives_up {
                    // The members' next changes may come from other threads. If they miss the next round, each takes two round trips.
                    gap = took / 16;
                }
            }
        }
        state.phase = Phase::FreeFrom(if gap < SHORTEST_GAP { now } else { now + gap });
        drop(state);
        self.writer.round_ended.notify_waiters();
    }
}

impl<V> Drop for Writer<V> {
    fn drop(&mut self) {
        let mut keys = locked(&self.writers.keys);
        // Another update may already have created a new writer.
        if keys.in_use.get(&self.key).is_none_or(|writer| writer.strong_count() > 0) {
            return;
        }
        keys.in_use.remove(&self.key);
        if let Ok(state) = self.state.get_mut()
            && (state.is_joint || state.gives_up)
        {
            keys.resting.put(self.key.clone(), WriterState { known: None, waiting: Vec::new(), ..*state });
            if keys.resting.len() > MAX_RESTING {
                keys.resting.pop_lru();
            }
        }
    }
}

impl<V> fmt::Debug for Writers<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writers").finish_non_exhaustive()
    }
}
