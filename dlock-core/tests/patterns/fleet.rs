//! [`Fleet`]: replicas of a service with a scheduled job, on a clock that shows real dates.

use crate::support::{SECOND, client};
use crate::{clock_start, events, settle, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Held, Job, JobHistory, Period, SpawnedJob};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

#[derive(Clone)]
pub(crate) struct Fleet {
    pub(crate) clock: Clock,
    pub(crate) memory: Memory,
    /// The scheduled time and the real time of each start.
    starts: Arc<Mutex<Vec<[SystemTime; 2]>>>,
}

/// A time in UTC in the year 2027, such as `03-01 03:00`. The first of March is a Monday.
pub(crate) fn time(text: &str) -> SystemTime {
    humantime::parse_rfc3339_weak(&format!("2027-{text}:00")).unwrap()
}

pub(crate) fn text(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()[5..16].replace('T', " ")
}

pub(crate) fn period(text: &str) -> Period {
    let period: Period = text.parse().unwrap();
    period.clone().in_time_zone("UTC").unwrap_or(period)
}

impl Fleet {
    pub(crate) fn at(start: &str) -> Self {
        events::take();
        let clock = Clock::manual();
        clock.advance(time(start).duration_since(clock_start()).unwrap());
        Self { memory: Memory::with_clock(clock.clone()), clock, starts: Arc::default() }
    }

    pub(crate) fn now(&self) -> SystemTime {
        clock_start() + self.clock.now().since(Clock::manual().now())
    }

    /// The job of a new replica, without its times.
    pub(crate) fn job(&self) -> Job {
        client(&self.memory).job("a")
    }

    pub(crate) fn schedule(&self, times: &str) -> Job {
        self.job().schedule(period(times))
    }

    pub(crate) async fn history(&self) -> JobHistory {
        self.job().history().await.unwrap()
    }

    /// Records a start, and returns how many there were before.
    pub(crate) fn start(&self, held: &Held) -> usize {
        let mut starts = self.starts.lock().unwrap();
        starts.push([held.scheduled_at().unwrap_or(self.now()), self.now()]);
        starts.len() - 1
    }

    /// The work fails the first `failures` times that any replica starts it.
    pub(crate) fn spawn_failing(&self, job: &Job, failures: usize) -> SpawnedJob {
        let fleet = self.clone();
        let work = move |held| std::future::ready(if fleet.start(&held) < failures { Err("no disk") } else { Ok(()) });
        job.spawn(work).unwrap()
    }

    pub(crate) fn spawn(&self, job: &Job) -> SpawnedJob {
        self.spawn_failing(job, 0)
    }

    pub(crate) async fn stop(&self, job: SpawnedJob) {
        tokio::select! {
            biased;
            stopped = job.stop() => stopped.unwrap(),
            () = async { settle().await; with_time(&self.clock, std::future::pending()).await } => {}
        }
    }

    /// Lets the time pass in steps of half an hour, which suits work that takes no time.
    pub(crate) async fn go_to(&self, end: &str) {
        self.step_to(end, SECOND * 1_800).await;
    }

    pub(crate) async fn step_to(&self, end: &str, step: Duration) {
        settle().await;
        while let Some(left) = time(end).duration_since(self.now()).ok().filter(|left| !left.is_zero()) {
            self.clock.advance(left.min(step));
            settle().await;
        }
    }

    pub(crate) fn starts(&self) -> Vec<[SystemTime; 2]> {
        self.starts.lock().unwrap().clone()
    }

    /// When each run has started.
    pub(crate) fn ran(&self) -> Vec<String> {
        self.starts().into_iter().map(|[_, at]| text(at)).collect()
    }
}
