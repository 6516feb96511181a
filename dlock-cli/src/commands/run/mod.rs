//! `dlock run`: runs a command under a lock.

mod ending;
mod history;
mod hold;
mod plan;
mod taking;

use crate::cli::{RunArgs, StoreArgs};
use crate::exit::{self, Failure};
use crate::signals::{CLEAN_UP_TIMEOUT, Signals};
use crate::supervisor::{self, Escaped};
use crate::{messages, store};
use ending::Ending;
use hold::{Hold, Interrupted, Leftovers};
use plan::Plan;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::SystemTime;

/// `due` is when the user has started `dlock`.
pub(crate) async fn run(
    store: &StoreArgs,
    args: &RunArgs,
    due: SystemTime,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    supervisor::check_system()?;
    supervisor::reap_orphans()?;
    let plan = Plan::new(store, args)?;
    let mut escaped = Escaped::default();
    let status = run_under_lock(store, &plan, due, signals, &mut escaped).await;
    // The caller closes the store without this limit, so that a request in doubt is withdrawn when the store is back.
    if status.as_ref().is_err_and(|failure| !failure.is_in_doubt) {
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, store::close(store)).await;
    }
    if let Some(warning) = escaped.warning().await {
        messages::queue(&warning);
    }
    status.map(ExitCode::from)
}

async fn run_under_lock(
    store: &StoreArgs,
    plan: &Plan,
    due: SystemTime,
    signals: &mut Signals,
    escaped: &mut Escaped,
) -> Result<u8, Failure> {
    let mut taken = match signals.unless_signalled(taking::take(store, plan, due)).await {
        Ok(taken) => match taken? {
            ControlFlow::Continue(taken) => taken,
            ControlFlow::Break(status) => return Ok(status),
        },
        Err(number) => return Ok(exit::of_signal(number)),
    };
    let mut hold = Hold {
        taken: &taken,
        store,
        plan,
        may_have_started: false,
        has_command_succeeded: false,
        has_work: true,
        escaped,
    };
    let outcome = hold.run_command(signals).await;
    let has_started = outcome.as_ref().map_or(hold.may_have_started, |outcome| outcome.has_started);
    // With --linger, the user has said that the rest is not work.
    let has_cut_off_work = hold.has_command_succeeded && plan.linger.expects_work();
    let is_job = taken.job.is_some();
    let recorded = match taken.job.take() {
        Some(job) if has_cut_off_work && outcome.is_err() => {
            history::give_up(job).await;
            Ok(false)
        }
        Some(job) => history::record(job, plan, &outcome, has_started, signals).await,
        None => Ok(false),
    };
    if outcome.is_err() {
        taken.guards.iter().for_each(|guard| guard.cancel_at_least());
    }
    let outcome = outcome?;
    let is_done = recorded?;
    if let Err(mut loss) = (Ending { store, plan, taken }).carry_out(&outcome, signals).await {
        if is_done {
            loss.message += "; the command succeeded before another run began, so the job counts as done";
        }
        return Err(loss);
    }
    if outcome.leftovers == Leftovers::UnfinishedWork {
        return Err(unfinished_work(plan));
    }
    match (outcome.interrupted, signals.termination()) {
        // The command's status 0 would say that the job is done, even if the signal has ended its work.
        (Some(Interrupted::Work | Interrupted::Nothing), Some(number)) if is_job => Ok(exit::of_signal(number)),
        _ => Ok(outcome.status),
    }
}

fn unfinished_work(plan: &Plan) -> Failure {
    let mut message = "the run has failed, because dlock had to end the command's background work; let the command \
                       `wait` for long work, start a daemon with `setsid -f`, or pass --linger 10s if it is no work"
        .to_owned();
    if plan.succeeds_once() {
        message += "; the main work may be done, so nobody repeats this run before `dlock retry KEY`";
    }
    Failure::new(exit::LOST, message)
}
