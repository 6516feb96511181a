//! [`Callers`]: a group of callers that behave alike.

use super::remote::Site;
use super::{SECOND, millis};
use crate::{Lock, LockGuard, Locks};
use futures_util::{StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

#[derive(Clone, Debug)]
pub(super) struct Callers {
    /// The beginning of the group's keys.
    pub(super) name: String,
    pub(super) keys: Keys,
    pub(super) pace: Pace,
    pub(super) patience: Patience,
    pub(super) ttl: Duration,
    pub(super) hold: Duration,
    pub(super) at_least: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Keys {
    New,
    /// Each call has a free key of its own, which another client used last.
    Used,
    /// The callers take turns on this many keys.
    Few(usize),
    Permits(u32),
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Pace {
    PerSecond(u32),
    Burst {
        at: Duration,
        calls: usize,
    },
    Loop {
        tasks: usize,
    },
    /// A buffered stream, which polls none of its calls during a hold.
    Sweep {
        buffer: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Patience {
    Waits(Duration),
    Tries,
    DropsItsTry(Duration),
    DropsItsWait(Duration),
}

/// What has become of one call. The times count from the start of the run.
#[derive(Clone, Debug)]
pub(super) struct Ended {
    /// From the call until its lock or its error.
    pub(super) wait: Range<Duration>,
    pub(super) has_failed: bool,
    /// When the holder found that it had lost its lock.
    pub(super) lost_at: Option<Duration>,
}

/// The calls that have failed or lost their locks.
pub(super) fn harmed(calls: &[Ended]) -> usize {
    calls.iter().filter(|call| call.has_failed || call.lost_at.is_some()).count()
}

struct Running {
    callers: Callers,
    site: Site,
    locks: Locks,
}

impl Callers {
    /// These callers take new keys, and hold them for 50 ms.
    pub(super) fn new(name: &str, pace: Pace, patience: Patience) -> Self {
        Self { name: name.into(), keys: Keys::New, pace, patience, ttl: 30 * SECOND, hold: millis(50), at_least: None }
    }

    /// Begins calls for this time, and returns when all have ended.
    pub(super) async fn run(self, site: &Site, locks: &Locks, time: Duration) -> Vec<Ended> {
        let clock = &site.clock;
        let began = clock.now();
        let goes_on = {
            let clock = clock.clone();
            move |_: &usize| clock.now() < began + time
        };
        let pace = self.pace;
        let running = Arc::new(Running { callers: self, site: site.clone(), locks: locks.clone() });
        let mut tasks = JoinSet::new();
        match pace {
            Pace::PerSecond(rate) => {
                for number in (0..).take_while(&goes_on) {
                    tasks.spawn(running.clone().call_each([number]));
                    clock.sleep(SECOND / rate).await;
                }
            }
            Pace::Burst { at, calls } => {
                clock.sleep(at).await;
                (0..calls).for_each(|number| drop(tasks.spawn(running.clone().call_each([number]))));
            }
            Pace::Loop { tasks: count } => {
                for first in 0..count {
                    tasks.spawn(running.clone().call_each((first..).step_by(count).take_while(goes_on.clone())));
                }
            }
            Pace::Sweep { buffer } => drop(tasks.spawn(running.sweep((0..).take_while(goes_on), buffer))),
        }
        tasks.join_all().await.concat()
    }
}

impl Running {
    async fn call_each(self: Arc<Self>, numbers: impl IntoIterator<Item = usize>) -> Vec<Ended> {
        let mut ended = Vec::new();
        for number in numbers {
            let (wait, guard) = self.clone().acquire(number).await;
            ended.push(self.hold(wait, guard).await);
        }
        ended
    }

    async fn sweep(self: Arc<Self>, numbers: impl Iterator<Item = usize>, buffer: usize) -> Vec<Ended> {
        let this = self.clone();
        let mut calls = stream::iter(numbers).map(move |number| this.clone().acquire(number)).buffer_unordered(buffer);
        let mut ended = Vec::new();
        while let Some((wait, guard)) = calls.next().await {
            ended.push(self.hold(wait, guard).await);
        }
        ended
    }

    fn lock(&self, number: usize) -> Lock {
        let Callers { name, keys, ttl, at_least, .. } = &self.callers;
        let mut lock = match *keys {
            Keys::New => self.locks.lock(format!("{name}/{number}")),
            Keys::Used => self.locks.lock(format!("used/{name}/{number}")),
            Keys::Few(count) => self.locks.lock(format!("{name}/{}", number % count)),
            Keys::Permits(limit) => self.locks.lock(name).permits(limit),
            Keys::Shared => self.locks.lock(name).shared(),
        };
        lock.0.at_least = *at_least;
        lock.ttl(*ttl)
    }

    async fn acquire(self: Arc<Self>, number: usize) -> (Range<Duration>, Option<LockGuard>) {
        let clock = &self.site.clock;
        let lock = self.lock(number);
        let began = self.site.elapsed();
        let tried = async || lock.try_acquire().await.ok().flatten();
        let guard = match self.callers.patience {
            Patience::Waits(limit) => lock.clone().wait_at_most(limit).acquire().await.ok(),
            Patience::Tries => tried().await,
            Patience::DropsItsTry(limit) => clock.timeout_at(clock.now() + limit, tried()).await.flatten(),
            Patience::DropsItsWait(limit) => {
                clock.timeout_at(clock.now() + limit, lock.acquire()).await.and_then(Result::ok)
            }
        };
        (began..self.site.elapsed(), guard)
    }

    /// A caller without its lock pauses as long, or a loop would spin.
    async fn hold(&self, wait: Range<Duration>, guard: Option<LockGuard>) -> Ended {
        self.site.clock.sleep(self.callers.hold).await;
        let Some(guard) = guard else { return Ended { wait, has_failed: true, lost_at: None } };
        if !guard.is_valid() {
            return Ended { wait, has_failed: false, lost_at: Some(guard.valid_until().since(self.site.start)) };
        }
        let has_failed = guard.release().await.is_err();
        let end = if has_failed { self.site.elapsed() } else { wait.end };
        Ended { wait: wait.start..end, has_failed, lost_at: None }
    }
}
