//! The settings of locks and jobs. They belong to no client, so they survive a fork.

use crate::error::{Raises, check_parking_time, in_argument, without_panic};
use crate::slot::Guard;
use dlocks::__private::{period_length, utc_offset, zone_name};
use dlocks::{
    Election, Error, ErrorKind, Job, JobGuard, JobOutcome, JobRun, Lock, LockInfo, LockKey, Locks, Period, Result,
    RunState, Shards, Ttl,
};
use pyo3::prelude::*;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Calls a builder's method if the setting has a value.
fn set<B, T>(builder: B, value: Option<T>, method: impl FnOnce(B, T) -> B) -> B {
    match value {
        Some(value) => method(builder, value),
        None => builder,
    }
}

#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub(crate) struct LockSettings {
    key: String,
    ttl: Option<Duration>,
    wait_at_most: Option<Duration>,
    shared: bool,
    permits: Option<u32>,
    max_hold: Option<Duration>,
    at_least: Option<Duration>,
    margin: Option<Duration>,
    label: Option<String>,
}

#[pymethods]
impl LockSettings {
    #[new]
    #[allow(clippy::too_many_arguments, reason = "they are the keyword arguments of `Locks.lock`")]
    fn new(
        key: String,
        ttl: Option<Duration>,
        wait_at_most: Option<Duration>,
        shared: bool,
        permits: Option<u32>,
        max_hold: Option<Duration>,
        at_least: Option<Duration>,
        margin: Option<Duration>,
        label: Option<String>,
    ) -> Raises<Self> {
        LockKey::new(key.as_str()).map_err(in_argument("key"))?;
        ttl.map(Ttl::new).transpose().map_err(in_argument("ttl"))?;
        at_least.map(|time| check_parking_time("at_least", time)).transpose()?;
        Ok(Self { key, ttl, wait_at_most, shared, permits, max_hold, at_least, margin, label })
    }
}

impl LockSettings {
    fn lock(&self, locks: &Locks) -> Lock {
        let lock = locks.lock(&self.key);
        let lock = if self.shared { lock.shared() } else { lock };
        let lock = set(lock, self.ttl, Lock::ttl);
        let lock = set(lock, self.wait_at_most, Lock::wait_at_most);
        let lock = set(lock, self.permits, Lock::permits);
        let lock = set(lock, self.max_hold, Lock::max_hold);
        let lock = set(lock, self.at_least, Lock::at_least);
        let lock = set(lock, self.margin, Lock::margin);
        set(lock, self.label.as_deref(), Lock::label)
    }

    /// Checks the TTL alone first, so that the error names the right argument.
    pub(crate) fn check_margin(&self, locks: &Locks) -> Result<()> {
        let lock = set(locks.lock(&self.key), self.ttl, Lock::ttl);
        lock.requested_ttl()?;
        set(lock, self.margin, Lock::margin).requested_ttl().map(drop).map_err(in_argument("margin"))
    }

    pub(crate) fn election(&self, locks: &Locks) -> Election {
        let election = set(locks.election(&self.key), self.ttl, Election::ttl);
        let election = set(election, self.max_hold, Election::max_hold);
        set(election, self.margin, Election::margin)
    }

    pub(crate) fn shards(&self, locks: &Locks, count: usize) -> Shards {
        let shards = set(locks.shards(&self.key, count), self.ttl, Shards::ttl);
        let shards = set(shards, self.max_hold, Shards::max_hold);
        set(shards, self.margin, Shards::margin)
    }
}

/// What a call acquires.
#[pyclass(frozen)]
#[derive(Clone)]
pub(crate) struct Target(Arc<Choice>);

enum Choice {
    One(LockSettings),
    All(Vec<LockSettings>),
    Any(Vec<LockSettings>),
}

#[pymethods]
impl Target {
    #[staticmethod]
    fn one(lock: LockSettings) -> Self {
        Self(Arc::new(Choice::One(lock)))
    }

