//! Deployments and operators around a spawned job. Each call has a job of its own, so it knows which times are due.

use super::call::Call;
use super::chance::{below, one_in, pick, up_to};
use super::jobs::PERIOD;
use super::model::Rule;
use crate::time::millis::{Millis, millis, millis_at};
use crate::{Held, Job, Result, SpawnedJob, locked};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

const OTHER_PERIOD: Duration = Duration::from_secs(4);
/// How long healthy clients need at most to start a run, or to record one.
const SOON: Duration = Duration::from_millis(1_500);

#[derive(Clone, Debug)]
struct Run {
    /// From the scheduled time to the next one.
    period: Range<Millis>,
    started: Millis,
    has_succeeded: bool,
}

/// The replicas of one job.
#[derive(Clone)]
struct Fleet {
    call: Call,
    key: String,
    runs: Arc<Mutex<Vec<Run>>>,
    has_started: Arc<Notify>,
}

impl Call {
    pub(super) async fn deploy(&self) -> Result<()> {
        let key = format!("deployed/{}", self.number);
        let fleet = Fleet { call: self.clone(), key, runs: Arc::default(), has_started: Arc::default() };
        match below(3) {
            0 => fleet.replace_replicas().await,
            1 => fleet.change_the_schedule().await,
            _ => fleet.steer().await,
        }
    }
}

impl Fleet {
    fn now(&self) -> Millis {
        millis_at(self.call.clock().wall())
    }

    fn is_calm(&self) -> bool {
        self.call.world.is_calm_since(self.call.began)
    }

    fn job(&self) -> Job {
        self.call.process.locks.job(&self.key)
    }

    /// The work takes up to `longest` milliseconds, and quits if it is told to stop.
    fn spawn(&self, job: &Job, period: Duration, longest: u64) -> Result<SpawnedJob> {
        let fleet = self.clone();
        job.spawn(move |held: Held| {
            let fleet = fleet.clone();
            let scheduled = millis_at(held.scheduled_at().expect("the run has a period"));
            let run = Run { period: scheduled..scheduled + millis(period), started: fleet.now(), has_succeeded: false };
            fleet.call.acquired(&fleet.call.process.locks.lock(&fleet.key), &held);
            fleet.call.note(format_args!("starts {run:?}"));
            fleet.check_start(&run);
            let index = locked(&fleet.runs).len();
            locked(&fleet.runs).push(run);
            fleet.has_started.notify_one();
            async move {
                tokio::select! {
                    biased;
                    () = held.stopping() => return Err("was told to stop"),
                    () = fleet.call.clock().sleep(up_to(longest)) => {}
                }
                locked(&fleet.runs)[index].has_succeeded = held.is_valid();
                Ok(())
            }
        })
    }

    /// A success counts for the nearest time of another schedule. This client knows its own successes even if the store
    /// does not.
    fn check_start(&self, run: &Run) {
        let length = run.period.end - run.period.start;
        let counts = |done: &&Run| {
            let is_near =
                done.period.contains(&run.period.start) && (run.period.start - done.period.start) * 2 <= length;
            done.has_succeeded && (is_near || done.period.start >= run.period.start)
        };
        let done = locked(&self.runs).iter().find(counts).cloned();
        if let Some(done) = done.filter(|_| self.is_calm()) {
            self.call.violation(Rule::ChangedScheduleRepeatsNothing, format_args!("repeats {done:?} as {run:?}"));
        }
    }

    /// Whether a run has started within this time.
    async fn started_within(&self, longest: Duration) -> bool {
        let clock = self.call.clock();
        clock.timeout_at(clock.now() + longest, self.has_started.notified()).await.is_some()
    }

    /// Adds a job, and replaces its replica several times during the first run.
    async fn replace_replicas(&self) -> Result<()> {
        let born = self.now();
        let job = self.job().schedule(PERIOD);
        let mut replica = self.spawn(&job, PERIOD, 1_000)?;
        for longest in [PERIOD + SOON].into_iter().chain([SOON / 5; 3]) {
            if self.started_within(longest).await {
                std::mem::replace(&mut replica, self.spawn(&job, PERIOD, 1_000)?).stop().await?;
            }
        }
        self.call.clock().sleep(SOON * 2).await;
        replica.stop().await?;
        let runs = locked(&self.runs).clone();
        let first = born.next_multiple_of(millis(PERIOD));
        self.call.meet_if(Rule::OnlyDueTimesRun, born < first);
        if let Some(run) = runs.iter().find(|run| run.period.start < first) {
            self.call.violation(Rule::OnlyDueTimesRun, format_args!("was added at {born}, and has started {run:?}"));
        }
        self.call.meet_if(Rule::InterruptionUsesNoAttempt, self.is_calm() && runs.len() > 3);
        if self.is_calm() && !runs.iter().any(|run| run.period.start == first && run.has_succeeded) {
            self.call.violation(Rule::InterruptionUsesNoAttempt, format_args!("has lost {first}: {runs:?}"));
        }
        Ok(())
    }

    /// Lets two schedules run one after the other, or side by side.
    async fn change_the_schedule(&self) -> Result<()> {
        let with_period = |period| if one_in(2) { self.job().schedule(period) } else { self.job().once_per(period) };
        let [old, new] = pick(&[[PERIOD, OTHER_PERIOD], [OTHER_PERIOD, PERIOD]]);
        let first = self.spawn(&with_period(old), old, 1)?;
        self.call.clock().sleep(up_to(7_000)).await;
        self.call.meet_if(Rule::ChangedScheduleRepeatsNothing, self.is_calm() && !locked(&self.runs).is_empty());
        let second = self.spawn(&with_period(new), new, 1)?;
        self.call.clock().sleep(up_to(pick(&[1, 4_000]))).await;
        let stopped = first.stop().await;
        self.call.clock().sleep(up_to(4_000)).await;
        second.stop().await.and(stopped)
    }

    /// Pauses a job over one of its times, resumes it, and asks for that time again.
    async fn steer(&self) -> Result<()> {
        let job = self.job().once_per(PERIOD);
        let replica = self.spawn(&job, PERIOD, 1)?;
        let steered = self.pause_and_retry(&job).await;
        replica.stop().await.and(steered)
    }

    async fn pause_and_retry(&self, job: &Job) -> Result<()> {
        let clock = self.call.clock();
        if !self.started_within(PERIOD).await {
            return Ok(());
        }
        job.pause(None, None).await?;
        let covered = (self.now() + 1).next_multiple_of(millis(PERIOD));
        let has_run = || locked(&self.runs).iter().any(|run| run.period.start == covered);
        clock.sleep(Duration::from_millis(covered.saturating_sub(self.now())) + SOON / 2).await;
        job.resume().await?;
        clock.sleep(SOON / 2).await;
        self.call.meet_if(Rule::PausedTimeDoesNotRun, self.is_calm());
        if has_run() && self.is_calm() {
            let started: Vec<_> = locked(&self.runs).iter().map(|run| run.started).collect();
            self.call
                .violation(Rule::PausedTimeDoesNotRun, format_args!("has run {covered}; it started at {started:?}"));
        }
        let was_open = job.retry().await?;
        clock.sleep(SOON).await;
        self.call.meet_if(Rule::RetryGivesNewAttempts, self.is_calm());
        if self.is_calm() && !(was_open && has_run()) {
            self.call.violation(Rule::RetryGivesNewAttempts, format_args!("has not run {covered} after a retry"));
        }
        Ok(())
    }
}
