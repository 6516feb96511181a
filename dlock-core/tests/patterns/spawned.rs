//! Jobs that run themselves.

use crate::jobs::states;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client, expect_empty};
use crate::{clock_start, events, pass, settle, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, Held, Job, Locks, RunState, SpawnedJob, blocking};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A manual clock starts at the beginning of such a period.
const PERIOD: Duration = Duration::from_secs(1_000);

/// Replicas of one service, and the starts of their work.
#[derive(Clone)]
struct Fleet {
    clock: Clock,
    memory: Memory,
    starts: Arc<Mutex<Vec<Start>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Start {
    replica: usize,
    /// Seconds since the clock's start.
    scheduled: u64,
    at: u64,
}

impl Fleet {
    fn new() -> Self {
        events::take();
        let clock = Clock::manual();
        Self { memory: Memory::with_clock(clock.clone()), clock, starts: Arc::default() }
    }

    fn job(&self) -> Job {
        client(&self.memory).job("a").once_per(PERIOD)
    }

    /// The work takes this many seconds. It fails the first `failures` times that any replica starts it.
    fn spawn(&self, job: &Job, replica: usize, seconds: u32, failures: usize) -> SpawnedJob {
        let fleet = self.clone();
        let origin = Clock::manual().now();
        let work = move |held: Held| {
            let scheduled = held.scheduled_at().map_or(0, |at| at.duration_since(clock_start()).unwrap().as_secs());
            let mut starts = fleet.starts.lock().unwrap();
            starts.push(Start { replica, scheduled, at: fleet.clock.now().since(origin).as_secs() });
            let fails = starts.len() <= failures;
            let clock = fleet.clock.clone();
            async move {
                clock.sleep(SECOND * seconds).await;
                if fails { Err("no disk") } else { Ok(()) }
            }
        };
        job.spawn(work).unwrap()
    }

    /// For each start, its scheduled time and its real one.
    fn times(&self) -> Vec<(u64, u64)> {
        self.starts.lock().unwrap().iter().map(|start| (start.scheduled, start.at)).collect()
    }