    #[staticmethod]
    fn all(locks: Vec<LockSettings>) -> Self {
        Self(Arc::new(Choice::All(locks)))
    }

    #[staticmethod]
    fn any(locks: Vec<LockSettings>) -> Self {
        Self(Arc::new(Choice::Any(locks)))
    }
}

fn each(parts: &[LockSettings], locks: &Locks) -> Vec<Lock> {
    parts.iter().map(|part| part.lock(locks)).collect()
}

impl Target {
    /// Whether the target asks for this key only as a reader.
    pub(crate) fn shares(&self, key: &str) -> bool {
        match &*self.0 {
            Choice::One(lock) => lock.shared,
            Choice::All(parts) | Choice::Any(parts) => parts.iter().all(|part| part.key != key || part.shared),
        }
    }

    pub(crate) fn permits(&self, key: &str) -> Option<u32> {
        match &*self.0 {
            Choice::One(lock) => lock.permits,
            Choice::All(parts) | Choice::Any(parts) => parts.iter().find(|part| part.key == key)?.permits,
        }
    }

    pub(crate) async fn acquire(&self, locks: &Locks) -> Result<Guard> {
        match &*self.0 {
            Choice::One(lock) => lock.lock(locks).acquire().await.map(Guard::One),
            Choice::All(parts) => Box::pin(locks.all(each(parts, locks)).acquire()).await.map(Guard::All),
            Choice::Any(parts) => Box::pin(locks.any(each(parts, locks)).acquire()).await.map(Guard::One),
        }
    }

    pub(crate) async fn try_acquire(&self, locks: &Locks) -> Result<Option<Guard>> {
        Ok(match &*self.0 {
            Choice::One(lock) => lock.lock(locks).try_acquire().await?.map(Guard::One),
            Choice::All(parts) => Box::pin(locks.all(each(parts, locks)).try_acquire()).await?.map(Guard::All),
            Choice::Any(parts) => Box::pin(locks.any(each(parts, locks)).try_acquire()).await?.map(Guard::One),
        })
    }
}

#[pyclass(frozen, from_py_object)]
#[derive(Clone)]
pub(crate) struct JobSettings {
    lock: LockSettings,
    schedule: Option<Period>,
    once_per: Option<Period>,
    once_for: Option<String>,
    attempts: Option<u32>,
    wait: bool,
    force: bool,
    max_hold_from_history: bool,
}

fn period(argument: &str, text: &str, time_zone: Option<&str>) -> Result<Period> {
    let period: Period = text.parse().map_err(in_argument(argument))?;
    let Some(name) = time_zone else { return Ok(period) };
    period.in_time_zone(name).map_err(in_argument("time_zone"))
}

#[pymethods]
impl JobSettings {
    #[new]
    #[allow(clippy::too_many_arguments, reason = "they are the keyword arguments of `Locks.job`")]
    fn new(
        lock: LockSettings,
        schedule: Option<&str>,
        once_per: Option<&str>,
        time_zone: Option<&str>,
        once_for: Option<String>,
        attempts: Option<u32>,
        wait: bool,
        force: bool,
        max_hold_from_history: bool,
    ) -> Raises<Self> {
        let schedule = without_panic(|| schedule.map(|text| period("schedule", text, time_zone)).transpose())?;
        let once_per = without_panic(|| once_per.map(|text| period("once_per", text, time_zone)).transpose())?;
        Ok(Self { lock, schedule, once_per, once_for, attempts, wait, force, max_hold_from_history })
    }

    /// Returns the same settings with another key and id. `Config::check_job` checks them.
    fn renamed(&self, key: String, once_for: Option<String>) -> Self {
        Self { lock: LockSettings { key, ..self.lock.clone() }, once_for, ..self.clone() }
    }

    /// The offset in seconds and the name of the job's time zone. A duration has no zone.
    fn zone_at(&self, time: SystemTime) -> Option<(i32, Option<String>)> {
        let period = self.period()?;
        Some((utc_offset(period, time)?, zone_name(period)))
    }
}

