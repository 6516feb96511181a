//! [`Site`]: a record store behind a network. It never answers for the keys under `silent/`, and throttles each write
//! to those under `throttled/`. The keys under `used/` behave as if another client had used them last, so a call needs
//! three requests: a write that conflicts, a read, and another write.

use super::SECOND;
use crate::memory::Memory;
use crate::record::{Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier};
use crate::simulation::chance::{below, one_in};
use crate::{Capabilities, Clock, Effect, Error, ErrorKind, HolderId, LockKey, Locks, LocksBuilder, Moment};
use crate::{Result, locked};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// What the requests of one client meet. The times count from the start of the run.
#[derive(Clone, Debug, Default)]
pub(super) struct Route {
    pub(super) round_trip: Duration,
    /// Each round trip is longer by up to this share.
    pub(super) jitter_percent: u32,
    /// One answer in two hundred takes this much longer.
    pub(super) slow_answer: Duration,
    /// From this time on, the round trip is another.
    pub(super) change: Option<(Duration, Duration)>,
    pub(super) outage: Range<Duration>,
    /// Whether requests fail at once in the outage. Otherwise, they get no answer.
    pub(super) refuses: bool,
    /// The store serves one request after another, and takes this time for each.
    pub(super) service_time: Duration,
    /// Whether the store takes only one write per second for each key, as some buckets do.
    pub(super) is_bucket: bool,
    /// The store throttles a write that comes sooner than this after one that it has taken.
    pub(super) write_interval: Duration,
}

impl Route {
    pub(super) fn of(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }
}

/// What stands still during a pause.
#[derive(Clone, Copy, Debug)]
pub(super) enum Paused {
    /// The store serves its requests afterwards.
    Store,
    /// No task runs, and no timer fires.
    Clients,
}

/// Clones refer to the same store.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) clock: Clock,
    pub(super) start: Moment,
    pub(super) memory: Memory,
    pub(super) traffic: Arc<Mutex<Traffic>>,
}

#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// When each request was sent, and its key.
    pub(super) sent: Vec<(Moment, LockKey)>,
    pub(super) most_in_flight: usize,
    in_flight: usize,
    busy_until: Duration,
    next_write: Duration,
    next_write_of_key: BTreeMap<LockKey, Duration>,
    /// The keys under `used/` whose first write has conflicted.
    conflicted: BTreeSet<LockKey>,
}

impl Site {
    pub(super) fn new(clock: &Clock) -> Self {
        let memory = Memory::with_clock(clock.clone());
        Self { clock: clock.clone(), start: clock.now(), memory, traffic: Arc::default() }
    }

    pub(super) fn builder(&self, route: &Route) -> LocksBuilder {
        Locks::builder(Arc::new(RecordBackend::with_store(Remote { site: self.clone(), route: route.clone() })))
    }

    pub(super) fn client(&self, route: &Route) -> Locks {
        self.builder(route).build().unwrap()
    }

    /// Schedules a pause. Its times count from the start of the run.
    pub(super) fn pause(&self, paused: Paused, time: Range<Duration>) {
        let site = self.clone();
        tokio::spawn(async move {
            site.clock.sleep_until(site.start + time.start).await;
            let length = time.end - time.start;
            match paused {
                Paused::Store => {
                    let mut traffic = locked(&site.traffic);
                    traffic.busy_until = traffic.busy_until.max(time.start) + length;
                }
                Paused::Clients => site.clock.advance(length),
            }
        });
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.clock.now().since(self.start)
    }
}

#[derive(Debug)]
struct Remote {
    site: Site,
    route: Route,
}

impl Remote {
    async fn exchange<T>(&self, key: &LockKey, answer_by: Moment, work: impl Future<Output = Result<T>>) -> Result<T> {
        let Site { clock, traffic, .. } = &self.site;
        {
            let mut traffic = locked(traffic);
            traffic.sent.push((clock.now(), key.clone()));
            traffic.in_flight += 1;
            traffic.most_in_flight = traffic.most_in_flight.max(traffic.in_flight);
        }
        let answer = clock.reply_by(answer_by, Effect::Unknown, self.travel(key, work)).await;
        locked(traffic).in_flight -= 1;
        answer
    }

    async fn travel<T>(&self, key: &LockKey, work: impl Future<Output = Result<T>>) -> Result<T> {
        let Self { site, route } = self;
        let round_trip = match route.change {
            Some((at, later)) if site.elapsed() >= at => later,
            _ => route.round_trip,
        };
        site.clock.sleep(round_trip / 2).await;
        let now = site.elapsed();
        if route.outage.contains(&now) && route.refuses {
            return Err(Error::new(ErrorKind::Unavailable, "the connection was refused"));
        }
        if route.outage.contains(&now) || key.as_str().starts_with("silent/") {
            return std::future::pending().await;
        }
        let served_at = {
            let mut traffic = locked(&site.traffic);
            traffic.busy_until = traffic.busy_until.max(now) + route.service_time;
            traffic.busy_until
        };
        let answer = work.await;
        let jitter = round_trip * route.jitter_percent / 100 * u32::try_from(below(100)).unwrap() / 100;
        let slowness = if one_in(200) { route.slow_answer } else { Duration::ZERO };
        site.clock.sleep_until(site.start + served_at + round_trip / 2 + jitter + slowness).await;
        answer
    }

    fn takes_write(&self, key: &LockKey) -> bool {
        let now = self.site.elapsed();
        let mut traffic = locked(&self.site.traffic);
        let is_too_soon = now < traffic.next_write || traffic.next_write_of_key.get(key).is_some_and(|at| now < *at);
        if is_too_soon || key.as_str().starts_with("throttled/") {
            return false;
        }
        // A table saves up the capacity of one second.
        traffic.next_write = traffic.next_write.max(now.saturating_sub(SECOND)) + self.route.write_interval;
        if self.route.is_bucket {
            traffic.next_write_of_key.insert(key.clone(), now + SECOND);
        }
        true
    }
}

#[async_trait]
impl RecordStore for Remote {
    type Version = u64;

    fn name(&self) -> &'static str {
        "remote"
    }

    fn capabilities(&self) -> Capabilities {
        Memory::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.site.clock.clone()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.site.memory.store().read_clock()
    }

    fn notifier(&self) -> WaiterNotifier {
        self.site.memory.store().notifier()
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.exchange(key, answer_by, self.site.memory.store().read(key, answer_by)).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        let write = async {
            let is_used = change.key.as_str().starts_with("used/");
            if is_used && locked(&self.site.traffic).conflicted.insert(change.key.clone()) {
                return Ok(SwapOutcome::Conflict(None));
            }
            if !self.takes_write(&change.key) {
                return Ok(SwapOutcome::Throttled(Error::new(ErrorKind::Unavailable, "the store throttles")));
            }
            self.site.memory.store().swap(change).await
        };
        self.exchange(&change.key, change.answer_by, write).await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        self.site.clock.sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.site.memory.store().scan(prefix)
    }
}
