//! [`JobGuard`]: records the beginning and the end of one run.

use super::book::{Book, Decision};
use super::report::Report;
use super::start::Begun;
use super::turn::Turn;
use crate::client::call::Call;
use crate::types::label;
use crate::types::ledger::{Run, millis};
use crate::{Error, ErrorKind, Held, LockGuard, LostCause, Moment, Request, Result, RunState};
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};

/// A run that has begun: see [`Job::begin`](crate::Job::begin). Dropping this value records the run as cancelled, in the background.
#[must_use = "call `succeed` or `fail`; dropping the guard cancels the run"]
#[non_exhaustive]
pub struct JobGuard {
    held: Held,
    /// `None` once the run has ended.
    open: Option<Box<OpenRun>>,
}

struct OpenRun {
    book: Book,
    run: Run,
    report: Report,
    /// `None` until the work starts.
    began: Option<Moment>,
    /// Why the work has failed, for the log alone.
    error: Option<String>,
    /// `None` if the caller releases the lock.
    lock: Option<LockGuard>,
}

impl JobGuard {
    /// Looks whether the work is done, and otherwise records that it begins. The caller must not drop this future.
    pub(super) async fn begin(turn: Turn, held: Held, lock: Option<LockGuard>, until: Moment) -> Result<Begun> {
        let Turn { book, report, .. } = &turn;
        let run = Run {
            number: 0,
            attempt: turn.id,
            state: RunState::Running,
            started: turn.now(),
            token: held.token(),
            occasion: turn.occasion.clone(),
            duration: None,
            holder: Some(held.holder()),
            label: Some(label::cut(&label::unescape(&turn.label), Request::MAX_LABEL_BYTES)),
            detail: None,
            count: None,
        };
        let may_be_written = AtomicBool::new(false);
        let decided = book.change(until, |ledger| {
            if let Some(skip) = turn.skip(ledger, true) {
                return Ok(Decision::Leave(Err(skip)));
            }
            // The note was read under the lock, so the write fails once a later holder has written (rule N2).
            held.check()?;
            may_be_written.store(true, Ordering::Relaxed);
            let count = turn.attempts.map(|_| turn.used(ledger).saturating_add(1));
            ledger.begin(&Run { count, ..run.clone() });
            Ok(Decision::Write(Ok((count, ledger.clone()))))
        });
        let decided = decided.await.map_err(|error| book.store.in_context(error, "begin", &book.name));
        let mut open =
            Box::new(OpenRun { book: book.clone(), run, report: report.clone(), began: None, error: None, lock });
        let decided = match decided {
            Ok(Err(skip)) if !may_be_written.load(Ordering::Relaxed) => {
                open.release().await;
                return Ok(Err(skip));
            }
            // Dropping the lock releases it.
            Err(error) if !may_be_written.load(Ordering::Relaxed) && held.is_valid() => return Err(error),
            decided => decided,
        };
        open.run.count = decided.as_ref().ok().and_then(|begun| begun.as_ref().ok()?.0);
        let guard = Self { held, open: Some(open) };
        // The reply may have come late, after another holder has done the work.
        if let Err(loss) = guard.check() {
            let _only_history = guard.cancel().await;
            return Err(loss);
        }
        Ok(decided?.map(|(count, ledger)| {
            let now = book.store.clock.wall();
            let history = ledger.history(book.name.clone(), true, now);
            if let Some(crashed) = ledger.runs().get(1).filter(|run| run.state == RunState::Running) {
                report.took_over(crashed);
            }
            if turn.paused_after.is_some() && count == Some(1) && history.overdue_at.is_some_and(|at| at <= now) {
                report.overdue();
            }
            guard.start_max_hold(history.usual_max_hold().filter(|_| turn.has_max_hold_from_history));
            guard.set_scheduled_at(turn.bounds().map(|[start, _]| start));
            guard
        }))
    }

    /// Call this when the work or the user gets the guard. From then on, the run uses an attempt however it ends (rule N5).
    pub(crate) fn start(&mut self) {
        if let Some(open) = &mut self.open {
            open.began = Some(self.held.clock().now());
            open.report.started(open.run.token);
        }
    }

    pub(super) fn take_back_start(&mut self) {
        if let Some(open) = &mut self.open {
            open.began = None;
        }
    }

    /// Adds a text to the warning about the run's failure. It is not stored.
    pub(super) fn log_error(&mut self, error: String) -> &mut Self {
        if let Some(open) = &mut self.open {
            open.error = Some(error);
        }
        self
    }

    /// Returns a handle with which other tasks can check the lock.
    pub fn held(&self) -> Held {
        self.held.clone()
    }

