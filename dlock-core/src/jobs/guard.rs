//! [`JobGuard`]: records the beginning and the end of one run.

use super::attempts::{Allowance, tally};
use super::call::{JobCall, Try};
use super::notes::{Decision, JobNotes};
use super::outlook;
use super::report::Report;
use crate::backend::Note;
use crate::client::call::Call;
use crate::client::destructors::with_thread_locals;
use crate::flow::retry::Stake;
use crate::job_formats::ledger::{Ledger, Run};
use crate::job_formats::orders::Orders;
use crate::time::millis::{millis, time_at};
use crate::types::label;
use crate::{Error, ErrorKind, Held, JobHistory, LockGuard, LostCause, Moment, Request, Result, RunState};
use futures_util::future::join;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A run that has begun: see [`Job::begin`](crate::Job::begin). Dropping this value records the run as cancelled, in
/// the background.
#[must_use = "call `succeed` or `fail`; dropping the guard cancels the run"]
#[non_exhaustive]
pub struct JobGuard {
    held: Held,
    /// `None` once the run has ended.
    open: Option<Box<OpenRun>>,
}

struct OpenRun {
    notes: JobNotes,
    run: Run,
    report: Report,
    /// `None` until the work starts.
    began: Option<Moment>,
    /// Why the work has failed, for the log alone.
    error: Option<String>,
    /// `None` if the caller releases the lock.
    lock: Option<LockGuard>,
    /// The note with the run's beginning, which saves the read before its end.
    written: Option<Note>,
    /// The limit that the history has set.
    max_hold: Option<Duration>,
}

/// What a call has decided under the lock.
enum Decided {
    Begin(Box<Beginning>),
    Leave(Try),
}

/// A recorded beginning, and the notes that contain it.
struct Beginning {
    run: Run,
    is_first_attempt: bool,
    ledger: Ledger,
    orders: Orders,
}

