//! [`Runner`]: the task of a spawned job. It calls the job whenever it is due.

use super::call::{JobCall, Skip, Try};
use super::crontab::{LineOptions, OpenTime, is_line_key};
use super::job::Caller;
use super::notes::JobNotes;
use super::plan::Check;
use super::rules::{Replica, Seen};
use super::timetable::{State, Wait};
use super::turns::Turn;
use crate::api::spans;
use crate::flow::retry::{Stake, Verdict};
use crate::job_formats::ledger::Occasion;
use crate::patterns::background::{Control, Ended, Work};
use crate::time::backoff::jitter;
use crate::time::millis::{Millis, millis_at, time_at};
use crate::{Error, ErrorKind, Job, JobGuard, Moment, Result, RunState};
use futures_util::FutureExt;
use std::mem::{Discriminant, discriminant};
use std::time::Duration;
use tokio::sync::watch;

/// A job that waits for its time reads the wall clock this often, because an operator may set it.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);
/// A job whose present time has no success reads its orders this often, so that it notices a retry or the end of a
/// pause within a minute. In a short period, it reads them six times, or a retry would come too late.
const LOOK_INTERVAL: Duration = Duration::from_secs(45);
const SHORTEST_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A job with an id has no period whose end limits the wait for its lock.
const WAIT_FOR_ID: Duration = Duration::from_secs(3_600);
/// The longest pause after an error of the store that is no outage, such as a wrong password.
const LONGEST_ERROR_PAUSE: Duration = Duration::from_secs(60);
/// A replica whose own run has failed pauses up to this much longer, because the fault may lie with its machine.
const HEAD_START: Duration = Duration::from_secs(1);
/// Each replica starts a random part of this time late. Otherwise, the one with the fastest clock would run all jobs.
const SPREAD: Duration = Duration::from_millis(500);
/// A replica compares its schedule with the stored plan this often.
const PLAN_INTERVAL: Duration = Duration::from_secs(3_600);

const MAY_HAVE_QUIT: &str = "the work has returned after it had seen the request to stop, so the run counts as \
                             interrupted; finished work must return without asking for that request";

pub(super) struct Runner {
    job: Job,
    notes: JobNotes,
    work: Work,
    control: Control,
    /// `None` unless the job is a line of a crontab.
    line: Option<LineOptions>,
    bell: watch::Receiver<u64>,
    /// The bell's last value.
    times_forgotten: u64,
    /// When the job was spawned.
    since: Millis,
    /// `None` until this replica has announced its schedule.
    check_plan_at: Option<Moment>,
    present: Present,
}

/// What a replica remembers of one period or id.
#[derive(Default)]
struct Present {
    occasion: Option<Occasion>,
    seen: Seen,
    /// Whether the job has never had a run.
    is_new: bool,
    backoff: Option<Backoff>,
    has_just_failed: bool,
    reported: Option<Reported>,
    /// Why an id is given up.
    given_up: Option<Error>,
}

/// The wait after the run with the number `after`.
#[derive(Clone, Copy)]
struct Backoff {
    after: u64,
    until: Moment,
}

/// The last reason for not running that was logged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reported {
    Skip(Discriminant<Skip>),
    Wait(Wait),
}

/// What the task does after a call.
enum Next {
    /// It calls again at this moment, or in the next period if that comes first.
    LookAt(Moment),
    /// It calls again at this time of the wall clock.
    DueAt(Millis),
    /// The period or the id is settled.
    Done,
}

impl Runner {
    pub(super) fn new(job: Job, notes: JobNotes, work: Work, control: Control, since: Millis) -> Self {
        Self {
            bell: notes.store.jobs().listen(&notes.name),
            line: if let Caller::CrontabLine(line) = &job.caller { Some(line.clone()) } else { None },
            job,
            notes,
            work,
            control,
            times_forgotten: 0,
            since,
            check_plan_at: None,
            present: Present::default(),
        }
    }

    pub(super) async fn serve(mut self) -> Result<()> {
        let ended = self.serve_until_stopped().await;
        match self.present.given_up {
            Some(error) => Err(error),
            None => ended,
        }
    }

