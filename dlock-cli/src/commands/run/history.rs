//! `--once-per`, `--once-for` and `--history`: reads and writes the record of a job's runs.

use super::hold::Outcome;
use crate::cli::{RunArgs, StoreArgs};
use crate::exit::Failure;
use crate::signals::{CLEAN_UP_TIMEOUT, Signals};
use crate::{messages, store, text};
use dlocks::{ErrorKind, Job, JobGuard, JobRun, Locks, Period, RunState};
use std::time::{Duration, SystemTime};

/// How early a timer may fire.
const EARLY: Duration = Duration::from_secs(5);

/// `None` unless the user wants the run recorded.
pub(super) fn job(
    locks: &Locks,
    args: &RunArgs,
    period: Option<Period>,
    due: SystemTime,
) -> Result<Option<Job>, Failure> {
    let job = || locks.job(&args.keys[0]).due_at(due);
    let job = match (period, &args.job.once_for) {
        (Some(period), _) => job().once_per(period),
        (None, Some(id)) => job().once_for(id),
        (None, None) if args.job.history => job(),
        (None, None) => return Ok(None),
    };
    let job = args.job.attempts.into_iter().fold(job, Job::attempts);
    job.check()
        .map_err(|error| if error.kind() == ErrorKind::Unsupported { error.into() } else { Failure::usage(error) })?;
    Ok(Some(if args.job.force { job.force() } else { job }))
}

/// The shorter of `--max-hold` and the limit from the history. The history never makes `--grace` too long.
pub(super) async fn max_hold(
    store: &StoreArgs,
    job: Option<&Job>,
    args: &RunArgs,
) -> Result<Option<Duration>, Failure> {
    let Some(job) = job.filter(|_| args.job.max_hold_from_history) else { return Ok(args.max_hold) };
    let usual = store::retry(store, || job.history()).await?.usual_max_hold();
    let usual = usual.map(|usual| usual.max(args.grace.unwrap_or_default().saturating_mul(3)));
    Ok(usual.into_iter().chain(args.max_hold).min())
}

/// Returns whether the run is done.
pub(super) async fn report_if_done(store: &StoreArgs, job: Option<&Job>, args: &RunArgs) -> Result<bool, Failure> {
    let Some(job) = job.filter(|_| !args.job.force && !args.job.history) else { return Ok(false) };
    Ok(store::retry(store, || job.done()).await?.inspect(|run| report_done(run, args)).is_some())
}

/// Why it looks wrong that this run is skipped because of its lock. `None` if the holder does this very work.
pub(super) async fn suspicion(
    store: &StoreArgs,
    job: Option<&Job>,
    args: &RunArgs,
    due: SystemTime,
) -> Result<Option<String>, Failure> {
    let Some(job) = job.filter(|_| !args.job.history) else { return Ok(None) };
    let history = store::retry(store, || job.history()).await?;
    let Some(run) = history.runs.first().filter(|run| run.state == RunState::Running) else {
        let overdue_at = history.overdue_at.filter(|at| *at <= SystemTime::now());
        return Ok(overdue_at.map(|at| format!("the job is overdue since {}", text::time(at))));
    };
    let is_own = match (&args.job.once_for, args.job.period_start(due)) {
        // The library ignores what surrounds an id.
        (Some(id), _) => {
            run.id.as_deref() == Some(id.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'".contains(c)))
        }
        // A machine with another form of the period may have started a little early.
        (None, Some(start)) => run.period.is_some_and(|period| period >= start || run.started + EARLY >= start),
        (None, None) => true,
    };
    let other = if args.job.once_for.is_some() { "another id" } else { "an earlier period" };
    Ok((!is_own)
        .then(|| format!("that run began at {} and is for {other}, so this one is left out", text::time(run.started))))
}

pub(super) fn report_done(run: &JobRun, args: &RunArgs) {
    if !args.is_quiet() {
        messages::queue(&format!(
            "the job {:?} is already done: {:?} ran it at {}; --force runs it again",
            args.keys[0],
            run.label,
            text::time(run.started)
        ));
    }
}

/// Returns whether the store has recorded a success. Fails only if the lock turns out to be lost. The work is over, so no other error
/// changes the exit status.
pub(super) async fn record(
    mut job: JobGuard,
    outcome: &Result<Outcome, Failure>,
    has_started: bool,
    signals: &mut Signals,
) -> Result<bool, Failure> {
    if !has_started {
        dlocks::internal::not_started(&mut job);
    }
    let key = job.name().to_owned();
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(failure) => {
            // The store may be away. The run then counts as never ended.
            let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT * 4, job.fail(&failure.message)).await;
            return Ok(false);
        }
    };
    if outcome.was_told_to_end && outcome.status == 0 {
        messages::queue(&format!("a signal has ended the job {key:?}, so it does not count as done"));
    }
    let record = async {
        match outcome.status {
            _ if outcome.was_told_to_end => job.cancel().await,
            0 => job.succeed().await,
            status => job.fail(&format!("exit status {status}")).await,
        }
    };
    let why = match signals.finish(record).await {
        Some(Ok(())) => return Ok(outcome.status == 0 && !outcome.was_told_to_end),
        Some(Err(error)) if error.kind() == ErrorKind::LeaseLost => return Err(error.into()),
        // The library has already warned about a success that it could not record.
        Some(Err(_)) if outcome.status == 0 => return Ok(false),
        Some(Err(error)) => error.chain(),
        None => "a signal came first".to_owned(),
    };
    messages::queue(&format!("the end of the job {key:?} may not be recorded, so it may run again: {why}"));
    Ok(false)
}
