//! [`Heartbeat`]: knows whether a connection works, so that a call need not check it first.

use crate::protocol::server_info::Hello;
use dlock_core::{Clock, Moment};
use redis::aio::MultiplexedConnection;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A gateway may have dropped a connection that was silent for this long. The client then checks the connection before
/// it sends a call. Repeating the call on a new connection would not be safe, because the first request could still
/// arrive after the release (rule R3).
pub(crate) const IDLE: Duration = Duration::from_secs(1);
/// The silence after which the client checks in the background. The reply has the rest of [`IDLE`] to arrive.
pub(super) const PAUSE: Duration = Duration::from_millis(800);
/// The checks in the background end this long after the last call, so that an idle client sends nothing.
const KEPT_WARM: Duration = Duration::from_secs(60);

/// All times are in nanoseconds.
#[derive(Default)]
pub(crate) struct Heartbeat {
    /// When the server last replied or sent a message.
    heard_at: AtomicU64,
    warm_until: AtomicU64,
    /// The end of the `WAIT` that holds up all replies, or zero.
    blocked_until: AtomicU64,
}

impl Heartbeat {
    pub(crate) fn record_reply(&self, now: Moment) {
        self.heard_at.store(now.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn keep_warm(&self, now: Moment) {
        self.warm_until.store((now + KEPT_WARM).as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn silent_for(&self, now: Moment) -> Duration {
        now.since(Moment::from_nanos(self.heard_at.load(Ordering::Relaxed)))
    }

    pub(super) fn expect_silence_until(&self, end: Moment) {
        self.blocked_until.store(end.as_nanos(), Ordering::Relaxed);
    }

    /// When the silence becomes a reason to check the connection.
    pub(super) fn overdue_at(&self) -> Moment {
        let [heard_at, blocked_until] =
            [&self.heard_at, &self.blocked_until].map(|at| Moment::from_nanos(at.load(Ordering::Relaxed)));
        (heard_at + IDLE).max(blocked_until)
    }

    /// Like [`works`], but records the reply.
    pub(crate) async fn check(&self, clock: &Clock, connection: MultiplexedConnection, known: &Hello) -> bool {
        let works = works(connection, known).await;
        if works {
            self.record_reply(clock.now());
        }
        works
    }

    /// If a check fails or hangs, the connection stays silent, so the next call replaces it.
    pub(crate) async fn run(self: Arc<Self>, clock: Clock, connection: MultiplexedConnection, known: Hello) {
        loop {
            let now = clock.now();
            let is_warm = now.as_nanos() < self.warm_until.load(Ordering::Relaxed);
            let pause = if is_warm { PAUSE.saturating_sub(self.silent_for(now)) } else { PAUSE };
            if !pause.is_zero() {
                clock.sleep(pause).await;
            } else if !self.check(&clock, connection.clone(), &known).await {
                return;
            }
        }
    }
}

/// Resolves when the server replies or the connection breaks. Returns whether the connection works and the server has
/// kept its role.
pub(super) async fn works(connection: MultiplexedConnection, known: &Hello) -> bool {
    match Hello::ask(connection).await {
        Ok(server) => server == *known,
        // An error reply also shows that the connection works.
        Err(error) => !error.is_unrecoverable_error(),
    }
}
