//! What only the lines of `dlock cron` need.

use super::job::Caller;
use super::outlook::Outlook;
use super::plan::{self, Check};
use super::steer::give_order;
use super::timetable::{Facts, State, Wait};
use crate::job_formats::ledger::Ledger;
use crate::job_formats::orders::Orders;
use crate::job_formats::span::Span;
use crate::time::millis::{millis_at, time_at};
use crate::{BoxFuture, Job, Result, locked};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// A replica awaits this before it asks for the lock. It drops the future at a stop, and when the time closes.
pub type Gate = Arc<dyn Fn(OpenTime) -> BoxFuture<()> + Send + Sync>;

/// The options of a line.
#[derive(Clone, Default)]
pub struct LineOptions {
    /// How late a time may first start.
    pub late: Option<Duration>,
    /// The detail of each success in the history.
    pub success_detail: Option<&'static str>,
    /// Delays the start of a time that is due.
    pub gate: Option<Gate>,
}

impl fmt::Debug for LineOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LineOptions").field("late", &self.late).finish_non_exhaustive()
    }
}

/// A time that is due or running.
#[derive(Clone, Copy, Debug)]
pub struct OpenTime {
    /// When it became due.
    pub scheduled_at: SystemTime,
    /// When it can no longer start.
    pub closes_at: SystemTime,
    /// The start of its newest run, if that has no end.
    pub running_since: Option<SystemTime>,
}

impl OpenTime {
    pub(super) fn of(state: &State<'_>, period: Span) -> Option<Self> {
        let (window, running_since) = match state {
            State::Due(window) => (*window, None),
            State::Running(run) => (period, Some(time_at(run.started))),
            _ => return None,
        };
        Some(Self { scheduled_at: time_at(window.start), closes_at: time_at(window.end), running_since })
    }
}

/// What a retired job leaves behind.
#[derive(Clone, Copy, Debug)]
pub struct Retired {
    /// Whether its last time was due, and has no success.
    pub has_open_work: bool,
    /// Whether a pause is in force.
    pub is_paused: bool,
}

/// Whether a name, with its prefix, is of the kind that `dlock cron` gives to lines. The store knows nothing else about
/// a job's caller.
pub(super) fn is_line_key(name: &str) -> bool {
    name.starts_with("cron/") || name.contains("/cron/")
}

/// Makes a spawned job a line of a crontab. Without `attempts`, a failure is final for its time. A failure after `stop`
/// stays a failure.
pub fn crontab_line(mut job: Job, options: LineOptions) -> Job {
    job.caller = Caller::CrontabLine(options);
    job
}

/// The current time, if a replica that was spawned at `since` would start it or stand by for it, and its last run has
/// not failed.
pub async fn open_time(job: &Job, since: SystemTime) -> Result<Option<OpenTime>> {
    let call = job.spawned_call(job.replica(millis_at(since)))?;
    let Some(period) = call.span() else { return Ok(None) };
    let (ledger, orders) = job.look(&call).await?;
    let timetable = call.timetable(&ledger, &orders);
    if timetable.attempts(call.target()).first().is_some_and(|last| last.is_failure()) {
        return Ok(None);
    }
    Ok(OpenTime::of(&timetable.decide(call.target()), period))
}

/// Keeps the runs and the time that the job owes, but lets no alert wait for it. Returns `None` if no alert did.
pub async fn retire(job: &Job) -> Result<Option<Retired>> {
    let retired = Arc::new(Mutex::new(None));
    let result = retired.clone();
    let retire = move |ledger: &Ledger, orders: &mut Orders, now| {
        let facts = Facts { ledger, orders, now, may_be_running: true };
        let Some(outlook) = Outlook::for_operator(facts) else { return Ok(false) };
        let is_settled = matches!(
            outlook.present(),
            None | Some((_, State::Done(_) | State::Waiting(Wait::NotBefore(_) | Wait::Covered)))
        );
        *locked(&retired) = Some(Retired { has_open_work: !is_settled, is_paused: orders.pause_at(now).is_some() });
        let owed = plan::owed_by(&outlook);
        orders.retire(now, ledger.last_number(), owed);
        Ok(true)
    };
    let notes = job.notes()?;
    job.locks.0.connect().await?;
    job.locks.0.store.calls.call(async move { give_order(&notes, retire).await }).await?;
    Ok(*locked(&result))
}

/// Undoes [`retire`], but not `forget`. Returns whether the job was retired.
pub async fn reinstate(job: &Job) -> Result<bool> {
    job.check_plan(Check::IfRetired).await
}
