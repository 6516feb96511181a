//! Jobs that record their runs, and what the model knows of them.

use super::call::Call;
use super::chance::{below, one_in, pick, up_to};
use super::model::{Model, Rule};
use super::notes::Texts;
use super::work::KEYS;
use super::world::{Process, Url, World};
use crate::{Error, ErrorKind, Held, Job, JobGuard, JobOutcome, JobRun, Lock, LockKey, Moment, Result, locked};
use std::ops::Range;
use std::time::{Duration, SystemTime};

pub(super) const PERIOD: Duration = Duration::from_secs(5);
/// How long a healthy link needs at most to record a run.
const RECORDING: Duration = Duration::from_millis(250);

/// The ids that may have succeeded before the simulation, oldest first.
const EARLIER_IDS: Range<u64> = 100..100 + Job::REMEMBERED_IDS as u64;
/// Calls ask only for this many of them, which the first successes move to the archive.
const ARCHIVED_IDS: u64 = 3;

pub(super) fn store_earlier_ids(texts: &Texts) {
    let run = |id| format!(r#"{{"n":{id},"a":{id},"s":"succeeded","t":{id},"f":0,"o":"{id}","d":1}}"#);
    let text = format!(r#"{{"v":1,"runs":[{}]}}"#, Vec::from_iter(EARLIER_IDS.rev().map(run)).join(","));
    locked(texts).extend(KEYS.iter().map(|key| (LockKey::new(*key).unwrap(), text.clone())));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    Id(u64),
    Period(u64),
}

impl Occasion {
    pub(super) fn period_at(time: SystemTime) -> u64 {
        time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() / PERIOD.as_secs()
    }

    fn is_earlier(self) -> bool {
        matches!(self, Self::Id(id) if EARLIER_IDS.contains(&id))
    }

    fn select(self, job: Job) -> Job {
        match self {
            Self::Id(id) => job.once_for(id.to_string()),
            Self::Period(number) => {
                job.once_per(PERIOD).due_at(SystemTime::UNIX_EPOCH + PERIOD * u32::try_from(number).unwrap())
            }
        }
    }
}

/// A body that has succeeded while its lock was valid.
pub(super) struct Success {
    call: usize,
    process: Process,
    held: Held,
    pub(super) occasion: Occasion,
    /// The time in which the client must keep trying to record the success.
    rest_of_lease: Range<Moment>,
    /// Whether the call has returned, without an error or a warning.
    is_confirmed: bool,
    /// The calls that have begun the same work later.
    repeated_by: Vec<usize>,
}

impl Success {
    pub(super) fn covers(&self, key: &str, occasion: Occasion) -> bool {
        let is_later =
            matches!((self.occasion, occasion), (Occasion::Period(own), Occasion::Period(other)) if own > other);
        self.held.name() == key && (is_later || self.occasion == occasion)
    }
}

/// What one call wants to have done.
pub(super) struct Task {
    pub(super) lock: Lock,
    pub(super) occasion: Occasion,
    pub(super) is_forced: bool,
}

impl Call {
    pub(super) async fn once(&self) -> Result<()> {
        // Some callers are late.
        let due = self.clock().wall() - up_to(pick(&[1, 8_000]));
        let occasion = pick(&[Occasion::Id(below(3)), Occasion::Period(Occasion::period_at(due))]);
        let is_earlier = self.world.has_earlier_ids && one_in(5);
        let occasion = if is_earlier { Occasion::Id(EARLIER_IDS.start + below(ARCHIVED_IDS)) } else { occasion };
        let task = Task { lock: self.lock(pick(KEYS)), occasion, is_forced: one_in(10) };
        let mut job = self.process.locks.job(&task.lock);
        // A caller that is neither late nor near the next period need not name its time.
        let is_on_time = occasion == Occasion::Period(Occasion::period_at(self.clock().wall()))
            && occasion == Occasion::Period(Occasion::period_at(self.clock().wall() + PERIOD / 10));
        job = if is_on_time { job.once_per(PERIOD) } else { occasion.select(job) };
        let is_done = self.world.model().successes.iter().any(|success| success.covers(&task.lock.0.key, occasion));
        self.meet_if(Rule::BodyRunsOnce, is_done);
        let waits = task.lock.0.wait_at_most.is_some() || one_in(2);
        job = if waits { job.wait() } else { job };
        job = if task.is_forced { job.force() } else { job };
        self.note(format_args!("wants {} for {occasion:?}; forced: {}", task.lock.0.key, task.is_forced));
        let outcome = if one_in(2) { self.run_job(&task, &job).await? } else { self.begin_job(&task, &job).await? };
        match outcome {
            JobOutcome::Ran(()) => self.world.model().confirm_success(self.number),
            JobOutcome::AlreadyDone(run) => self.check_skip(&task, &run),
            JobOutcome::RunningElsewhere(_) if waits => self.violation(Rule::OnlyDoneWorkIsSkipped, "has not waited"),
            JobOutcome::RunningElsewhere(_) => {}
        }
        Ok(())
    }

    async fn run_job(&self, task: &Task, job: &Job) -> Result<JobOutcome<()>> {
        let body = async |held: Held| {
            self.job_begins(task, &held);
            self.work_under(std::slice::from_ref(&held)).await;
            self.job_ends(task, held)
        };
        self.impatiently(job.run(body)).await
    }

    /// Does what a blocking program does, whose work can't be dropped.
    async fn begin_job(&self, task: &Task, job: &Job) -> Result<JobOutcome<()>> {
        let for_archive = if self.world.has_earlier_ids { 3 } else { 0 };
        let limit = task.lock.0.wait_at_most.map_or(Duration::MAX, |limit| limit + self.requests(8 + for_archive));
        super::faults::outlast_lease(&self.world, &self.process);
        let guard: JobGuard = match self.wait(self.within(limit, job.begin())).await?.ran() {
            Ok(guard) => guard,
            Err(skipped) => return Ok(skipped),
        };
        self.job_begins(task, &guard);
        self.work().await;
        match self.job_ends(task, guard.held()) {
            Ok(()) => self.impatiently(guard.succeed()).await.map(JobOutcome::Ran),
            Err(error) if one_in(2) => guard.fail("by chance").await.and(Err(error)),
            Err(error) => Err(error),
        }
    }

    pub(super) fn job_begins(&self, task: &Task, held: &Held) {
        self.acquired(&task.lock, held);
        let mut model = self.world.model();
        if let Occasion::Period(period) = task.occasion {
            let now = Occasion::period_at(self.clock().wall());
            model.meet_if(Rule::RunCountsForItsPeriod, now > period);
            if held.scheduled_at().map(Occasion::period_at) != Some(period) {
                let what = format_args!("call {} runs for {:?} instead of {period}", self.number, held.scheduled_at());
                model.violation(Rule::RunCountsForItsPeriod, what);
            }
        }
        if task.occasion.is_earlier() && !task.is_forced {
            model.violation(Rule::BodyRunsOnce, format_args!("call {} repeats {:?}", self.number, task.occasion));
        }
        if !task.is_forced && !model.dead.contains(&self.process.id) && !model.broken.contains(&held.holder()) {
            let earlier = model.successes.iter_mut().filter(|success| success.covers(held.name(), task.occasion));
            earlier.for_each(|success| success.repeated_by.push(self.number));
        }
    }

    pub(super) fn job_ends(&self, task: &Task, held: Held) -> Result<()> {
        if one_in(3) {
            return Err(Error::new(ErrorKind::Unexpected, "the work has failed"));
        }
        self.note("has succeeded");
        self.world.model().successes.push(Success {
            call: self.number,
            process: self.process.clone(),
            occasion: task.occasion,
            rest_of_lease: self.clock().now()..held.valid_until(),
            held,
            is_confirmed: false,
            repeated_by: Vec::new(),
        });
        Ok(())
    }

    fn check_skip(&self, task: &Task, run: &JobRun) {
        self.world.model().meet(Rule::OnlyDoneWorkIsSkipped);
        let is_it =
            |success: &Success| success.covers(&task.lock.0.key, task.occasion) && success.held.token() == run.token;
        if task.is_forced || !(task.occasion.is_earlier() || self.world.model().successes.iter().any(is_it)) {
            self.violation(Rule::OnlyDoneWorkIsSkipped, format_args!("got {run:?}"));
        }
    }
}

impl World {
    /// A new client with this URL must find each confirmed success.
    pub(super) async fn check_that_jobs_stay_done(&self, url: Url) {
        let locks = self.client(self.operator.clone(), url).locks;
        let confirmed: Vec<_> = {
            let model = self.model();
            let confirmed = model.successes.iter().filter(|success| success.is_confirmed);
            confirmed.map(|success| (success.call, success.held.clone(), success.occasion)).collect()
        };
        let earlier = if self.has_earlier_ids { ARCHIVED_IDS } else { 0 };
        for (key, id) in KEYS.iter().flat_map(|key| (0..earlier).map(move |id| (*key, EARLIER_IDS.start + id))) {
            if Occasion::Id(id).select(locks.job(key)).done().await.unwrap().is_none() {
                self.model().violation(Rule::JobStaysDone, format_args!("the URL {url:?} lacks the id {id} of {key}"));
            }
        }
        for (call, held, occasion) in confirmed {
            let job = occasion.select(locks.job(held.name()));
            let run = job.history().await.unwrap().runs.into_iter().find(|run| run.token == held.token());
            let recorded = run.and_then(|run| run.period).map(Occasion::period_at).map(Occasion::Period);
            if recorded.is_some_and(|recorded| recorded != occasion) {
                let what = format_args!("the run of call {call} for {occasion:?} is recorded for {recorded:?}");
                self.model().violation(Rule::RunCountsForItsPeriod, what);
            }
            self.model().meet(Rule::JobStaysDone);
            if job.done().await.unwrap().is_none() {
                self.model()
                    .violation(Rule::JobStaysDone, format_args!("the URL {url:?} lacks the run of call {call}"));
            }
        }
    }
}

impl Model {
    fn confirm_success(&mut self, call: usize) {
        if let Some(index) = self.successes.iter().position(|success| success.call == call) {
            let held = self.successes[index].held.clone();
            self.successes[index].is_confirmed = !self.was_warned(&held, "not recorded");
        }
    }

    /// The manual allows a repeat after a crash. With a warning, it allows one after a lost lock, and after an outage
    /// that outlasts the lease.
    pub(super) fn judge_jobs(&mut self, op_timeout: Duration) {
        for success in std::mem::take(&mut self.successes) {
            let Success { process, held, occasion, rest_of_lease, is_confirmed, repeated_by, .. } = success;
            // A request that a fault has swallowed takes its whole time limit, and a pause of up to a second follows.
            let outage = process.host.trouble_within(rest_of_lease.clone(), op_timeout + Duration::from_secs(1));
            let has_outlasted = outage + RECORDING >= rest_of_lease.end.since(rest_of_lease.start);
            let was_lost = has_outlasted || self.broken.contains(&held.holder());
            let is_allowed = self.dead.contains(&process.id) || was_lost && self.was_warned(&held, "not recorded");
            if !repeated_by.is_empty() && (is_confirmed || !is_allowed) {
                let what = format!("{occasion:?} of {} was repeated by the calls {repeated_by:?}", held.key());
                self.violation(Rule::BodyRunsOnce, what);
            }
        }
    }
}
