//! [`Replica`]: the spawned jobs of the crontab that is in force.

use super::line::{Line, Runs};
use super::removed::Removed;
use crate::cli::StoreArgs;
use crate::crontab::{CronJob, Crontab};
use crate::exit::Failure;
use dlocks::backend::locked;
use dlocks::internal::{as_crontab_line, spawn_reporting, union};
use dlocks::{Job, Locks, SpawnedJob};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::task::JoinSet;

pub(super) struct Replica {
    store: StoreArgs,
    shared: Locks,
    /// A store in memory, for the lines that run on every replica.
    local: Locks,
    spawned: HashMap<String, Spawned>,
    /// The jobs that only finish their present run.
    stopping: JoinSet<()>,
    removed: Removed,
    runs: Runs,
    has_started: bool,
}

struct Spawned {
    handle: SpawnedJob,
    /// Each run reads this, so a new command or variable needs no new task.
    present: Arc<Mutex<Arc<CronJob>>>,
}

impl Replica {
    pub(super) fn new(store: StoreArgs, shared: Locks, local: Locks) -> Self {
        Self {
            removed: Removed::new(shared.clone()),
            store,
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
        let shared_keys = crontab.jobs.iter().filter(|job| !job.is_local()).map(|job| job.key.clone());
        self.removed.keep_only(shared_keys.collect());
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
                let spawned = self.spawn(line, &job)?;
                self.spawned.insert(key, spawned);
            }
        }
        earlier.into_values().for_each(|spawned| self.let_finish(spawned));
        self.has_started = true;
        Ok(format!("{count} job{}", if count == 1 { "" } else { "s" }))
    }

    fn locks_of(&self, line: &CronJob) -> &Locks {
        if line.is_local() { &self.local } else { &self.shared }
    }

    fn job(&self, line: &CronJob) -> dlocks::Result<Job> {
        let job = self.locks_of(line).job(line.key.as_str());
        let job = if line.schedules.is_empty() { job.once_for("start") } else { job.schedule(union(&line.schedules)?) };
        let job = as_crontab_line(line.options.attempts.into_iter().fold(job, Job::attempts));
        job.check().map(|()| job)
    }

    fn spawn(&self, line: CronJob, job: &Job) -> dlocks::Result<Spawned> {
        let locks = self.locks_of(&line).clone();
        let store = Arc::new(self.store.clone());
        let runs = self.runs.clone();
        let present = Arc::new(Mutex::new(Arc::new(line)));
        let read = present.clone();
        let work = move |held| {
            let line = Line { job: locked(&read).clone(), locks: locks.clone(), store: store.clone(), held };
            Box::pin(line.run(runs.join()))
        };
        Ok(Spawned { handle: spawn_reporting(job, work)?, present })
    }

    fn let_finish(&mut self, spawned: Spawned) {
        while self.stopping.try_join_next().is_some() {}
        let line = locked(&spawned.present).clone();
        let removed = self.removed.clone();
        self.stopping.spawn(async move {
            // Each failed run is already reported.
            let _ = spawned.handle.stop().await;
            if !line.is_local() {
                removed.notice(&line.key).await;
            }
        });
    }

    /// Starts no further run, and waits for the present ones.
    pub(super) async fn stop(mut self) {
        for spawned in self.spawned.into_values() {
            self.stopping.spawn(async move { drop(spawned.handle.stop().await) });
        }
        while self.stopping.join_next().await.is_some() {}
    }
}
