//! [`Shutdown`]: decides how long the calls of a shutdown wait for the store (rule T9).
//!
//! A program may call `resign` or `stop` for many keys in turn, and then `close`. Each call has a time limit of its
//! own, but in an outage these limits would add up, and exceed the grace period of the process. So the calls share one
//! `op_timeout`, which begins with the oldest wait whose release or withdrawal is still pending.

use super::cleanups::{Cleanups, Leftovers};
use super::machine::FIRST_ANSWER;
use super::store::Store;
use crate::flow::limiter::Limiter;
use crate::{BoxFuture, Clock, Effect, Error, ErrorKind, Lifetime, LockKey, Moment, Result, locked};
use futures_util::FutureExt;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Timers can't measure a shorter wait.
const SHORTEST_EXTENSION: Duration = Duration::from_millis(1);

/// The time that the calls of one client share. This value does not keep the client alive.
pub(crate) struct Shutdown {
    cleanups: Cleanups,
    limiter: Arc<Limiter>,
    clock: Clock,
    op_timeout: Duration,
    /// Whether the client has counted a failure since the store's last answer.
    is_failing: AtomicBool,
    state: Mutex<ShutdownState>,
}

#[derive(Default)]
struct ShutdownState {
    /// When the first and the last wait have begun since the store has begun to fail. A request that never reaches the
    /// store needs no withdrawal, so the wait for its end leaves no pending cleanup.
    waits_in_outage: Option<Range<Moment>>,
    extension: Option<Extension>,
}

/// The time that a call gets after the shared `op_timeout`, because only some keys may be stuck. It suffices for one
/// response, and halves with each call that waits in vain, so that the sum stays small.
#[derive(Clone, Copy)]
struct Extension {
    length: Duration,
    ends: Moment,
    /// [`Cleanups::progress`] at its beginning.
    progress: u64,
}

impl Shutdown {
    pub(super) fn new(cleanups: Cleanups, limiter: Arc<Limiter>, clock: Clock, op_timeout: Duration) -> Arc<Self> {
        let (is_failing, state) = Default::default();
        Arc::new(Self { cleanups, limiter, clock, op_timeout, is_failing, state })
    }

    pub(super) fn store_has_failed(&self) {
        self.is_failing.store(true, Ordering::Relaxed);
    }

    pub(super) fn store_has_answered(&self) {
        if self.is_failing.load(Ordering::Relaxed) {
            let mut state = locked(&self.state);
            self.is_failing.store(false, Ordering::Relaxed);
            state.waits_in_outage = None;
        }
    }

    /// Gives the next wait the time for one response, even if earlier calls have used up the shared time.
    pub(super) fn allow_one_response(&self) {
        locked(&self.state).extension = None;
    }

    /// Waits for a `step` that has its own time limit, and that ends the cleanups of `key`, or else of all keys.
    /// Returns `None` if earlier calls have used up the shared time.
    pub(crate) async fn wait<F: Future>(&self, key: Option<&LockKey>, step: F) -> Option<F::Output> {
        let began = self.clock.now();
        self.begin_wait(key, began);
        let mut step = pin!(step);
        loop {
            let limit = self.limit(began);
            if limit <= self.clock.now() {
                return step.now_or_never();
            }
            if let Some(output) = self.clock.timeout_at(limit, &mut step).await {
                return Some(output);
            }
        }
    }

    fn begin_wait(&self, key: Option<&LockKey>, now: Moment) {
        self.cleanups.mark_awaited(key, now);
        let mut state = locked(&self.state);
        // A client may never see the answer that ends an outage, because its sessions send their own keep-alives. The
        // last wait took `op_timeout` at most, so after as long again, this call is not part of the same shutdown.
        state.waits_in_outage.take_if(|waits| now.since(waits.end) / 2 >= self.op_timeout);
        if self.is_failing.load(Ordering::Relaxed) {
            state.waits_in_outage.get_or_insert(now..now).end = now;
        }
    }

    /// The present limit of a wait that has begun at `began`.
    fn limit(&self, began: Moment) -> Moment {
        let awaited_since = self.cleanups.awaited_since();
        let progress = self.cleanups.progress();
        let mut state = locked(&self.state);
        let first_in_outage = state.waits_in_outage.as_ref().map(|waits| waits.start);
        let first_wait = awaited_since.into_iter().chain(first_in_outage).min().unwrap_or(began);
        if first_wait >= began {
            return Moment::MAX;
        }
        let now = self.clock.now();
        if now < first_wait + self.op_timeout {
            return first_wait + self.op_timeout;
        }
        // In an outage, cleanups also end, because they give up.
        let is_failing = self.is_failing.load(Ordering::Relaxed);
        state
            .extension
            .take_if(|last| now >= last.ends + self.op_timeout || (last.progress != progress && !is_failing));
        let length = match state.extension {
            None => self.one_response(),
            Some(last) if began < last.ends || last.length / 2 < SHORTEST_EXTENSION => return last.ends,
            Some(last) => last.length / 2,
        };
        state.extension.insert(Extension { length, ends: now + length, progress }).ends
    }

