//! [`Tasks`]: the [`Loops`] of a lock in Rust.

use super::rival::AtUrl;
use super::{Keys, Load, Loops};
use async_trait::async_trait;
use dlock_bench::{Client, Result, Sample, Subject, now};
use futures_util::future::try_join_all;
use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, spawn_blocking};

/// More simultaneous logins would overflow the listen queue of a server.
const LOGINS_AT_ONCE: usize = 8;
/// A longer hold checks this often whether the run is over.
const LONGEST_SLEEP: Duration = Duration::from_secs(1);

pub(super) struct Tasks {
    subject: AtUrl,
    clients: Vec<Arc<dyn Client>>,
    run: Arc<Run>,
    running: JoinSet<Result<Vec<Sample>>>,
}

#[derive(Default)]
struct Run {
    key: String,
    grants: AtomicU64,
    is_stopped: AtomicBool,
    /// The held keys of a mix. On one key, the samples show a second holder.
    held: Mutex<HashSet<String>>,
}

impl Tasks {
    pub(super) fn new(subject: AtUrl) -> Self {
        Self { subject, clients: Vec::new(), run: Arc::default(), running: JoinSet::new() }
    }
}

#[async_trait(?Send)]
impl Loops for Tasks {
    async fn start(&mut self, url: &str, key: &str, load: &Load) -> Result<()> {
        let subject = (self.subject)(url, load.tasks);
        // The first client may have to create a table.
        self.clients = vec![connect(&*subject, key, 0).await?];
        for numbers in Vec::from_iter(1..load.clients).chunks(LOGINS_AT_ONCE) {
            self.clients.extend(try_join_all(numbers.iter().map(|number| connect(&*subject, key, *number))).await?);
        }
        self.run = Arc::new(Run { key: key.to_owned(), ..Run::default() });
        for (task, client) in (0..load.clients * load.tasks).zip(self.clients.iter().cycle()) {
            self.running.spawn(self.run.clone().work(task, client.clone(), load.clone()));
        }
        Ok(())
    }

    async fn count(&mut self) -> Result<u64> {
        // Only an error ends a task before the stop.
        if let Some(ended) = self.running.try_join_next() {
            ended??;
        }
        Ok(self.run.grants.load(Relaxed))
    }

    async fn stop(&mut self) -> Result<Vec<Sample>> {
        self.run.is_stopped.store(true, Relaxed);
        let mut samples = Vec::new();
        while let Some(of_task) = self.running.join_next().await {
            samples.extend(of_task??);
        }
        try_join_all(self.clients.iter().map(|client| client.close())).await?;
        self.clients.clear();
        Ok(samples)
    }
}

async fn connect(subject: &dyn Subject, key: &str, number: u32) -> Result<Arc<dyn Client>> {
    let client = subject.client().await?;
    client.acquire(&format!("{key}-{number}")).await?.release().await?;
    Ok(client)
}

impl Run {
    fn next_key(&self, keys: Keys) -> String {
        let (order, chance) = uuid::Uuid::new_v4().as_u64_pair();
        match (keys, chance % 100) {
            (Keys::One, _) | (Keys::Mixed, 0) => self.key.clone(),
            (Keys::Mixed, 1..10) => format!("{}/customer/{}", self.key, chance / 100 % 100),
            (Keys::Reused, _) => format!("{}/customer/{}", self.key, order % 1_000),
            (Keys::Contended, 0..10) => format!("{}/customer/{}", self.key, chance % 100),
            _ => format!("{}/order/{order:016x}", self.key),
        }
    }

    async fn work(self: Arc<Self>, task: u32, client: Arc<dyn Client>, load: Load) -> Result<Vec<Sample>> {
        let held = || self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let is_mixed = load.keys.is_mix();
        let mut samples = Vec::new();
        while !self.is_stopped.load(Relaxed) {
            let key = self.next_key(load.keys);
            let requested = now();
            let lock = client.acquire(&key).await?;
            let acquired = now();
            self.grants.fetch_add(1, Relaxed);
            if is_mixed && !held().insert(key.clone()) {
                return Err(format!("two tasks held {key} at the same time").into());
            }
            self.hold(&load).await?;
            if is_mixed {
                held().remove(&key);
            }
            let release_started = now();
            lock.release().await?;
            samples.push(Sample { task, requested, acquired, release_started, released: now() });
        }
        Ok(samples)
    }

    /// The timer of tokio rounds up to milliseconds. A thread sleeps exactly, but would cost many holders too much CPU
    /// time.
    async fn hold(&self, load: &Load) -> Result<()> {
        if load.keys != Keys::One && !load.hold.is_zero() {
            tokio::time::sleep(load.hold.saturating_sub(Duration::from_micros(500))).await;
            return Ok(());
        }
        let end = Instant::now() + load.hold;
        while Instant::now() < end && !self.is_stopped.load(Relaxed) {
            spawn_blocking(move || std::thread::sleep(LONGEST_SLEEP.min(end - Instant::now()))).await?;
        }
        Ok(())
    }
}
