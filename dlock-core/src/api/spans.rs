//! The `tracing` spans: [`WaitSpan`] for a wait, and [`job`] and [`term`] for the user's work.
//!
//! A span belongs to the future that the caller polls. It must never move into a task of the client, because an open
//! span keeps its parent open, and with it the caller's request.

use super::options::LockOptions;
use crate::{ErrorKind, Held, LockGuard, LockKey, Mode, Result};
use std::task::Poll;
use tracing::field::{Empty, debug};
use tracing::level_filters::LevelFilter;
use tracing::{Span, info_span};

const TARGET: &str = "dlock_core::spans";

/// Without a subscriber, `tracing` would write each span to `log`, as lines of the level `info`.
fn is_traced() -> bool {
    LevelFilter::current() >= LevelFilter::INFO
}

macro_rules! work_span {
    ($name:literal, $held:expr) => {
        if is_traced() {
            let key = $held.key().as_str();
            info_span!(target: TARGET, $name, key, store = $held.store().backend.name(), token = $held.token().0)
        } else {
            Span::none()
        }
    };
}

/// The span of the work of a job's run.
pub(crate) fn job(held: &Held) -> Span {
    work_span!("dlock.job", held)
}

/// The span of the work of a leader's term.
pub(crate) fn term(held: &Held) -> Span {
    work_span!("dlock.term", held)
}

/// The span of one call of `acquire` or `try_acquire`. It lasts from the first poll until the result, even if the
/// caller keeps the future. Empty without a subscriber, and after the result.
pub(super) struct WaitSpan(Option<Box<TracedCall>>);

struct TracedCall {
    /// `None` if the key is invalid.
    key: Option<LockKey>,
    store: &'static str,
    mode: Option<Mode>,
    /// `None` before the first poll, which decides the parent.
    span: Option<Span>,
    outcome: &'static str,
}

impl WaitSpan {
    pub(super) fn new(options: &LockOptions) -> Self {
        if !is_traced() {
            return Self(None);
        }
        let key = options.client.key(&options.key).ok();
        let store = options.client.store.backend.name();
        Self(Some(Box::new(TracedCall { key, store, mode: options.mode, span: None, outcome: "cancelled" })))
    }

    /// Calls `poll` in the span. `guard_in` finds the guard in its output.
    pub(super) fn poll<T>(
        &mut self,
        poll: impl FnOnce() -> Poll<Result<T>>,
        guard_in: impl FnOnce(&T) -> Option<&LockGuard>,
    ) -> Poll<Result<T>> {
        let Some(wait) = &mut self.0 else { return poll() };
        let polled = wait.span().in_scope(poll);
        if let Poll::Ready(result) = &polled {
            wait.finish(result.as_ref().map(guard_in).map_err(|error| error.kind()));
            self.0 = None;
        }
        polled
    }
}

impl TracedCall {
    fn span(&mut self) -> &Span {
        self.span.get_or_insert_with(|| {
            info_span!(
                target: TARGET,
                "dlock.acquire",
                key = self.key.as_ref().map(LockKey::as_str),
                store = self.store,
                mode = self.mode.map(tracing::field::display),
                token = Empty,
                error.kind = Empty,
                outcome = Empty,
            )
        })
    }

    fn finish(&mut self, result: Result<Option<&LockGuard>, ErrorKind>) {
        self.outcome = match result {
            Ok(Some(guard)) => {
                self.span().record("token", guard.token().0);
                "acquired"
            }
            Ok(None) => "busy",
            Err(ErrorKind::TimedOut) => "timed_out",
            Err(kind) => {
                // An error's text may name hosts and other holders.
                self.span().record("error.kind", debug(kind));
                "failed"
            }
        };
    }
}

impl Drop for TracedCall {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            span.record("outcome", self.outcome);
        }
    }
}