    async fn serve_until_stopped(&mut self) -> Result<()> {
        let store = self.notes.store.clone();
        let mut retry = store.retry(Stake::Duty, Moment::MAX).slowing_to(LONGEST_ERROR_PAUSE);
        // The period at whose end the lock was last seen held by others.
        let mut blocked_in = None;
        let stop = self.control.stop.clone();
        while !self.control.is_stopping() {
            // The call comes second, because its period may end during the wait.
            let Some(turn) = stop.run_until_cancelled(Box::pin(store.jobs().turns.wait(&store))).await else { break };
            let mut call = self.next_call()?;
            let Some(tried) = stop.run_until_cancelled(Box::pin(self.try_begin(&mut call, turn))).await else { break };
            let was_blocked_in = blocked_in.take();
            if tried.is_ok() {
                retry.answered();
            }
            let next = match tried {
                Ok(Try::Begun(guard)) => Box::pin(self.run(guard, &call)).await,
                Ok(Try::Skipped(skip)) => self.after_skip(skip, &call),
                Ok(Try::Waiting(wait)) => self.after_wait(wait, &call),
                Ok(Try::Again) => continue,
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    blocked_in = call.span();
                    if was_blocked_in.is_some() && was_blocked_in != blocked_in {
                        call.report.stood_by_in_vain();
                    }
                    continue;
                }
                Err(error) => match retry.judge(error) {
                    Verdict::Again(error) => {
                        if store.count_failure("job", &error) {
                            call.report.trying_again(&error);
                        }
                        Next::LookAt(store.clock.now() + retry.pause())
                    }
                    Verdict::TooLate(error) | Verdict::Final(error) => return Err(error),
                },
            };
            let end = call.span().map(|period| period.end);
            match next {
                Next::Done if end.is_none() => break,
                Next::Done => self.rest(&call, end, Moment::MAX).await?,
                Next::DueAt(due) => self.rest(&call, Some(due), Moment::MAX).await?,
                Next::LookAt(moment) => self.rest(&call, end, moment).await?,
            }
        }
        Ok(())
    }

    fn next_call(&mut self) -> Result<JobCall> {
        let times_forgotten = *self.bell.borrow_and_update();
        if times_forgotten != self.times_forgotten {
            self.times_forgotten = times_forgotten;
            self.check_plan_at = None;
            self.present = Present::default();
        }
        let call = self.job.spawned_call(self.job.replica(self.since))?;
        if call.occasion != self.present.occasion {
            self.present = Present { occasion: call.occasion.clone(), ..Present::default() };
        }
        Ok(call)
    }

    /// Asks the timetable, and if the work is due or running, waits for the lock until the period ends.
    async fn try_begin(&mut self, call: &mut JobCall, mut turn: Option<Turn>) -> Result<Try> {
        let clock = &self.notes.store.clock;
        if self.check_plan_at.is_none() {
            self.job.announce(call.clone(), Check::AtStart).await?;
            self.check_plan_at = Some(clock.now() + PLAN_INTERVAL);
        }
        let (ledger, orders) = self.job.look(call).await?;
        self.present.is_new = ledger.last_number() == 0;
        if let Some(run) = ledger.runs().iter().find(|run| call.rules.is_attempt(run, call.target())) {
            self.present.seen = Seen::Attempt(run.number);
        }
        let waited_after = match self.present.backoff {
            Some(backoff) if clock.now() >= backoff.until => Some(backoff.after),
            _ => None,
        };
        call.rules.replica = Some(Replica { seen: self.present.seen, waited_after, ..self.job.replica(self.since) });

        let state = call.timetable(&ledger, &orders).decide(call.target());
        if matches!(state, State::Paused(_)) && ledger.running().is_some() {
            self.job.keep_broken_run_stopped().await?;
        }
        if let Some(ended) = call.end_in(&state) {
            return Ok(ended);
        }
        if matches!(state, State::Running(_)) {
            turn = None;
        }
        if let Some(LineOptions { gate: Some(gate), .. }) = &self.line
            && let Some(period) = call.span()
            && let Some(open) = OpenTime::of(&state, period)
        {
            let mut gate = gate(open);
            let mut has_passed = (&mut gate).now_or_never().is_some();
            if !has_passed {
                // The line may be waiting for one that needs a turn.
                turn = None;
                has_passed = clock.timeout_at(call.moment_at(millis_at(open.closes_at)), gate).await.is_some();
            }
            if !has_passed || clock.wall() >= open.closes_at {
                return Ok(Try::Again);
            }
        }
        let time_up = match call.span() {
            Some(period) => call.moment_at(period.end),
            None => clock.now() + WAIT_FOR_ID,
        };
        let job = self.job.clone().wait().first_answer_by(Moment::MAX);
        match job.take_in_turn(call, ledger, time_up, turn).await? {
            // The lock may have come from a broken run, which the next look notices.
            Try::Skipped(Skip::Paused(_)) => Ok(Try::Again),
            tried => Ok(tried),
        }
    }

    fn next_look(&self, call: &JobCall) -> Moment {
        let sixth = call.target().span().duration() / 6;
        self.notes.store.clock.now() + sixth.clamp(SHORTEST_LOOK_INTERVAL, LOOK_INTERVAL)
    }

    fn after_skip(&mut self, skip: Skip, call: &JobCall) -> Next {
        let reason = Reported::Skip(discriminant(&skip));
        if self.present.reported.replace(reason) != Some(reason) {
            call.report.skipped(&skip);
        }
        self.present.has_just_failed = false;
        self.present.given_up = None;
        match skip {
            Skip::Done(_) => {
                self.present.seen = Seen::Success;
                return Next::Done;
            }
            Skip::OutOfAttempts(error) if call.span().is_none() => self.present.given_up = Some(error),
            Skip::OutOfAttempts(_) | Skip::Paused(_) | Skip::Elsewhere(_) => {}
        }
        Next::LookAt(self.next_look(call))
    }

    fn after_wait(&mut self, wait: Wait, call: &JobCall) -> Next {
        let next_look = self.next_look(call);
        let lets_others_try = std::mem::take(&mut self.present.has_just_failed);
        self.present.given_up = None;
        if let (Wait::Backoff { after, .. }, Some(backoff)) = (wait, self.present.backoff)
            && backoff.after == after
        {
            return Next::LookAt(backoff.until.min(next_look));
        }
        if self.present.reported.replace(Reported::Wait(wait)) != Some(Reported::Wait(wait)) {
            call.report.waiting(wait);
        }
        match wait {
            Wait::NotBefore(Millis::MAX) | Wait::Covered | Wait::TooLate => Next::LookAt(next_look),
            Wait::NotBefore(due) => {
                // A new job has nothing to retry. But a line gets a new key when its failed command is mended.
                let may_be_retried = !self.present.is_new || is_line_key(self.notes.name.as_str());
                if may_be_retried && next_look < call.moment_at(due) {
                    Next::LookAt(next_look)
                } else {
                    Next::DueAt(due)
                }
            }
            Wait::Backoff { after, time, .. } => {
                let head_start = if lets_others_try { HEAD_START.min(time / 10) } else { Duration::ZERO };
                let until = self.notes.store.clock.now() + time + head_start;
                self.present.backoff = Some(Backoff { after, until });
                Next::LookAt(until.min(next_look))
            }
        }
    }

    /// How long after the end of this call's period this replica calls for the next one.
    fn spread(&self, call: &JobCall) -> Duration {
        // A test moves its clock to the scheduled time, and then waits for the run.
        let is_a_test = self.notes.store.clock.is_manual();
        #[cfg(test)]
        let is_a_test = is_a_test && !crate::simulation::is_running();
        let longest = match call.next_span() {
            Some(next) if !is_a_test => SPREAD.min(next.duration() / 5),
            _ => Duration::ZERO,
        };
        jitter(longest * 2).saturating_sub(longest)
    }

    /// Waits until the wall clock shows `time`, or is set back to an earlier period. Returns at the moment `latest` in
    /// any case, and at once if this client gives an order, or the replica had to announce its schedule again.
    async fn rest(&mut self, call: &JobCall, time: Option<Millis>, latest: Moment) -> Result<()> {
        let clock = &self.notes.store.clock;
        loop {
            // A test may advance its clock at any time. In this order, that only shortens the sleep.
            let now = clock.now();
            let wall = clock.wall();
            let left = time.map_or(LONGEST_SLEEP, |time| time_at(time).duration_since(wall).unwrap_or_default());
            let is_set_back = call.span().is_some_and(|period| wall < time_at(period.start));
            let is_over = left.is_zero() || is_set_back || now >= latest;
            if !is_over && self.check_plan_at.is_some_and(|at| now >= at) {
                self.check_plan_at = Some(now + PLAN_INTERVAL);
                match self.control.unless_stopped(Box::pin(self.job.check_plan(Check::Hourly))).await {
                    None | Some(Ok(true)) => return Ok(()),
                    Some(Ok(false)) => {}
                    Some(Err(error)) => call.report.plan_unchecked(&error),
                }
                continue;
            }
            let until = match time {
                Some(time) if left.is_zero() => {
                    now + (time_at(time) + self.spread(call)).duration_since(wall).unwrap_or_default()
                }
                _ if is_over => now,
                _ => latest.min(now + left.min(LONGEST_SLEEP)),
            };
            tokio::select! {
                biased;
                slept = self.control.sleep_until(until) => slept?,
                _ = self.bell.changed() => {
                    self.bell.mark_changed();
                    return Ok(());
                }
            }
            if is_over || self.control.is_stopping() {
                return Ok(());
            }
        }
    }

    /// If the work has succeeded, this replica does not repeat it, even if the record fails.
    async fn run(&mut self, mut guard: JobGuard, call: &JobCall) -> Next {
        let clock = self.job.locks.clock();
        let overdue_at = call.next_span().map_or(Moment::MAX, |next| call.moment_at(next.end));
        let held = guard.held();
        held.set_stopping(self.control.stop.child_token());
        if held.is_valid() {
            guard.start();
        }
        let span = spans::job(&guard);
        let ended = {
            let mut work = std::pin::pin!(self.control.work(&mut self.work, held, span.clone()));
            match clock.timeout_at(overdue_at, &mut work).await {
                Some(ended) => ended,
                None => {
                    call.report.overrun();
                    work.await
                }
            }
        };
        // A line of a crontab does not learn of a stop, so its failure is its own.
        let was_told = self.control.is_stopping() && self.line.is_none();
        let has_returned = matches!(ended, Ended::Returned) && guard.is_valid();
        // A loop that ends at the request returns like one that has finished.
        let may_have_quit = has_returned && was_told && guard.has_seen_stop();
        let has_succeeded = has_returned && !may_have_quit;
        let has_failed = match ended {
            Ended::Failed { .. } => !was_told,
            Ended::Panicked => true,
            Ended::Returned | Ended::Dropped => false,
        };
        spans::end_work(span, &guard, has_failed);
        // With explicit attempts, only the detail about the lost lock tells a broken run from a failed one.
        let is_broken = self.job.attempts.is_some() && !guard.is_valid();
        let success_detail = match &self.line {
            Some(LineOptions { success_detail: Some(detail), .. }) if has_succeeded => detail,
            _ => "",
        };
        let mut end = match ended {
            Ended::Returned if may_have_quit => guard.log_error(MAY_HAVE_QUIT.to_owned()).end(RunState::Cancelled, ""),
            Ended::Returned => guard.end(RunState::Succeeded, success_detail),
            Ended::Failed { log, .. } if was_told => guard.log_error(log).end(RunState::Cancelled, ""),
            Ended::Failed { log, .. } if is_broken => guard.log_error(log).end(RunState::Failed, ""),
            Ended::Failed { log, detail } => guard.log_error(log).end(RunState::Failed, &detail),
            Ended::Panicked => guard.end(RunState::Failed, "the body panicked"),
            Ended::Dropped => guard.end(RunState::Cancelled, ""),
        };
        // Another replica would repeat an unrecorded success, so only the end of the lease ends that wait (rule N2).
        if self.control.wait_for_store(&self.notes.name, &mut end).await.is_none() && has_succeeded {
            let _logged = end.await;
        }
        self.present.has_just_failed = !has_succeeded;
        self.present.reported = None;
        self.present.given_up = None;
        if !has_succeeded {
            return Next::LookAt(Moment::MIN);
        }
        self.present.seen = Seen::Success;
        Next::Done
    }
}
