//! Unique ids from a worker id and the clock, without a request per id: `cargo run --example worker_ids`
//!
//! It takes seven seconds, because a new worker first waits until the ids of its predecessor are in the past.

use dlocks::{LockGuard, Locks};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant, UNIX_EPOCH};

type Error = Box<dyn std::error::Error + Send + Sync>;

const TTL: Duration = Duration::from_secs(5);
const CLOCK_SKEW: Duration = Duration::from_secs(2); // the most that two machines' clocks differ
const EPOCH: Duration = Duration::from_secs(1_735_689_600); // 2025

pub(crate) struct Ids {
    locks: Locks,
    workers: u64,
    worker: Option<(u64, LockGuard)>,
    usable_from: Instant,
    last: u64,
}

impl Ids {
    pub(crate) fn new(locks: Locks, workers: u64) -> Self {
        assert!((1..=1_024).contains(&workers));
        Self { locks, workers, worker: None, usable_from: Instant::now(), last: 0 }
    }

    /// Returns 41 bits of milliseconds, 12 of a counter, and 10 of the worker id.
    pub(crate) async fn next(&mut self) -> Result<u64, Error> {
        loop {
            if Instant::now() < self.usable_from {
                tokio::time::sleep_until(self.usable_from.into()).await; // a cancelled call keeps the lock
            }
            // Read the clock before you check the lock.
            let now = u64::try_from((UNIX_EPOCH + EPOCH).elapsed()?.as_millis())?;
            let next = (self.last + 1).max(now << 12);
            match &self.worker {
                Some((worker, guard)) if guard.is_valid() && next >> 12 == now => {
                    self.last = next;
                    return Ok(next << 10 | worker);
                }
                Some((_, guard)) if guard.is_valid() => tokio::time::sleep(Duration::from_millis(1)).await,
                _ => self.worker = Some(self.claim().await?),
            }
        }
    }

    async fn claim(&mut self) -> Result<(u64, LockGuard), Error> {
        let first = RandomState::new().hash_one(()) % self.workers;
        for worker in (first..self.workers).chain(0..first) {
            if let Some(guard) = self.locks.lock(format!("worker/{worker}")).ttl(TTL).try_acquire().await? {
                self.usable_from = Instant::now() + guard.ttl() + CLOCK_SKEW;
                return Ok((worker, guard));
            }
        }
        Err("all worker ids are taken".into())
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut ids = Ids::new(dlocks::connect("memory:").await?, 1_024);
    let first = ids.next().await?;
    let second = ids.next().await?;
    println!("the orders have the ids {first} and {second}");
    assert!(first < second);
    Ok(())
}
