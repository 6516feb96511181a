//! What only the calls of `dlock run` need. A scheduler starts the command again at each time, and nobody reads its
//! outcome.

use super::call::{JobCall, Skip};
use super::outlook;
use super::start::{is_for_other_work, running};
use crate::flow::retry::{Retry, Stake};
use crate::job_formats::ledger::USUAL_SKEW;
use crate::job_formats::span::Span;
use crate::time::millis::{millis, millis_at};
use crate::{Clock, Error, ErrorKind, Job, JobGuard, JobRun, Locks, Moment, Result};
use std::time::Duration;

/// How long a command whose time is up waits to learn why.
const LAST_LOOK: Duration = Duration::from_secs(2);

impl<'a> Retry<'a> {
    /// Begins the tries of a request of the command. `locks` is `None` while the command connects.
    pub fn for_command(clock: &'a Clock, locks: Option<&'a Locks>, until: Moment) -> Self {
        let retry = Self::without_client(clock, Stake::Command, until);
        match locks {
            Some(locks) => retry.of_client(&locks.0.store.status),
            None => retry,
        }
    }
}

impl Job {
    /// Never waits longer than it was told to, and warns about each skip that looks wrong.
    pub(super) async fn start_as_command(&self, call: &JobCall) -> Result<Result<JobGuard, Skip>> {
        let leaves_at = next_command_at(call);
        let own_limit = self.time_limit();
        let limit = own_limit.map(|limit| limit.min(leaves_at.unwrap_or(Moment::MAX)));
        let retry = call.notes.store.retry(Stake::Wait, limit.unwrap_or(Moment::MIN));
        let job = self.clone().first_answer_by(own_limit.unwrap_or(Moment::MAX));
        let mut started = job.keep_trying(call, retry, limit, limit.or(leaves_at)).await;
        let is_held = match &started {
            Ok(started) => matches!(started, Err(Skip::Elsewhere(_))),
            Err(error) => error.kind() == ErrorKind::TimedOut,
        };
        if is_held && let Some(done) = self.explain(call, leaves_at).await {
            started = Ok(Err(Skip::Done(done)));
        }
        let due = self.due_at.map_or(call.now(), millis_at);
        let is_far = scheduled_span(call).is_some_and(|period| due > period.start + millis(USUAL_SKEW));
        if is_far && matches!(started, Ok(Err(Skip::Done(_)))) {
            call.report.started_at_a_strange_time(due);
        }
        started
    }

    /// Warns if the holder of the lock does not do this call's work. Returns the success, if the work is done by now.
    async fn explain(&self, call: &JobCall, leaves_at: Option<Moment>) -> Option<JobRun> {
        let clock = self.locks.clock();
        let look = async { Ok::<_, Error>((self.look(call).await?, self.locks.inspect(&self.lock.0.key).await?)) };
        let ((ledger, orders), info) = clock.timeout_at(clock.now() + LAST_LOOK, look).await?.ok()?;
        if let Some(done) = call.done_in(&ledger) {
            return Some(done);
        }
        match running(&ledger, &info) {
            Some(run) if is_for_other_work(run, call) => call.report.blocked(Some(run)),
            _ if self.waits && leaves_at.is_some_and(|at| at <= clock.now()) => call.report.left_for_the_next_time(),
            None if call.occasion.is_some() => {
                let history = outlook::history(call.notes.name.clone(), call.timetable(&ledger, &orders).facts);
                if let Some(overdue_at) = history.overdue_at
                    && overdue_at <= clock.wall()
                {
                    call.report.blocked_and_overdue(millis_at(overdue_at));
                }
            }
            _ => {}
        }
        None
    }
}

/// A command leaves when the next one starts, or the commands would pile up behind a run that hangs.
fn next_command_at(call: &JobCall) -> Option<Moment> {
    if call.rules.is_forced { None } else { Some(call.moment_at(scheduled_span(call)?.end)) }
}

/// The call's period, if it comes from a cron schedule.
fn scheduled_span(call: &JobCall) -> Option<Span> {
    if call.rules.period.as_ref()?.is_schedule() { call.span() } else { None }
}
