//! `--once-per`, `--once-for` and `--history`: reads and writes the record of a job's runs.

use super::hold::{Interrupted, Leftovers, Outcome};
use super::plan::{Plan, Recording, Repeat};
use crate::exit::Failure;
use crate::signals::{CLEAN_UP_TIMEOUT, Signals};
use crate::waiting::Wanted;
use crate::{messages, text};
use dlocks::{ErrorKind, Job, JobGuard, JobOutcome, JobRun};
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::SystemTime;

const LEFTOVERS: &str = "dlock ended what the command had left running in the background; see --linger";
const UNFINISHED: &str = "the command had succeeded, but dlock had to end its background work";

pub(super) fn job(wanted: &Wanted<'_>, plan: &Plan, recording: &Recording, due: SystemTime) -> Result<Job, Failure> {
    let job = wanted.locks.job(wanted.limited(wanted.parts[0].1.clone())).due_at(due);
    let mut job = match &recording.repeat {
        Repeat::OncePer(period) => job.once_per(period.clone()),
        Repeat::OnceFor(id) => job.once_for(id),
        Repeat::Always => job,
    };
    if let Some(limit) = recording.attempts {
        job = job.attempts(limit);
    }
    if recording.is_forced {
        job = job.force();
    }
    if recording.has_max_hold_from_history {
        job = job.max_hold_from_history();
    }
    if !wanted.limit.is_single_attempt() {
        job = job.wait();
    }
    job.check()
        .map_err(|error| if error.kind() == ErrorKind::Unsupported { error.into() } else { Failure::usage(error) })?;
    Ok(dlocks::__private::as_command(job, wanted.outer_holders(), plan.shortest_max_hold()))
}

/// Breaks with the exit status if the command must not run. The library warns about each skip that looks wrong.
pub(super) async fn begin(
    job: &Job,
    wanted: &Wanted<'_>,
    plan: &Plan,
    recording: &Recording,
) -> Result<ControlFlow<u8, JobGuard>, Failure> {
    let has_id = matches!(recording.repeat, Repeat::OnceFor(_));
    let why = match wanted.reporting_the_wait(job.begin()).await {
        Ok(JobOutcome::Ran(guard)) => return Ok(Continue(guard)),
        Ok(JobOutcome::AlreadyDone(run)) => {
            report_done(wanted.parts[0].0, &run, plan);
            return Ok(Break(0));
        }
        Ok(_) => wanted.why_refused().await,
        Err(error) if error.kind() == ErrorKind::TimedOut => wanted.why_timed_out(&error).await?,
        // A caller with an id relies on its work being done.
        Err(error) if error.kind() == ErrorKind::Paused && !has_id => Failure::from(error).message,
        Err(error) => return Err(error.into()),
    };
    if !plan.is_quiet() {
        messages::queue(&why);
    }
    Ok(Break(plan.skip_code))
}

pub(super) fn report_done(key: &str, run: &JobRun, plan: &Plan) {
    if !plan.is_quiet() {
        // An old run has lost its label.
        let who = if run.label.is_empty() { "it ran".to_owned() } else { format!("{:?} ran it", run.label) };
        messages::queue(&format!(
            "the job {key:?} is already done: {who} at {}; --force runs it again",
            text::time(run.started)
        ));
    }
}

/// Records a run whose command has succeeded, but whose background work has ended with the lock.
pub(super) async fn give_up(job: JobGuard) {
    // The store may be away. The run then counts as never ended.
    let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT * 4, dlocks::__private::give_up(job, UNFINISHED)).await;
}

/// Returns whether the store has recorded a success. Fails only if the lock turns out to be lost. The work is over, so
/// no other error changes the exit status.
pub(super) async fn record(
    mut job: JobGuard,
    plan: &Plan,
    outcome: &Result<Outcome, Failure>,
    has_started: bool,
    signals: &mut Signals,
) -> Result<bool, Failure> {
    if !has_started {
        dlocks::__private::not_started(&mut job);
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
    // A job with a period goes on after a shutdown, but work such as a migration must not run twice.
    let awaits_retry = outcome.interrupted == Some(Interrupted::Work) && plan.has_id();
    let is_unfinished = outcome.leftovers == Leftovers::UnfinishedWork || awaits_retry;
    let is_interrupted = matches!(outcome.interrupted, Some(Interrupted::Command | Interrupted::Work));
    let is_success = outcome.status == 0 && !is_unfinished;
    if awaits_retry {
        messages::queue(&format!(
            "a signal has ended the background work of the job {key:?}; the main work may be done, so nobody repeats \
             this run before `dlock retry KEY`"
        ));
    } else if is_interrupted && is_success {
        messages::queue(&format!("a signal has ended the job {key:?}, so it does not count as done"));
    }
    let record = async {
        match outcome.status {
            _ if is_unfinished => dlocks::__private::give_up(job, UNFINISHED).await,
            _ if is_interrupted => job.cancel().await,
            0 if outcome.leftovers == Leftovers::Ended => dlocks::__private::succeed_with(job, LEFTOVERS).await,
            0 => job.succeed().await,
            status => job.fail(&format!("exit status {status}")).await,
        }
    };
    let why = match signals.finish(record).await {
        Some(Ok(())) => return Ok(is_success && !is_interrupted),
        Some(Err(error)) if error.kind() == ErrorKind::LeaseLost => return Err(error.into()),
        // The library has already warned about a success that it could not record.
        Some(Err(_)) if is_success => return Ok(false),
        Some(Err(error)) => error.chain(),
        None => "a signal came first".to_owned(),
    };
    messages::queue(&format!("the end of the job {key:?} may not be recorded, so it may run again: {why}"));
    Ok(false)
}
