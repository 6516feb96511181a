//! The `tracing` spans: [`WaitSpan`] for a wait, and [`job`] and [`term`] for the user's work.
//!
//! A span belongs to the future that the caller polls. It must never move into a task of the client, because an open
//! span keeps its parent open, and with it the caller's request.

use super::options::LockOptions;
use crate::client::metrics::{ClientMetrics, Outcome};
use crate::types::fork::Process;
use crate::{ErrorKind, Held, LockGuard, LockKey, LostCause, Mode, Result};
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
            let store = $held.store().backend.name();
            info_span!(target: TARGET, $name, key, store, token = $held.token().0, otel.status_code = Empty)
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

/// Ends the span of a run or a term. Its status is an error if the work has failed or has lost its lock.
pub(crate) fn end_work(span: Span, held: &Held, has_failed: bool) {
    // `close` releases the lock, which is no failure.
    if has_failed || held.peek_lost_cause().is_some_and(|cause| cause != LostCause::Released) {
        set_error(&span);
    }
}

/// `tracing-opentelemetry` turns this field into the span's status.
fn set_error(span: &Span) {
    span.record("otel.status_code", "ERROR");
}

/// The span of one call of `acquire` or `try_acquire`. It lasts from the first poll until the result, even if the
/// caller keeps the future. It also counts the call's outcome, with or without a subscriber.
pub(super) struct WaitSpan {
    /// `None` without a subscriber, and after the result.
    traced: Option<Box<TracedCall>>,
    metrics: ClientMetrics,
    /// The caller's process, while the call has started but has no result.
    pending_in: Option<Process>,
}

struct TracedCall {
    /// `None` if the key is invalid.
    key: Option<LockKey>,
    store: &'static str,
    mode: Option<Mode>,
    /// `None` before the first poll, which decides the parent.
    span: Option<Span>,
    outcome: Outcome,
}

impl WaitSpan {
    pub(super) fn new(options: &LockOptions) -> Self {
        let traced = is_traced().then(|| {
            let key = options.client.key(&options.key).ok();
            let store = options.client.store.backend.name();
            Box::new(TracedCall { key, store, mode: options.mode, span: None, outcome: Outcome::Cancelled })
        });
        Self { traced, metrics: options.metrics(), pending_in: None }
    }

    /// Calls `poll` in the span. `guard_in` finds the guard in its output.
    pub(super) fn poll<T>(
        &mut self,
        poll: impl FnOnce() -> Poll<Result<T>>,
        guard_in: impl FnOnce(&T) -> Option<&LockGuard>,
    ) -> Poll<Result<T>> {
        let polled = match &mut self.traced {
            Some(call) => call.span().in_scope(poll),
            None => poll(),
        };
        let Poll::Ready(result) = &polled else {
            self.pending_in.get_or_insert_with(Process::current);
            return Poll::Pending;
        };
        let result = result.as_ref().map(guard_in).map_err(|error| error.kind());
        let outcome = match result {
            Ok(Some(_)) => Outcome::Acquired,
            Ok(None) => Outcome::Busy,
            Err(kind) => Outcome::of_error(kind),
        };
        self.pending_in = None;
        self.metrics.acquire_ended(outcome);
        if let Some(mut call) = self.traced.take() {
            call.finish(outcome, result);
        }
        polled
    }
}

impl Drop for WaitSpan {
    fn drop(&mut self) {
        if self.pending_in.as_ref().is_some_and(|process| process.is_current()) {
            self.metrics.acquire_ended(Outcome::Cancelled);
        }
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
                otel.status_code = Empty,
            )
        })
    }

    fn finish(&mut self, outcome: Outcome, result: Result<Option<&LockGuard>, ErrorKind>) {
        self.outcome = outcome;
        match result {
            Ok(Some(guard)) => {
                self.span().record("token", guard.token().0);
            }
            Ok(None) | Err(ErrorKind::TimedOut) => {}
            Err(kind) => {
                // An error's text may name hosts and other holders.
                self.span().record("error.kind", debug(kind));
                // Unlike the counter, a span can tell `Closed` from other errors by that field.
                self.outcome = Outcome::Failed;
            }
        }
        if outcome == Outcome::Failed {
            set_error(self.span());
        }
    }
}

impl Drop for TracedCall {
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            span.record("outcome", self.outcome.as_str());
        }
    }
}
