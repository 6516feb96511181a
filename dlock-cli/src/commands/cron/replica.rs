//! [`Replica`]: the spawned jobs of the crontab that is in force.

use super::fleet::Fleet;
use super::order::{Order, Peer};
use super::run::{Logged, Run, Runs, log};
use crate::cli::StoreArgs;
use crate::crontab::{CronJob, Crontab};
use crate::exit::Failure;
use crate::{messages, text};
use dlocks::__private::{End, spawn_reporting, union};
use dlocks::__private::{LineOptions, ONLY_STARTED, OpenTime, crontab_line, finish_runs};
use dlocks::backend::locked;
use dlocks::{Job, Locks, SpawnedJob};
use futures_util::FutureExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// How many runs of a job with `overlap` one replica may have. A command that always hangs must not exhaust the
/// machine.
const MOST_OVERLAPPING: usize = 100;

pub(super) struct Replica {
    store: Arc<StoreArgs>,
    tags_output: bool,
    shared: Locks,
    /// A store in memory, for the lines that run on every replica.
    local: Locks,
    spawned: HashMap<String, Spawned>,
    /// The jobs that only finish their present run.
    stopping: JoinSet<()>,
    fleet: Fleet,
    order: Order,
    /// A job's permits for overlapping runs. They outlast its line for as long as such a run does.
    room: HashMap<String, Arc<Semaphore>>,
    runs: Runs,
    has_started: bool,
}

struct Spawned {
    handle: SpawnedJob,
    peer: Arc<Peer>,
    /// Each run reads this, so a new command or variable needs no new task.
    present: Arc<Mutex<Arc<CronJob>>>,
}

impl Replica {
    pub(super) fn new(store: StoreArgs, shared: Locks, local: Locks, tags_output: bool) -> Self {
        Self {
            fleet: Fleet::new(shared.clone()),
            order: Order::default(),
            room: HashMap::new(),
            store: Arc::new(store),
            tags_output,
            shared,
            local,
            spawned: HashMap::new(),
            stopping: JoinSet::new(),
            runs: Runs::default(),
            has_started: false,
        }
    }

    pub(super) fn runs(&self) -> Runs {
        self.runs.clone()
    }

    /// Puts a crontab in force, and lets all present runs continue. Returns the number of its jobs, for a message.
    pub(super) fn load(&mut self, crontab: Crontab) -> Result<String, Failure> {
        let count = crontab.jobs.len();
        // All that can fail comes before the first change.
        let jobs: Vec<_> = crontab.jobs.iter().map(|job| self.job(job)).collect::<dlocks::Result<_>>()?;
        let shared = crontab.jobs.iter().zip(&jobs).filter(|(line, _)| !line.is_local());
        self.fleet.set_jobs(shared.map(|(line, job)| (line.key.clone(), job.clone())).collect());
        let local = crontab.jobs.iter().filter(|line| line.is_local());
        messages::set_jobs_in_memory(local.map(|line| line.key.clone()).collect());
        // A late line must see all others, also if its task starts before they are spawned.
        self.order.set_peers(None);
        let mut earlier = std::mem::take(&mut self.spawned);
        for (line, job) in crontab.jobs.into_iter().zip(jobs) {
            let key = line.key.clone();
            let has_same_times = |spawned: &Spawned| {
                let present = locked(&spawned.present);
                present.schedules == line.schedules && present.options == line.options
            };
            match earlier.remove(&key) {
                Some(spawned) if has_same_times(&spawned) => {
                    *locked(&spawned.present) = Arc::new(line);
                    self.spawned.insert(key, spawned);
                    continue;
                }
                Some(spawned) => self.let_finish(spawned),
                None => {}
            }
            if !(self.has_started && line.schedules.is_empty()) {
                let spawned = self.spawn(line, job)?;
                self.spawned.insert(key, spawned);
            }
        }
        earlier.into_values().for_each(|spawned| self.let_finish(spawned));
        self.order.set_peers(Some(self.spawned.values().map(|spawned| spawned.peer.clone()).collect()));
        self.room.retain(|_, room| Arc::strong_count(room) > 1);
        self.has_started = true;
        Ok(format!("{count} job{}", if count == 1 { "" } else { "s" }))
    }

