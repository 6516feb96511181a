//! [`Operation`]: how a task acquires and uses a lock.

use super::keys::{self, Usage};
use crate::history::Mode;
use dlocks::{Lock, Locks};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

/// The longest TTL that workers request. No lock is parked for longer.
pub const LONGEST_TTL: Duration = Duration::from_secs(3);

/// The TTL of the pieces, and of the clients.
pub(super) const USUAL_TTL: Duration = Duration::from_secs(1);

/// How long the tasks of a burst wait for the lock.
const BURST_WAIT: Duration = Duration::from_millis(1_500);

/// A randomly chosen operation. It determines how a task acquires and uses a lock.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) key: &'static str,
    pub(super) mode: Mode,
    pub(super) ttl: Duration,
    pub(super) margin: Duration,
    pub(super) max_hold: Option<Duration>,
    pub(super) at_least: Option<Duration>,
    pub(super) label: Option<String>,
    pub(super) wait: Wait,
    pub(super) writes: u32,
    /// How long the task waits before each read. The task waits half as long before each write.
    pub(super) work: Duration,
    /// How long the task waits between checking its lock and sending a request. The lock may be lost during this time.
    pub(super) delay_after_check: Duration,
    /// `true` if the task calls `release`, and `false` if it only drops the guard.
    pub(super) releases: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    Try,
    Forever,
    AtMost(Duration),
    CancelAfter(Duration),
}

impl Operation {
    pub(super) fn random(rng: &mut ChaCha8Rng) -> Self {
        let (key, usage) = keys::PLAIN[rng.random_range(0..keys::PLAIN.len())];
        let mode = match usage {
            Usage::Exclusive => Mode::Exclusive,
            Usage::ReadersAndWriters if rng.random_bool(0.6) => Mode::Shared,
            Usage::ReadersAndWriters => Mode::Exclusive,
            Usage::TwoPermits => Mode::Permit(if rng.random_bool(0.15) { 1 } else { 2 }),
        };
        // A client's tasks can pass a lock to each other only if they use the same TTL (rule T5). So most operations
        // use a TTL of one second.
        let ttl = if rng.random_bool(0.6) { 1_000 } else { [50, 300, 600, 1_500, 3_000][rng.random_range(0..5)] };
        let wait = match rng.random_range(0..10) {
            0..2 => Wait::Try,
            2..6 => Wait::Forever,
            6..8 => Wait::AtMost(Duration::from_millis(rng.random_range(20..3_000))),
            _ => Wait::CancelAfter(Duration::from_millis(rng.random_range(0..1_000))),
        };
        // Some operations take longer than the TTL, so their lease must be renewed.
        let (writes, longest_work) = if rng.random_bool(0.12) { (6, ttl / 3) } else { (rng.random_range(1..4), 20) };
        let work = Duration::from_millis(rng.random_range(0..longest_work.max(2)));
        let delay_after_check = Duration::from_millis(if rng.random_bool(0.2) { rng.random_range(0..200) } else { 0 });
        let releases = rng.random_bool(0.85);
        let ttl = Duration::from_millis(ttl);
        let margin = if rng.random_bool(0.2) { ttl / [3, 10][rng.random_range(0..2)] } else { Duration::ZERO };
        let max_hold = rng.random_bool(0.1).then(|| Duration::from_millis(rng.random_range(1..1_500)));
        let label = rng.random_bool(0.3).then(|| format!("request {}", rng.random::<u32>()));
        Self {
            key,
            mode,
            ttl,
            margin,
            max_hold,
            at_least: None,
            label,
            wait,
            writes,
            work,
            delay_after_check,
            releases,
        }
    }

    /// A random exclusive operation with the usual TTL, for the pieces.
    pub(super) fn on(key: &'static str, rng: &mut ChaCha8Rng) -> Self {
        let random = Self::random(rng);
        let margin = random.margin.min(USUAL_TTL / 3);
        Self { key, mode: Mode::Exclusive, ttl: USUAL_TTL, margin, work: random.work.min(USUAL_TTL / 5), ..random }
    }

    /// Limits the wait. Each holder of a parked lock keeps it for seconds, so a queue of patient waiters would never
    /// get shorter.
    pub(super) fn impatient(self) -> Self {
        let wait = if matches!(self.wait, Wait::Forever) { Wait::Try } else { self.wait };
        Self { wait, ..self }
    }

    /// Returns `None` if the operation cancels the call before its end.
    pub(super) async fn unless_cancelled<T>(&self, call: impl Future<Output = T> + Send) -> Option<T> {
        match self.wait {
            Wait::CancelAfter(after) => tokio::time::timeout(after, call).await.ok(),
            _ => Some(call.await),
        }
    }

    /// An operation of a burst, which takes the lock and releases it at once.
    pub(super) fn of_burst(mode: Mode, task: u32) -> Self {
        Self {
            key: keys::BURST,
            mode,
            ttl: LONGEST_TTL,
            margin: Duration::ZERO,
            max_hold: None,
            at_least: None,
            label: Some(format!("task {task}")),
            wait: Wait::CancelAfter(BURST_WAIT),
            writes: 0,
            work: Duration::ZERO,
            delay_after_check: Duration::ZERO,
            releases: true,
        }
    }

    pub(super) fn lock(&self, locks: &Locks) -> Lock {
        let lock = locks.lock(self.key).ttl(self.ttl).margin(self.margin);
        let lock = self.max_hold.into_iter().fold(lock, Lock::max_hold);
        let lock = self.at_least.into_iter().fold(lock, Lock::at_least);
        let lock = self.label.iter().fold(lock, Lock::label);
        let lock = match self.mode {
            Mode::Exclusive => lock,
            Mode::Shared => lock.shared(),
            Mode::Permit(limit) => lock.permits(limit),
        };
        match self.wait {
            Wait::AtMost(limit) => lock.wait_at_most(limit),
            _ => lock,
        }
    }
}
