//! [`Workload`]: the tasks that a benchmark runs and the keys that they lock.

use crate::sample::{Sample, now};
use crate::subject::{Client, Result};
use dlock_core::LocksBuilder;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// A benchmark workload. It specifies the number of tasks, their keys and the hold time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The name in the report.
    pub name: String,
    /// The number of tasks in each process.
    pub tasks: u32,
    /// The keys that the tasks lock.
    pub keys: Keys,
    /// How long a task holds the lock, in microseconds.
    pub work_us: u64,
    /// The number of processes. Each process has its own client.
    pub processes: u32,
}

/// The keys that tasks lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keys {
    /// Each task has its own key.
    Own,
    /// All tasks use the same key.
    One,
}

/// The groups of measurements that can be selected. `crash` measures the recovery after a crash, and `held` measures
/// many idle locks. Each of the other groups is a set of workloads.
pub const GROUPS: [&str; 6] = ["lone", "spread", "crowd", "processes", "crash", "held"];

const LONG_HOLD: Duration = Duration::from_millis(100);

impl Workload {
    fn new(name: impl Into<String>, tasks: u32, keys: Keys) -> Self {
        Self { name: name.into(), tasks, keys, work_us: 0, processes: 1 }
    }

    /// One task and one key: the cost of a lock without contention.
    pub fn lone() -> Self {
        Self::new("1 task × 1 key", 1, Keys::Own)
    }

    /// Each task has its own key.
    pub fn spread(tasks: u32) -> Self {
        Self::new(format!("{tasks} tasks × {tasks} keys"), tasks, Keys::Own)
    }

    /// All tasks use the same key, and each task holds the lock for the duration `work`.
    pub fn crowd(tasks: u32, work: Duration) -> Self {
        let duration = if work.is_zero() { String::new() } else { format!(", {} ms each", work.as_millis()) };
        let work_us = u64::try_from(work.as_micros()).unwrap_or(u64::MAX);
        let plural = if tasks == 1 { "" } else { "s" };
        Self { work_us, ..Self::new(format!("{tasks} task{plural} × 1 key{duration}"), tasks, Keys::One) }
    }

    /// Two tasks hold one key in turn for 100 ms. The result is not their waiting time, but how long the lock is idle
    /// between them.
    pub fn long_holds() -> Self {
        Self::crowd(1, LONG_HOLD).in_processes(2)
    }

    /// Whether the measured times are those from a release to the next acquisition: see
    /// [`long_holds`](Self::long_holds).
    pub fn measures_idle_time(&self) -> bool {
        self.is_contended() && Duration::from_micros(self.work_us) >= LONG_HOLD
    }

    /// Adapts the workload to run in several processes. Each process runs all tasks.
    #[must_use]
    pub fn in_processes(mut self, processes: u32) -> Self {
        self.name = format!("{processes} × {}", self.name);
        self.processes = processes;
        self
    }

    /// Returns a workload with the same number of tasks, all of them in one process.
    #[must_use]
    pub fn in_one_process(&self) -> Self {
        Self { tasks: self.tasks * self.processes, processes: 1, ..self.clone() }
    }

    /// The workload's group, which is one of [`GROUPS`].
    pub fn group(&self) -> &'static str {
        match (self.processes, self.keys) {
            (2.., _) => "processes",
            (_, Keys::One) => "crowd",
            (_, Keys::Own) if self.tasks == 1 => "lone",
            (_, Keys::Own) => "spread",
        }
    }

    /// Whether the tasks compete for the same lock.
    pub fn is_contended(&self) -> bool {
        self.keys == Keys::One && self.tasks * self.processes > 1
    }

    /// The longest time that a task may wait for the lock. In the worst case, each of the other processes gets the lock
    /// first and keeps it for [`LocksBuilder::LOCAL_WINDOW`]. The limit includes 50 ms of slack.
    pub fn wait_limit(&self) -> Duration {
        let per_process = LocksBuilder::LOCAL_WINDOW + Duration::from_micros(self.work_us);
        per_process * self.processes.saturating_sub(1) + Duration::from_millis(50)
    }
}

/// Returns the workloads for a comparison. If `quick` is `true`, returns only the most important ones.
pub fn workloads(quick: bool) -> Vec<Workload> {
    let no_work = Duration::ZERO;
    let work = Duration::from_millis(2);
    if quick {
        return vec![
            Workload::lone(),
            Workload::spread(64),
            Workload::crowd(16, no_work),
            Workload::crowd(64, no_work),
            Workload::crowd(16, work),
            Workload::crowd(16, no_work).in_processes(4),
            Workload::crowd(1, no_work).in_processes(16),
            Workload::long_holds(),
        ];
    }
    let mut all = vec![Workload::lone()];
    all.extend([4, 16, 64].map(Workload::spread));
    all.extend([2, 4, 16, 64, 256].map(|tasks| Workload::crowd(tasks, no_work)));
    all.extend([2, 16, 256].map(|tasks| Workload::crowd(tasks, work)));
    all.push(Workload::crowd(16, no_work).in_processes(4));
    all.push(Workload::crowd(1, no_work).in_processes(16));
    all.push(Workload::long_holds());
    all
}

/// Runs the tasks of one process between the times `from` and `until`. If a task is still waiting at `until`, it
/// acquires and releases the lock one last time.
///
/// # Errors
/// Returns the first error from any task. The other tasks are cancelled.
pub async fn run_workload(
    client: &Arc<dyn Client>,
    workload: &Workload,
    key: &str,
    from: u64,
    until: u64,
) -> Result<Vec<Sample>> {
    let work = Duration::from_micros(workload.work_us);
    let mut tasks: JoinSet<Result<Vec<Sample>>> = JoinSet::new();
    for task in 0..workload.tasks {
        let client = client.clone();
        let key = if workload.keys == Keys::One { key.to_owned() } else { format!("{key}-{task}") };
        tasks.spawn(async move {
            let mut samples = Vec::with_capacity(1024);
            tokio::time::sleep(Duration::from_nanos(from.saturating_sub(now()))).await;
            let mut requested = now();
            while requested < until {
                let lock = client.acquire(&key).await?;
                let acquired = now();
                if !work.is_zero() {
                    tokio::time::sleep(work).await;
                }
                let release_started = now();
                lock.release().await?;
                let released = now();
                samples.push(Sample { task, requested, acquired, release_started, released });
                requested = released;
            }
            Ok(samples)
        });
    }
    let mut all = Vec::new();
    while let Some(samples) = tasks.join_next().await {
        all.extend(samples??);
    }
    Ok(all)
}