    fn locks_of(&self, line: &CronJob) -> &Locks {
        if line.is_local() { &self.local } else { &self.shared }
    }

    fn job(&self, line: &CronJob) -> dlocks::Result<Job> {
        let job = self.locks_of(line).job(line.key.as_str());
        let job = if line.schedules.is_empty() { job.once_for("start") } else { job.schedule(union(&line.schedules)?) };
        let job = match line.options.attempts {
            Some(limit) => job.attempts(limit),
            // The command starts after its beginning is recorded. That uses up the only attempt, whatever happens next
            // (rule N5).
            None if line.options.may_overlap => job.attempts(1),
            None => job,
        };
        let job = crontab_line(job, options_of(line));
        job.check().map(|()| job)
    }

    fn spawn(&mut self, line: CronJob, job: Job) -> dlocks::Result<Spawned> {
        let locks = self.locks_of(&line).clone();
        let peer = Arc::new(Peer::new(line.key.clone(), job.clone()));
        let room =
            self.room.entry(line.key.clone()).or_insert_with(|| Arc::new(Semaphore::new(MOST_OVERLAPPING))).clone();
        let mut options = options_of(&line);
        let present = Arc::new(Mutex::new(Arc::new(line)));
        let gate = Gate { present: present.clone(), order: self.order.clone(), room: room.clone() };
        options.gate = Some(Arc::new(move |time| gate.clone().wait(time).boxed()));

        let store = self.store.clone();
        let runs = self.runs.clone();
        let tags_output = self.tags_output;
        let read = present.clone();
        let recorded = job.clone();
        let logged = Arc::new(Logged::nothing());
        let work = move |held| {
            let job = locked(&read).clone();
            let mut run = Run {
                job,
                locks: locks.clone(),
                store: store.clone(),
                held,
                tags_output,
                logged: logged.clone(),
                signals: runs.join(),
            };
            if !run.job.options.may_overlap {
                return async move { run.carry_out().await }.boxed();
            }
            let permit = room.clone().try_acquire_owned().ok();
            tokio::spawn(run.carry_out_overlapping(recorded.clone(), permit));
            std::future::ready(End::Succeeded).boxed()
        };
        Ok(Spawned { handle: spawn_reporting(&crontab_line(job, options), work)?, peer, present })
    }

    fn let_finish(&mut self, spawned: Spawned) {
        while self.stopping.try_join_next().is_some() {}
        // `dlock cron` waits for the store only when it closes its client, with a limit that fits a grace period.
        self.stopping.spawn(async move { finish_runs(&spawned.handle).await });
    }

    /// Starts no further run, and waits for the present ones.
    pub(super) async fn stop(mut self) {
        for spawned in std::mem::take(&mut self.spawned).into_values() {
            self.let_finish(spawned);
        }
        drop(self.fleet);
        while self.stopping.join_next().await.is_some() {}
        self.runs.ended().await;
    }
}

fn options_of(line: &CronJob) -> LineOptions {
    LineOptions {
        late: line.options.late,
        success_detail: line.options.may_overlap.then_some(ONLY_STARTED),
        gate: None,
    }
}

/// What a time that is due waits for, before this replica asks for the job's lock.
#[derive(Clone)]
struct Gate {
    present: Arc<Mutex<Arc<CronJob>>>,
    order: Order,
    room: Arc<Semaphore>,
}

impl Gate {
    async fn wait(self, time: OpenTime) {
        let line = locked(&self.present).clone();
        if line.options.may_overlap && self.room.available_permits() == 0 {
            let message = format!(
                "warning: this replica leaves the run for {} to others, because {MOST_OVERLAPPING} of its earlier \
                 runs are still in progress; `# dlock: timeout=DURATION` ends runs that hang",
                text::time(time.scheduled_at)
            );
            log(&line, &message);
            drop(self.room.acquire().await);
        }
        self.order.wait_for_earlier_lines(&line, time).await;
    }
}