impl JobGuard {
    /// Looks whether the work is done, and otherwise records that it begins. The caller must not drop this future.
    pub(super) async fn begin(call: JobCall, held: Held, lock: Option<LockGuard>, until: Moment) -> Result<Try> {
        let allowance = call.rules.allowance;
        let notes = &call.notes.of_holder();
        let run = Run {
            number: 0,
            attempt: call.rules.call.unwrap_or_default(),
            state: RunState::Running,
            started: call.now(),
            token: held.token(),
            occasion: call.occasion.clone(),
            duration: None,
            holder: Some(held.holder()),
            label: Some(call.label.clone()),
            detail: None,
            count: None,
            before: None,
            interrupted_after: None,
            times: call.rules.times.clone(),
        };
        let may_be_written = AtomicBool::new(false);
        let decide = |ledger: &mut Ledger, orders: &Orders| {
            let mut timetable = call.timetable(ledger, orders);
            timetable.facts.may_be_running = false;
            if let Some(ended) = call.end_in(&timetable.decide(call.target())) {
                return Ok(Decision::Leave(Decided::Leave(ended)));
            }
            // The note was read under the lock, so the write fails once a later holder has written (rule N2).
            held.check()?;
            may_be_written.store(true, Ordering::Relaxed);
            let attempts = timetable.attempts(call.target());
            let is_first_attempt = attempts.is_empty();
            let mut run = run.clone();
            match allowance {
                Allowance::Starts(_) => run.count = Some(allowance.used(&attempts).saturating_add(1)),
                Allowance::Failures(_) => run.before = Some(tally(&attempts)),
                Allowance::Unlimited => {}
            }
            ledger.begin(&run);
            if allowance.excuses_interruptions() {
                ledger.excuse_crashes(|earlier| call.is_served_by(earlier));
            }
            let beginning = Beginning { run, is_first_attempt, ledger: ledger.clone(), orders: orders.clone() };
            Ok(Decision::Write(Decided::Begin(Box::new(beginning))))
        };
        let begin = || async {
            // A standby has read the orders before its wait, and must not take over a run that was paused and broken
            // since.
            let orders =
                async { if call.rules.is_forced { Ok(Orders::default()) } else { notes.try_read_orders().await } };
            let (orders, runs) = Box::pin(join(orders, notes.try_read())).await;
            let orders = orders?;
            notes.try_change_from(Some(runs?), |ledger| decide(ledger, &orders)).await
        };
        let (decided, written) = match notes.store.retry(Stake::Nothing, until).run(begin).await {
            Ok((decided, written)) => (Ok(decided), written),
            Err(error) => (Err(notes.store.in_context(error, "begin", &notes.name)), None),
        };
        let run = if let Ok(Decided::Begin(beginning)) = &decided { beginning.run.clone() } else { run.clone() };
        let mut open = Box::new(OpenRun {
            notes: notes.clone().counting(None),
            run,
            report: call.report.clone(),
            began: None,
            error: None,
            lock,
            written,
            max_hold: None,
        });
        let decided = match decided {
            Ok(Decided::Leave(ended)) if !may_be_written.load(Ordering::Relaxed) => {
                open.release().await;
                return Ok(ended);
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
        match decided? {
            Decided::Begin(beginning) => {
                guard.prepare(&call, &beginning);
                Ok(Try::Begun(guard))
            }
            Decided::Leave(ended) => Ok(ended),
        }
    }

    /// Warns of what the history shows, and gives the run its time and its limit.
    fn prepare(&mut self, call: &JobCall, beginning: &Beginning) {
        let Beginning { is_first_attempt, ledger, orders, .. } = beginning;
        let JobNotes { store, name, .. } = &call.notes;
        let now = store.clock.wall();
        let history = ledger.history(name.clone(), true, now);
        if history.runs.get(1).is_some_and(|run| run.state == RunState::NeverEnded) {
            call.report.took_over(&ledger.runs()[1]);
        }
        // The run's own period may have ended while its beginning was recorded. That one is not missed.
        let own_end = call.span().map(|period| time_at(period.end));
        let is_overdue = |history: &JobHistory| history.overdue_at.is_some_and(|at| at <= now && Some(at) != own_end);
        // A pause or a longer period may excuse that.
        let with_orders = || outlook::history(name.clone(), call.timetable(ledger, orders).facts);
        if call.rules.replica.is_some() && *is_first_attempt && is_overdue(&history) && is_overdue(&with_orders()) {
            call.report.overdue();
        }
        let max_hold = match (history.usual_max_hold(), call.max_hold_from_history) {
            (Some(usual), Some(shortest)) => Some(usual.max(shortest)),
            _ => None,
        };
        if let Some(open) = &mut self.open {
            open.max_hold = max_hold;
        }
        self.start_max_hold(max_hold);
        self.set_scheduled_at(call.span().map(|period| period.start));
    }

    pub(super) fn take_lock(&mut self) -> Option<(LockGuard, Option<Duration>)> {
        self.open.as_mut().and_then(|open| Some((open.lock.take()?, open.max_hold)))
    }

    /// Call this when the work or the user gets the guard. From then on, the run uses an attempt however it ends (rule
    /// N5).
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

    /// Makes the run's failure use all attempts of its period or id, whatever limit the next caller has.
    pub(super) fn use_all_attempts(&mut self) {
        if let Some(open) = &mut self.open
            && open.run.occasion.is_some()
        {
            open.run.count = Some(super::attempts::ALL_ATTEMPTS);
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

    /// Records that the work is done, and releases the lock. If the store is unreachable, the call keeps trying until
    /// the lease ends. After that, or after a few seconds of rejected requests, it fails, and the client keeps retrying
    /// until it is closed.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// After each error, the job may run again, and the client logs a warning.
    /// - [`LeaseLost`](ErrorKind::LeaseLost): the lock was lost before this call, or a newer run has begun.
    /// - The errors of [`Locks::inspect`](crate::Locks::inspect).
    pub fn succeed(mut self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.end(RunState::Succeeded, "")
    }

    /// Records that the work has failed, and releases the lock. The history shows the first 128 bytes of `detail` to
    /// everyone who can read the store.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The errors of [`Locks::inspect`](crate::Locks::inspect). The run then shows as never ended.
    pub fn fail<D: AsRef<str>>(mut self, detail: D) -> impl Future<Output = Result<()>> + Send + use<D> {
        self.end(RunState::Failed, detail.as_ref())
    }

    /// Like dropping the guard, but waits until the run is recorded as cancelled.
    ///
    /// # Cancel safety
    /// Cancel-safe: the call is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`fail`](Self::fail).
    pub fn cancel(mut self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.end(RunState::Cancelled, "")
    }

    /// Every run ends here.
    pub(crate) fn end(&mut self, claimed: RunState, detail: &str) -> Call<()> {
        let store = self.held.store();
        let mut open = match self.open.take() {
            Some(open) if store.runtime().is_in_this_process() => open,
            _ => return store.calls.call(async { Ok(()) }),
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
        open.run.detail = if detail.is_empty() { None } else { Some(detail) };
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
        let until = open.notes.in_op_timeout().max(if is_success { lease_end } else { Moment::MIN });
        let mut unrecorded = Unrecorded {
            held: self.held(),
            why: is_success.then(crate::client::runtime::runtime_is_gone),
            success: None,
        };
        let in_flight = is_success.then(|| store.before_close.token());
        let cleanup = open.lock.as_ref().map(|lock| store.cleanups.begin(lock.key()));
        let mut written = open.written.take();
        let end = async move {
            let _cleanup = cleanup;
            let JobNotes { store, name, .. } = open.notes.clone();
            let recorded = store.retry(Stake::Hold, until).run(|| open.record(written.take())).await;
            let is_worth_recording =
                open.run.has_started() && (state == RunState::Succeeded || store.clock.now() < lease_end);
            let later = match &recorded {
                Err(error) if error.may_pass_for_a_holder() && is_worth_recording => Some(error.clone()),
                _ => None,
            };
            let recorded = match lost {
                Some(cause) if is_success => Err(Error::lost(cause)),
                _ => recorded,
            };
            unrecorded.settle(&recorded);
            drop(in_flight);
            match later {
                Some(error) => {
                    if state == RunState::Succeeded {
                        unrecorded.go_on_with(&open.run);
                    }
                    store.try_later(&name, open.record_later(error, lease_end, unrecorded));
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
    /// Keeps trying, and keeps the lock, until the lease ends. A success is recorded even later, until a newer run
    /// begins (rule N2).
    async fn record_later(mut self: Box<Self>, error: Error, lease_end: Moment, mut unrecorded: Unrecorded) {
        let store = self.notes.store.clone();
        let mut recorded = store.retry(Stake::Background, lease_end).resume(error, || self.record(None)).await;
        self.release().await;
        if self.run.state == RunState::Succeeded {
            if let Err(error) = recorded {
                recorded = store.retry(Stake::Background, Moment::MAX).resume(error, || self.record(None)).await;
            }
            if recorded.is_ok() {
                tracing::info!(
                    key = %self.notes.name,
                    token = %self.run.token,
                    "the success of the job is now recorded"
                );
            }
            unrecorded.settle(&recorded);
        }
    }

    /// `written` has this run as its newest, so it always leads to a write, which fails if the note has changed since.
    async fn record(&self, written: Option<Note>) -> Result<()> {
        let first = match written {
            Some(note) => Some(self.notes.runs_in(Some(note)).await?),
            None => None,
        };
        let change = self.notes.try_change_from(first, |ledger| {
            // Also if the end is there already: only a confirmed write is in all replicas, and in both stores of a
            // move.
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
        change.await.map(drop)
    }

    /// The note says how the run went, so a failed release changes nothing for the caller.
    async fn release(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        let seemed_valid = lock.is_valid();
        if lock.release().await.is_err_and(|error| error.lost_cause() == Some(LostCause::Revoked)) && seemed_valid {
            tracing::warn!(
                key = %self.notes.name,
                "the lock was broken during the job, so another holder may have worked beside it"
            );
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
        tracing::warn!(
            %key,
            token = %success.token,
            error,
            "the outcome of the job was not recorded yet, so it may run again; still trying"
        );
        self.held.store().jobs().remember(key, success);
        self.success = Some(success.clone());
    }
}

impl Drop for Unrecorded {
    fn drop(&mut self) {
        if let Some(success) = &self.success {
            self.held.store().jobs().forget(self.held.key(), success);
        }
        if let Some(error) = self.why.take() {
            let key = self.held.key().clone();
            let token = self.held.token();
            with_thread_locals(move || {
                tracing::warn!(
                    %key,
                    %token,
                    error = %error.chain(),
                    "the outcome of the job was not recorded, so it may run again"
                );
            });
        }
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        if let Some(open) = self.open.take()
            && self.runtime().is_in_this_process()
        {
            if open.lock.is_some() {
                self.note_drop();
            }
            let mut guard = Self { held: self.held(), open: Some(open) };
            with_thread_locals(move || drop(guard.end(RunState::Cancelled, "")));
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