    fn last_runner(&self) -> usize {
        self.starts.lock().unwrap().last().unwrap().replica
    }
}

#[tokio::test(start_paused = true)]
async fn each_period_runs_once_and_nothing_is_sent_in_between() {
    let fleet = Fleet::new();
    let requests = Arc::new(AtomicUsize::new(0));
    for replica in 0..3 {
        let store = FakeBackend::over(&fleet.memory).count(Step::CALLS, &requests);
        // The job needs neither its handle nor its client.
        fleet.spawn(&Locks::new(store).unwrap().job("a").once_per(PERIOD), replica, 5, 0);
    }
    let sent = || requests.load(Ordering::Relaxed);
    for _ in 0..3 {
        pass(&fleet.clock, 10).await;
        let before = sent();
        pass(&fleet.clock, 989).await;
        assert_eq!(sent(), before);
        pass(&fleet.clock, 1).await;
    }
    assert_eq!(fleet.times(), [(0, 0), (1_000, 1_000), (2_000, 2_000), (3_000, 3_000)]);
    assert_eq!(events::warnings(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_from_a_replica_that_is_shut_down() {
    let fleet = Fleet::new();
    let clients = [(); 3].map(|()| client(&fleet.memory));
    let jobs = [0, 1, 2].map(|replica| fleet.spawn(&clients[replica].job("a").once_per(PERIOD), replica, 20, 0));
    pass(&fleet.clock, 5).await;
    let first = fleet.last_runner();
    with_time(&fleet.clock, clients[first].close()).await.unwrap();
    pass(&fleet.clock, 30).await;
    assert_eq!(fleet.times(), [(0, 0), (0, 5)]);
    assert_eq!(states(&fleet.job()).await.last(), Some(&RunState::Succeeded));
    assert_eq!(jobs[first].stop().await.unwrap_err().kind(), ErrorKind::Closed);

    // Closing also ends a job that waits for its next period, which then drops its work.
    for locks in clients {
        with_time(&fleet.clock, locks.close()).await.unwrap();
    }
    settle().await;
    assert_eq!(Arc::strong_count(&fleet.starts), 1);
}

#[tokio::test(start_paused = true)]
async fn stop_lets_the_present_run_finish_and_ends_a_standby_at_once() {
    let fleet = Fleet::new();
    let jobs = [0, 1].map(|replica| fleet.spawn(&fleet.job(), replica, 20, 0));
    pass(&fleet.clock, 5).await;
    jobs[1 - fleet.last_runner()].stop().await.unwrap();
    with_time(&fleet.clock, jobs[fleet.last_runner()].stop()).await.unwrap();
    assert_eq!(states(&fleet.job()).await, [RunState::Succeeded]);
    pass(&fleet.clock, 1_000).await;
    assert_eq!(fleet.times(), [(0, 0)]);
    expect_empty(&fleet.memory).await;
}

#[tokio::test(start_paused = true)]
async fn all_replicas_pause_after_a_failure_and_give_the_period_up_after_three() {
    let fleet = Fleet::new();
    for replica in 0..3 {
        fleet.spawn(&fleet.job(), replica, 0, 4);
    }
    pass(&fleet.clock, 1_100).await;
    assert_eq!(fleet.times(), [(0, 0), (0, 10), (0, 70), (1_000, 1_000), (1_000, 1_010)]);
    let events = events::take();
    let count = |part: &str| events.iter().filter(|event| event.contains(part)).count();
    assert_eq!([count("error=\"no disk\""), count("WARN the job is given up")], [4, 3], "{events:#?}");
    assert_ne!(count("INFO the job backs off after a failure"), 0, "{events:#?}");
    let history = fleet.job().history().await.unwrap();
    assert!(history.runs.iter().all(|run| run.detail.is_none()), "an error may contain secrets: {history:?}");
}

#[tokio::test(start_paused = true)]
async fn replica_that_has_failed_leaves_the_next_attempt_to_another() {
    let fleet = Fleet::new();
    for replica in 0..2 {
        fleet.spawn(&fleet.job(), replica, 0, usize::MAX);
    }
    pass(&fleet.clock, 3_000).await;
    let starts = fleet.starts.lock().unwrap().clone();
    let retries: Vec<_> = starts.windows(2).filter(|pair| pair[0].scheduled == pair[1].scheduled).collect();
    assert!(retries.len() == 6 && retries.iter().all(|pair| pair[0].replica != pair[1].replica), "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn panic_and_lost_lock_are_tried_again() {
    let fleet = Fleet::new();
    let memory = fleet.memory.clone();
    let mut calls = 0;
    let work = move |_| {
        calls += 1;
        assert_ne!(calls, 1, "on purpose");
        let is_lost = calls == 2 && memory.lose("a");
        async move { if is_lost { std::future::pending().await } else { Ok::<_, String>(()) } }
    };
    fleet.job().spawn(work).unwrap();
    pass(&fleet.clock, 100).await;
    assert_eq!(states(&fleet.job()).await, [RunState::Failed, RunState::Failed, RunState::Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn after_an_outage_only_the_present_period_runs() {
    let fleet = Fleet::new();
    for replica in 0..2 {
        fleet.spawn(&fleet.job(), replica, 0, 0);
    }
    pass(&fleet.clock, 900).await;
    fleet.memory.set_available(false);
    pass(&fleet.clock, 2_600).await;
    events::expect("WARN could not begin the job; trying again key=a");
    fleet.memory.set_available(true);
    pass(&fleet.clock, 10).await;
    events::expect("WARN the job had no success for a whole period");
    assert_eq!(fleet.times().iter().map(|(scheduled, _)| *scheduled).collect::<Vec<_>>(), [0, 3_000]);
}

#[tokio::test(start_paused = true)]
async fn run_that_hangs_is_reported_by_its_replica_and_by_a_standby() {
    let fleet = Fleet::new();
    for replica in 0..2 {
        fleet.spawn(&fleet.job(), replica, 10_000, 0);
    }
    pass(&fleet.clock, 2_010).await;
    let warnings = events::warnings();
    for part in ["has lasted through the whole next period", "an earlier run still holds its lock"] {
        assert!(warnings.iter().any(|warning| warning.contains(part)), "{warnings:#?}");
    }
    assert_eq!(fleet.times(), [(0, 0)]);
}

#[tokio::test(start_paused = true)]
async fn job_with_an_id_ends_when_it_is_done_and_reports_if_it_is_given_up() {
    for (failures, expected) in [(1, Ok(())), (2, Err(ErrorKind::OutOfAttempts))] {
        let fleet = Fleet::new();
        let job = fleet.spawn(&client(&fleet.memory).job("a").once_for("x").attempts(2), 0, 0, failures);
        pass(&fleet.clock, 100).await;
        // A job that is given up keeps its work, for a retry.
        let owners = 1 + usize::from(expected.is_err());
        assert_eq!((fleet.times(), Arc::strong_count(&fleet.starts)), (vec![(0, 0), (0, 11)], owners));
        assert_eq!(job.stop().await.map_err(|error| error.kind()), expected);
        assert_eq!(Arc::strong_count(&fleet.starts), 1);
    }
}

#[tokio::test]
async fn spawn_refuses_bad_settings_at_once() {
    let locks = client(&Memory::new());
    let job = locks.job("a").once_per(PERIOD);
    for (job, words) in [
        (locks.job("a"), "add once_per or once_for"),
        (job.clone().attempts(0), "use at least 1"),
        (job.clone().schedule(PERIOD), "a schedule and once_per"),
        (job.clone().force(), "remove force"),
        (job.due_at(clock_start()), "due_at"),
        (locks.job("").once_per(PERIOD), "key"),
        (locks.job(locks.lock("a").ttl(Duration::ZERO)).once_per(PERIOD), "TTL"),
    ] {
        let error = job.spawn(async |_| Ok::<_, String>(())).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn blocking_job_waits_for_its_thread_even_after_the_loss_of_its_lock() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let memory = Memory::with_clock(Clock::manual());
    // With further attempts, the work would start again if it ended before the other thread has called `stop`.
    let job = blocking::Locks::new(memory.clone()).unwrap().job("a").once_per(PERIOD).attempts(1);
    let (report, started) = channel();
    let (proceed, told) = channel();
    let work = move |held: Held| {
        report.send(held.scheduled_at()).unwrap();
        told.recv_timeout(PATIENCE).unwrap();
        report.send(None).unwrap();
        held.check()
    };
    let spawned = job.spawn(work).unwrap();
    assert_eq!(started.recv_timeout(PATIENCE).unwrap(), Some(clock_start()));
    memory.lose("a");
    let (report_stop, stopped) = channel();
    std::thread::spawn(move || report_stop.send(spawned.stop()).unwrap());
    // The record is a round trip through the client's thread, which has seen the loss by then.
    assert_eq!(job.history().unwrap().runs[0].duration, None);
    assert!(stopped.try_recv().is_err());
    proceed.send(()).unwrap();
    stopped.recv_timeout(PATIENCE).unwrap().unwrap();
    assert_eq!(started.try_recv(), Ok(None));
    assert_eq!(job.history().unwrap().runs[0].state, RunState::Failed);
}