    /// Records that the work is done, and releases the lock. If the store is away, the call keeps trying until the lease ends.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the background.
    ///
    /// # Errors
    /// After each error, the job may run again, and the client logs a warning.
    /// - [`LeaseLost`](ErrorKind::LeaseLost): the lock was lost before this call, or a newer run has begun.
    /// - The errors of [`Locks::inspect`](crate::Locks::inspect).
    pub fn succeed(mut self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.end(RunState::Succeeded, "")
    }

    /// Records that the work has failed, and releases the lock. The history shows the first 128 bytes of `detail` to everyone who
    /// can read the store.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the background.
    ///
    /// # Errors
    /// The errors of [`Locks::inspect`](crate::Locks::inspect). The run then shows as never ended.
    pub fn fail<D: AsRef<str>>(mut self, detail: D) -> impl Future<Output = Result<()>> + Send + use<D> {
        self.end(RunState::Failed, detail.as_ref())
    }

    /// Like dropping the guard, but waits until the run is recorded as cancelled.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the background.
    ///
    /// # Errors
    /// The same errors as [`fail`](Self::fail).
    pub fn cancel(mut self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.end(RunState::Cancelled, "")
    }

    /// Every run ends here.
    pub(crate) fn end(&mut self, claimed: RunState, detail: &str) -> Call<()> {
        let store = self.held.store();
        let Some(mut open) = self.open.take().filter(|_| store.runtime().is_in_this_process()) else {
            return store.calls.call(async { Ok(()) });
        };
        let lost = self.held.lost_cause();
        let (state, detail) = match lost {
            _ if open.began.is_none() && claimed == RunState::Cancelled => (claimed, String::new()),
            Some(LostCause::Released) if claimed != RunState::Failed => (RunState::Cancelled, String::new()),
            // `usual_max_hold` learns from the name of that cause.
            Some(cause) if detail.is_empty() || (cause == LostCause::MaxHold && !detail.contains(cause.as_str())) => {
                (RunState::Failed, Error::lost(cause).to_string())
            }
            _ => (claimed, label::cut(detail, Request::MAX_LABEL_BYTES)),
        };
        open.run.state = state;
        open.run.detail = Some(detail).filter(|detail| !detail.is_empty());
        open.run.duration = open.began.map(|began| millis(store.clock.now().since(began)));
        open.run.count.take_if(|_| state == RunState::Succeeded);
        open.report.ended(&open.run, open.error.as_deref());
        let is_success = claimed == RunState::Succeeded;
        let until = open.book.in_op_timeout().max(if is_success { self.held.valid_until() } else { Moment::MIN });
        let mut unrecorded =
            Unrecorded { held: self.held(), why: is_success.then(crate::client::runtime::runtime_is_gone) };
        let in_flight = is_success.then(|| store.before_close.token());
        let end = async move {
            let recorded = open.record(until).await;
            let recorded = lost.filter(|_| is_success).map_or(recorded, |cause| Err(Error::lost(cause)));
            unrecorded.settle(&recorded);
            drop(in_flight);
            open.release().await;
            recorded.map_err(|error| open.book.store.in_context(error, "record the run of", &open.book.name))
        };
        store.calls.call(end).begin().spawn()
    }
}

impl OpenRun {
    async fn record(&self, until: Moment) -> Result<()> {
        let change = self.book.change(until, |ledger| {
            // Also if the end is there already: only a confirmed write is in all replicas, and in both stores of a move.
            if ledger.end(&self.run) {
                Ok(Decision::Write(()))
            } else if self.run.state == RunState::Succeeded {
                Err(Error::new(ErrorKind::LeaseLost, "a newer run has begun, or the store no longer has this run"))
            } else if !self.run.has_started() {
                // The beginning may still be in flight, and would use an attempt. It fails once the text has changed.
                Ok(Decision::Write(()))
            } else {
                Ok(Decision::Leave(()))
            }
        });
        change.await
    }

    /// The note says how the run went, so a failed release changes nothing for the caller.
    async fn release(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        let seemed_valid = lock.is_valid();
        if lock.release().await.is_err_and(|error| error.lost_cause() == Some(LostCause::Revoked)) && seemed_valid {
            tracing::warn!(key = %self.book.name, "the lock was broken during the job, so another holder may have worked beside it");
        }
    }
}

/// Warns when it is dropped, so also if the runtime shuts down before the record is written.
struct Unrecorded {
    held: Held,
    why: Option<Error>,
}

impl Unrecorded {
    fn settle(&mut self, recorded: &Result<()>) {
        self.why = recorded.clone().err();
    }
}

impl Drop for Unrecorded {
    fn drop(&mut self) {
        if let Some(error) = &self.why {
            let key = self.held.key();
            let token = self.held.token();
            tracing::warn!(%key, %token, error = %error.chain(), "the outcome of the job was not recorded, so it may run again");
        }
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        if self.open.is_some() {
            drop(self.end(RunState::Cancelled, ""));
        }
    }
}

impl Deref for JobGuard {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl fmt::Debug for JobGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JobGuard").field(&self.held).finish()
    }
}
