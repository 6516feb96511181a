//! [`Removed`]: keeps the jobs that have left the crontab from raising an alarm.
//!
//! A job leaves at a reload, or with a new container, which finds it only in the store. Replicas with the earlier file may still run it,
//! which makes it due again. So this replica retires it repeatedly, for as long as a rollout may take.

use crate::crontab::KEYS;
use dlocks::backend::locked;
use dlocks::internal::retire;
use dlocks::{Clock, JobHistory, Locks, Moment};
use futures_util::StreamExt;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const ROLLOUT: Duration = Duration::from_secs(3_600);
const RETIRE_EVERY: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(super) struct Removed {
    locks: Locks,
    keys: Arc<Mutex<Keys>>,
}

#[derive(Default)]
struct Keys {
    /// `None` until the first crontab is in force.
    in_file: Option<HashSet<String>>,
    /// Each removed key, and when its rollout is over.
    removed: HashMap<String, Moment>,
}

impl Removed {
    pub(super) fn new(locks: Locks) -> Self {
        Self { locks, keys: Arc::default() }
    }

    /// Takes the keys of a new crontab. The first call also searches the store for others.
    pub(super) fn keep_only(&self, in_file: HashSet<String>) {
        let mut keys = locked(&self.keys);
        keys.removed.retain(|key, _| !in_file.contains(key));
        if keys.in_file.replace(in_file).is_none() {
            tokio::spawn(self.clone().serve());
        }
    }

    /// Retires a job that is in the store, unless the crontab has it.
    pub(super) async fn notice(&self, key: &str) {
        if locked(&self.keys).add(key) {
            self.retire(key).await;
        }
    }

    async fn serve(self) {
        let mut has_searched = false;
        loop {
            has_searched = has_searched || self.search().await;
            let removed: Vec<_> = locked(&self.keys).removed.keys().cloned().collect();
            for key in removed {
                self.retire(&key).await;
            }
            tokio::time::sleep(RETIRE_EVERY).await;
        }
    }

    /// Returns whether the store has answered.
    async fn search(&self) -> bool {
        let is_due = |job: &JobHistory| job.next_at.or(job.overdue_at).is_some();
        let mut jobs = self.locks.jobs(KEYS);
        while let Some(job) = jobs.next().await {
            match job {
                Ok(job) if is_due(&job) => drop(locked(&self.keys).add(job.key.as_str())),
                Err(error) if error.kind() == dlocks::ErrorKind::Unavailable => return false,
                _ => {}
            }
        }
        true
    }

    async fn retire(&self, key: &str) {
        let Some(until) = locked(&self.keys).removed.get(key).copied() else { return };
        match retire(&self.locks.job(key)).await {
            Ok(()) if Clock::system().now() >= until => drop(locked(&self.keys).removed.remove(key)),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(%key, error = %error.chain(), "could not record that the job has left the crontab")
            }
        }
    }
}

impl Keys {
    fn add(&mut self, key: &str) -> bool {
        let is_removed = self.in_file.as_ref().is_some_and(|in_file| !in_file.contains(key));
        if is_removed {
            self.removed.insert(key.to_owned(), Clock::system().now() + ROLLOUT);
        }
        is_removed
    }
}
