//! [`Report`]: the events and metrics of one call of a job.

use super::call::Skip;
use super::timetable::Wait;
use crate::client::metrics::ClientMetrics;
use crate::job_formats::ledger::{Occasion, Run};
use crate::time::millis::time_at;
use crate::{Error, FencingToken, LockKey, RunState};
use std::time::Duration;

#[derive(Clone)]
pub(super) struct Report {
    key: LockKey,
    id: Option<String>,
    /// The beginning of the period.
    period: Option<String>,
    metrics: ClientMetrics,
}

macro_rules! event {
    ($level:ident, $this:expr, $($rest:tt)*) => {
        tracing::$level!(key = %$this.key, id = $this.id.as_deref(), period = $this.period.as_deref(), $($rest)*)
    };
}

impl Report {
    pub(super) fn new(key: LockKey, occasion: Option<&Occasion>, metrics: ClientMetrics) -> Self {
        let id = occasion.and_then(Occasion::id).map(str::to_owned);
        let period = occasion.and_then(Occasion::span).map(|period| rfc3339(period.start));
        Self { key, id, period, metrics }
    }

    pub(super) fn started(&self, token: FencingToken) {
        event!(info, self, %token, "the job has begun");
    }

    /// `error` is for the log alone, because it may contain secrets.
    pub(super) fn ended(&self, run: &Run, error: Option<&str>) {
        let token = run.token;
        let took = Duration::from_millis(run.took().unwrap_or_default());
        let error = error.or(run.detail.as_deref());
        match run.state {
            RunState::Succeeded => {
                self.metrics.job("succeeded");
                event!(info, self, %token, ?took, "the job has succeeded");
            }
            RunState::Failed => {
                self.metrics.job("failed");
                event!(warn, self, %token, ?took, error, "the job has failed");
            }
            _ if run.has_started() => {
                self.metrics.job("cancelled");
                event!(warn, self, %token, ?took, error, "the job was cancelled");
            }
            _ => event!(debug, self, %token, "the job was cancelled before its work began"),
        }
    }

    pub(super) fn skipped(&self, skip: &Skip) {
        match skip {
            Skip::Done(run) => {
                self.metrics.job("already_done");
                event!(info, self, by = run.label, "the job is already done");
            }
            Skip::Elsewhere(info) => {
                self.metrics.job("running_elsewhere");
                let by = info.holders.first().and_then(|holder| holder.label.as_deref());
                event!(info, self, by, "the job is running elsewhere");
            }
            Skip::OutOfAttempts(error) => {
                self.metrics.job("out_of_attempts");
                event!(warn, self, error = error.message(), "the job is given up");
            }
            Skip::Paused(error) => {
                self.metrics.job("paused");
                event!(warn, self, error = error.message(), "the job is paused");
            }
        }
    }

    pub(super) fn waiting(&self, wait: Wait) {
        match wait {
            Wait::TooLate => event!(warn, self, "the job has missed its time, because it is later than late= allows"),
            Wait::NotBefore(u64::MAX) => {
                event!(info, self, "the job was forgotten, so this replica does not start it again")
            }
            Wait::Covered => event!(info, self, "the job is skipped, because it was paused at the scheduled time"),
            Wait::NotBefore(due) => event!(info, self, due = rfc3339(due), "the job waits for its first time"),
            Wait::Backoff { time, is_brake: false, .. } => {
                event!(info, self, ?time, "the job backs off after a failure")
            }
            Wait::Backoff { time, is_brake: true, .. } => event!(
                warn,
                self,
                ?time,
                "the job is slowed down, because its runs are interrupted again and again; check whether the work \
                 ends its own process"
            ),
        }
    }

    pub(super) fn took_over(&self, crashed: &Run) {
        self.metrics.job("never_ended");
        event!(warn, self, by = crashed.label.as_deref(), "the job's previous run has started and never ended");
    }

    pub(super) fn trying_again(&self, error: &Error) {
        event!(warn, self, error = %error.chain(), "could not begin the job; trying again");
    }

    pub(super) fn plan_unchecked(&self, error: &Error) {
        event!(debug, self, error = %error.chain(), "could not check the job's stored schedule");
    }

    pub(super) fn skipped_for_the_future(&self, done: &Run) {
        event!(
            warn,
            self,
            by = done.label.as_deref(),
            "the job is skipped because of a run in the future; correct the clock that is wrong, and forget the job"
        );
    }

    pub(super) fn skipped_for_another_period(&self, done: &Run, length: Duration) {
        event!(
            warn,
            self,
            by = done.label.as_deref(),
            length = %humantime::format_duration(length),
            "the job is skipped because of a success with another length of period; give each period its own key"
        );
    }

    pub(super) fn skipped_for_another_schedule(&self, done: &Run) {
        event!(
            warn,
            self,
            by = done.label.as_deref(),
            began = rfc3339(done.started),
            "the job is skipped, because a success under another schedule stands in for this run"
        );
    }

    pub(super) fn dropped(&self, time: u64) {
        event!(warn, self, missed = rfc3339(time), "the job has missed a run of its earlier schedule");
    }

    pub(super) fn week_begins_on_monday(&self) {
        event!(
            warn,
            self,
            "a period of @weekly begins on Monday, but cron fires it on Sunday; write week or '0 0 * * 0'"
        );
    }

    pub(super) fn started_at_a_strange_time(&self, time: u64) {
        event!(
            warn,
            self,
            started = rfc3339(time),
            "the job is skipped, because it was started far from any scheduled time; give dlock the same schedule and \
             time zone as your scheduler"
        );
    }

    /// `run` holds the lock.
    pub(super) fn blocked(&self, run: Option<&Run>) {
        let began = run.map(|run| rfc3339(run.started));
        let other = if self.id.is_some() { "another id" } else { "an earlier period" };
        event!(
            warn,
            self,
            began,
            "the job is skipped, because an earlier run still holds its lock, and is for {other}"
        );
    }

    pub(super) fn stood_by_in_vain(&self) {
        event!(
            warn,
            self,
            "this replica has waited for the job through a whole period; an earlier run still holds its lock, or \
             another replica has started this run late"
        );
    }

    pub(super) fn blocked_and_overdue(&self, since: u64) {
        event!(warn, self, since = rfc3339(since), "the job is overdue, and skipped because others hold its lock");
    }

    pub(super) fn left_for_the_next_time(&self) {
        event!(warn, self, "the job is skipped, because its next run is due, and others still hold its lock");
    }

    pub(super) fn overdue(&self) {
        event!(warn, self, "the job had no success for a whole period, and runs only the current one");
    }

    pub(super) fn overrun(&self) {
        event!(warn, self, "the job's run has lasted through the whole next period");
    }
}

/// The formatter fails after the year 9999.
pub(super) fn rfc3339(time: u64) -> String {
    const LAST: u64 = 253_402_300_799_000;
    humantime::format_rfc3339_millis(time_at(time.min(LAST))).to_string()
}
