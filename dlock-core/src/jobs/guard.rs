//! [`JobGuard`]: records the beginning and the end of one run.

use super::attempts::{Allowance, tally};
use super::book::{Book, Decision};
use super::report::Report;
use super::start::Begun;
use super::timetable;
use super::turn::Turn;
use crate::client::call::Call;
use crate::client::retry::Stake;
use crate::types::label;
use crate::types::ledger::{Ledger, Run, millis};
use crate::types::orders::Orders;
use crate::{Error, ErrorKind, Held, JobHistory, LockGuard, LostCause, Moment, Request, Result, RunState};
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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
    /// The limit that the history has set.
    max_hold: Option<Duration>,
}

impl JobGuard {
    /// Looks whether the work is done, and otherwise records that it begins. The caller must not drop this future.
    pub(super) async fn begin(turn: Turn, held: Held, lock: Option<LockGuard>, until: Moment) -> Result<Begun> {
        let Turn { report, allowance, .. } = &turn;
        let book = &turn.book.of_holder();
        let run = Run {
            number: 0,
            attempt: turn.id,
            state: RunState::Running,
            started: turn.now(),
            token: held.token(),
            occasion: turn.occasion.clone(),
            duration: None,
            holder: Some(held.holder()),
            label: Some(turn.label.clone()),
            detail: None,
            count: None,
            before: None,
            interrupted_after: None,
            times: turn.times.clone(),
        };
        let may_be_written = AtomicBool::new(false);
        let decide = |ledger: &mut Ledger, orders: Orders| {
            if let Some(skip) = turn.skip(ledger, &orders, true) {
                return Ok(Decision::Leave(Err(skip)));
            }
            // The note was read under the lock, so the write fails once a later holder has written (rule N2).
            held.check()?;
            may_be_written.store(true, Ordering::Relaxed);
            let tried = turn.tried(ledger, &orders);
            let is_first = tried.is_empty();
            let count = matches!(allowance, Allowance::Starts(_)).then(|| allowance.used(&tried).saturating_add(1));
            let run = Run { count, before: allowance.excuses_interruptions().then(|| tally(&tried)), ..run.clone() };
            ledger.begin(&run);
            ledger.excuse_crashes(|earlier| allowance.excuses_interruptions() && turn.is_for(earlier));
            Ok(Decision::Write(Ok((run, is_first, ledger.clone(), orders))))
        };
        let begin = || async {
            // A standby has read the orders before its wait, and must not take over a run that was paused and broken since.
            let orders = if turn.is_forced { Orders::default() } else { book.try_read_orders().await? };
            book.try_change(|ledger| decide(ledger, orders)).await
        };
        let decided = book.store.retry(Stake::Nothing, until).run(begin).await;
        let decided = decided.map_err(|error| book.store.in_context(error, "begin", &book.name));
        let run = if let Ok(Ok((begun, ..))) = &decided { begun.clone() } else { run.clone() };
        let mut open = Box::new(OpenRun {
            book: book.clone(),
            run,
            report: report.clone(),
            began: None,
            error: None,
            lock,
            max_hold: None,
        });
        let decided = match decided {
            Ok(Err(skip)) if !may_be_written.load(Ordering::Relaxed) => {
                open.release().await;
                return Ok(Err(skip));
            }
            // Dropping the lock releases it.
            Err(error) if !may_be_written.load(Ordering::Relaxed) && held.is_valid() => return Err(error),
            decided => decided,
        };
        let mut guard = Self { held, open: Some(open) };
        // The reply may have come late, after another holder has done the work.
        if let Err(loss) = guard.check() {
            let _only_history = guard.cancel().await;
            return Err(loss);
        }
        Ok(decided?.map(|(_, is_first, ledger, orders)| {
            let now = book.store.clock.wall();
            let history = ledger.history(book.name.clone(), true, now);
            if history.runs.get(1).is_some_and(|run| run.state == RunState::NeverEnded) {
                report.took_over(&ledger.runs()[1]);
            }
            let is_overdue = |history: &JobHistory| history.overdue_at.is_some_and(|at| at <= now);
            // A pause or a longer period may excuse that.
            let with_orders = || timetable::history(book.name.clone(), &ledger, &orders, true, now);
            if turn.spawned.is_some() && is_first && is_overdue(&history) && is_overdue(&with_orders()) {
                report.overdue();
            }
            let max_hold =
                history.usual_max_hold().zip(turn.max_hold_from_history).map(|(usual, least)| usual.max(least));
            guard.open.iter_mut().for_each(|open| open.max_hold = max_hold);
            guard.start_max_hold(max_hold);
            guard.set_scheduled_at(turn.bounds().map(|[start, _]| start));
            guard
        }))
    }