/// A waiter notices within this time that a lease has ended.
const TIME_TO_NOTICE: Duration = Duration::from_secs(2);

impl JobSettings {
    fn period(&self) -> Option<&Period> {
        self.schedule.as_ref().or(self.once_per.as_ref())
    }

    /// Begins a run for a decorated call, whose caller takes a skip for a success. If the job is running, its worker
    /// may be dead, and this call may be the redelivery of its task.
    pub(crate) async fn begin_or_take_over(&self, locks: &Locks) -> Result<JobOutcome<JobGuard>> {
        let now = SystemTime::now();
        let job = self.job(locks).due_at(now);
        let info = match job.begin().await? {
            JobOutcome::RunningElsewhere(info) => info,
            outcome => return Ok(outcome),
        };
        let Some(period) = self.period() else { return job.wait().begin().await };
        // A long run must not block one worker for each call. After one period, the next call can take over.
        let limit = self.time_to_expire(locks, &info)?.min(period_length(period, now)?);
        match job.wait_at_most(limit).begin().await {
            Err(error) if error.kind() == ErrorKind::TimedOut => Ok(JobOutcome::RunningElsewhere(info)),
            begun => begun,
        }
    }

    /// How long it takes until a waiter has the lock, if its holders are dead.
    fn time_to_expire(&self, locks: &Locks, info: &LockInfo) -> Result<Duration> {
        let ttl = self.lock.lock(locks).requested_ttl()?;
        // A ticket, a finished job or another program's value may stay for a day, and is no run of this job.
        let runs = info.holders.iter().filter(|one| one.label.is_some() && !one.is_ticket() && !one.is_finished_job());
        let lease = runs.filter_map(|holder| holder.remaining).max().unwrap_or(ttl);
        let lateness = locks.capabilities().expires_within(ttl).saturating_sub(ttl);
        Ok(lease + lateness + TIME_TO_NOTICE)
    }

    /// Begins a run for a caller whose own block holds the lock. Where the call would wait, it fails with `Deadlock`
    /// and `message`.
    pub(crate) async fn begin_in_own_block(&self, locks: &Locks, message: String) -> Result<JobOutcome<JobGuard>> {
        let job = self.job(locks);
        let refusal = match job.clone().wait_at_most(Duration::ZERO).begin().await {
            Err(error) if error.kind() == ErrorKind::TimedOut => error,
            begun => return begun,
        };
        // Even without `wait`, a call waits behind a run for another id.
        let id = self.once_for.as_deref().map(|id| id.trim().trim_matches(['"', '\'']));
        let is_for_another_id = |run: &JobRun| run.state == RunState::Running && run.id.as_deref() != id;
        let waits = self.wait || (id.is_some() && job.history().await?.runs.first().is_some_and(is_for_another_id));
        match refusal.lock_info() {
            Some(info) if !waits => Ok(JobOutcome::RunningElsewhere(info.clone())),
            _ => Err(Error::new(ErrorKind::Deadlock, message)),
        }
    }

    pub(crate) fn job(&self, locks: &Locks) -> Job {
        let job = set(locks.job(self.lock.lock(locks)), self.schedule.clone(), Job::schedule);
        let job = set(job, self.once_per.clone(), Job::once_per);
        let job = set(job, self.once_for.as_deref(), Job::once_for);
        let job = set(job, self.attempts, Job::attempts);
        let job = if self.wait { job.wait() } else { job };
        let job = if self.force { job.force() } else { job };
        if self.max_hold_from_history { job.max_hold_from_history() } else { job }
    }

    /// Checks the lock alone first, so that the error names the right argument.
    pub(crate) fn check(&self, locks: &Locks) -> Result<()> {
        locks.job(self.lock.lock(locks)).check().map_err(in_argument("key"))?;
        let times = if self.schedule.is_some() { "schedule" } else { "once_per" };
        self.job(locks).check().map_err(in_argument(if self.once_for.is_some() { "once_for" } else { times }))
    }
}