    /// The time that a release may take on a store that works: up to three round trips.
    fn one_response(&self) -> Duration {
        (self.limiter.latest_answer().min(self.op_timeout / 8) * 3).max(FIRST_ANSWER)
    }
}

impl Store {
    /// Like [`Shutdown::wait`], for releases. If the shared time is over, they continue in the background.
    pub(crate) async fn release_at_shutdown(
        &self,
        key: Option<&LockKey>,
        mut releases: BoxFuture<Result<()>>,
    ) -> Result<()> {
        if let Some(released) = self.shutdown.wait(key, &mut releases).await {
            return released;
        }
        self.calls.in_background(releases);
        Err(self.unconfirmed().with_backend(self.backend.name()).during("release", key))
    }

    /// The last steps of `close`: waits for the calls in flight, and then closes the backend unless `keeps_locks`.
    /// Reports the cleanups that are left: see [`Cleanups::unfinished`] for `began_after`.
    pub(super) async fn finish_shutdown(&self, keeps_locks: bool, began_after: u64) -> Result<()> {
        let progress = self.cleanups.progress();
        // The end of a session frees all its entries at once.
        let ends_sessions = !keeps_locks && self.backend.capabilities().lifetime == Lifetime::Session;
        self.calls.tracker.close();
        let have_ended = self.shutdown.wait(None, self.calls_ended(ends_sessions, began_after)).await == Some(true);
        let is_down = !have_ended && self.cleanups.progress() == progress;
        let unfinished = self.cleanups.unfinished(began_after);
        // The renewals of kept locks need the connections, and closing a session would free its locks.
        let closed = if keeps_locks { Ok(()) } else { self.disconnect(is_down).await };
        self.cleanups.mark_reported();
        // If all calls have ended, a pending release is one that another thread is beginning just now.
        if ends_sessions || have_ended { closed } else { self.report(&unfinished).and(closed) }
    }

    /// Waits `op_timeout` for the calls in flight, and as long again whenever the store has worked off some of the
    /// releases meanwhile. Returns whether the calls have ended.
    async fn calls_ended(&self, ends_sessions: bool, began_after: u64) -> bool {
        let releases = || self.cleanups.unfinished(began_after).releases;
        let mut left_before = releases();
        loop {
            let limit = self.clock.now() + self.settings.op_timeout;
            if self.clock.timeout_at(limit, self.calls.tracker.wait()).await.is_some() {
                return true;
            }
            let left = releases();
            if ends_sessions || left == 0 || left >= left_before {
                return false;
            }
            left_before = left;
        }
    }

    fn report(&self, unfinished: &Leftovers) -> Result<()> {
        let Leftovers { releases, others } = *unfinished;
        if others > 0 {
            tracing::warn!(
                requests = others,
                "the client is closed before the store has confirmed all withdrawals; if the process exits now, others \
                 may wait until its entries expire"
            );
        }
        if releases == 0 {
            return Ok(());
        }
        let locks = if releases == 1 { "1 lock".to_owned() } else { format!("{releases} locks") };
        let message = format!(
            "the store has not confirmed the release of {locks} in time; others may wait until the leases expire"
        );
        Err(self.locate(Error::new(ErrorKind::Unavailable, message).assumed().with_effect(Effect::Unknown)))
    }

    async fn disconnect(&self, is_down: bool) -> Result<()> {
        let op_timeout = self.settings.op_timeout;
        self.end_later_tries().await;
        // The end of a session frees all its entries, so it is worth a short wait even in an outage.
        let short_wait = self.shutdown.one_response().max(op_timeout / 5);
        let limit = if is_down { self.clock.now() + short_wait } else { Moment::MAX };
        let backend = self.backend.clone();
        let calls = self.calls.clone();
        let close = async move {
            let closed = backend.close().await;
            calls.retire_runtime();
            closed
        };
        let mut close = close.boxed();
        if let Some(closed) = self.clock.timeout_at(limit, &mut close).await {
            return closed;
        }
        self.runtime().spawn(close);
        match self.backend.capabilities().lifetime {
            Lifetime::Session => Err(self.unconfirmed()),
            Lifetime::Lease => Ok(()),
        }
    }

    fn unconfirmed(&self) -> Error {
        let message = "the store has not responded within op_timeout; if the process exits now, others may wait until \
                       its leases expire";
        self.locate(Error::new(ErrorKind::Unavailable, message).assumed().with_effect(Effect::Unknown))
    }
}