    pub(super) fn take_lock(&mut self) -> Option<(LockGuard, Option<Duration>)> {
        self.open.as_mut().and_then(|open| Some((open.lock.take()?, open.max_hold)))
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

    /// Records that the work is done, and releases the lock. If the store is away, the call keeps trying until the lease ends. After
    /// that, or after a few seconds of refusals, it fails, and the client goes on trying until it is closed.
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
        let took = open.began.map(|began| millis(store.clock.now().since(began)));
        let has_lost_its_lock = lost.is_some_and(|cause| cause != LostCause::MaxHold);
        if open.run.before.is_some() && (state == RunState::Cancelled || has_lost_its_lock) {
            open.run.interrupted_after = took;
        } else {
            open.run.duration = took;
        }
        if state == RunState::Succeeded {
            open.run.count = None;
            open.run.before = None;
        }
        open.report.ended(&open.run, open.error.as_deref());
        let is_success = claimed == RunState::Succeeded;
        let lease_end = self.held.valid_until();
        let until = open.book.in_op_timeout().max(if is_success { lease_end } else { Moment::MIN });
        let mut unrecorded = Unrecorded {
            held: self.held(),
            why: is_success.then(crate::client::runtime::runtime_is_gone),
            success: None,
        };
        let in_flight = is_success.then(|| store.before_close.token());
        let end = async move {
            let Book { store, name, .. } = open.book.clone();
            let recorded = store.retry(Stake::Hold, until).run(|| open.record()).await;
            let later = recorded.clone().err().filter(|error| error.may_pass_for_a_holder() && open.run.has_started());
            let recorded = lost.filter(|_| is_success).map_or(recorded, |cause| Err(Error::lost(cause)));
            unrecorded.settle(&recorded);
            drop(in_flight);
            match later.filter(|_| state == RunState::Succeeded || store.clock.now() < lease_end) {
                Some(error) => {
                    if state == RunState::Succeeded {
                        unrecorded.go_on_with(&open.run);
                    }
                    store.try_later(open.record_later(error, lease_end, unrecorded));
                }
                None => {
                    drop(unrecorded);
                    open.release().await;
                }
            }
            recorded.map_err(|error| store.in_context(error, "record the run of", &name))
        };
        store.calls.call(end).begin().spawn()
    }
}

impl OpenRun {
    /// Keeps trying, and keeps the lock, until the lease ends. A success is recorded even later, until a newer run begins (rule N2).
    async fn record_later(mut self: Box<Self>, error: Error, lease_end: Moment, mut unrecorded: Unrecorded) {
        let store = self.book.store.clone();
        let mut recorded = store.retry(Stake::Background, lease_end).resume(error, || self.record()).await;
        self.release().await;
        if self.run.state == RunState::Succeeded {
            if let Err(error) = recorded {
                recorded = store.retry(Stake::Background, Moment::MAX).resume(error, || self.record()).await;
            }
            if recorded.is_ok() {
                tracing::info!(key = %self.book.name, token = %self.run.token, "the success of the job is now recorded");
            }
            unrecorded.settle(&recorded);
        }
    }

    async fn record(&self) -> Result<()> {
        let change = self.book.try_change(|ledger| {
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
    /// The success that this client treats as recorded meanwhile.
    success: Option<Run>,
}

impl Unrecorded {
    fn settle(&mut self, recorded: &Result<()>) {
        self.why = recorded.clone().err();
    }

    fn go_on_with(&mut self, success: &Run) {
        let key = self.held.key();
        let error = self.why.as_ref().map(Error::chain);
        tracing::warn!(%key, token = %success.token, error, "the outcome of the job was not recorded yet, so it may run again; still trying");
        self.held.store().jobs.remember(key, success);
        self.success = Some(success.clone());
    }
}

impl Drop for Unrecorded {
    fn drop(&mut self) {
        if let Some(success) = &self.success {
            self.held.store().jobs.forget(self.held.key(), success);
        }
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
