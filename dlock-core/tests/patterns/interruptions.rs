//! Runs that are stopped, killed or fail, and what that costs their time.

use crate::fleet::{Fleet, time};
use crate::jobs::{begin, runs, states};
use crate::support::{SECOND, client};
use crate::{events, pass, settle, with_time};
use dlock_core::backend::NoteStore;
use dlock_core::{__private, Error, ErrorKind, Held, Job, JobOutcome, LockKey, RunState, SpawnedJob};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shutdown {
    Stop,
    Close,
    Kill,
}

/// The work takes a minute. If it is told to stop, it quits. After the loss of its lock, it records nothing, like a
/// dead process.
fn spawn_long(fleet: &Fleet, job: &Job, shutdown: Shutdown) -> SpawnedJob {
    let fleet = fleet.clone();
    let work = move |held: Held| {
        fleet.start(&held);
        let clock = fleet.clock.clone();
        async move {
            tokio::select! {
                () = clock.sleep(SECOND * 60) => Ok(()),
                () = held.stopping() => Err("saved the progress"),
                _ = held.lost() => pending().await,
            }
        }
    };
    if shutdown == Shutdown::Kill { __private::spawn_uninterrupted(job, work) } else { job.spawn(work) }.unwrap()
}

/// Replaces the replica that has the run, `count` times. Returns the fleet a little later.
async fn roll_out(count: usize, shutdown: Shutdown, settings: fn(Job) -> Job) -> Fleet {
    let fleet = Fleet::at("03-01 03:00");
    let deploy = || {
        let locks = client(&fleet.memory);
        (spawn_long(&fleet, &settings(locks.job("a")), shutdown), locks)
    };
    let mut running = deploy();
    for _ in 0..count {
        pass(&fleet.clock, 1).await;
        let (job, locks) = std::mem::replace(&mut running, deploy());
        settle().await;
        match shutdown {
            Shutdown::Stop => fleet.stop(job).await,
            Shutdown::Close => with_time(&fleet.clock, locks.close()).await.unwrap(),
            Shutdown::Kill => drop(fleet.memory.lose("a")),
        }
    }
    pass(&fleet.clock, 65).await;
    fleet
}

fn nightly(job: Job) -> Job {
    job.schedule(crate::fleet::period("0 3 * * *"))
}

#[tokio::test(start_paused = true)]
async fn rollout_uses_no_attempt_and_delays_nothing() {
    for settings in [nightly, |job: Job| job.once_per(SECOND * 86_400), |job: Job| job.once_for("v1")] {
        for (shutdown, count) in [(Shutdown::Stop, 30), (Shutdown::Close, 30), (Shutdown::Kill, 10)] {
            let fleet = roll_out(count, shutdown, settings).await;
            let states = states(&fleet.job()).await;
            let (last, earlier) = states.split_last().unwrap();
            let interrupted = if shutdown == Shutdown::Kill { RunState::NeverEnded } else { RunState::Cancelled };
            assert!(*last == RunState::Succeeded && earlier.iter().all(|state| *state == interrupted), "{states:?}");
            assert_eq!(fleet.starts().len(), count + 1, "{shutdown:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn explicit_attempts_count_every_start() {
    for shutdown in [Shutdown::Stop, Shutdown::Close, Shutdown::Kill] {
        let fleet = roll_out(2, shutdown, |job| nightly(job).attempts(2)).await;
        assert_eq!((fleet.starts().len(), fleet.history().await.last_success), (2, None), "{shutdown:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn interruptions_use_no_attempt_of_a_client_that_drops_unknown_fields() {
    for shutdown in [Shutdown::Stop, Shutdown::Kill] {
        let fleet = roll_out(5, shutdown, nightly).await;
        let note = fleet.memory.store().read_note(&LockKey::new("a").unwrap()).await.unwrap().unwrap();
        let note: serde_json::Value = serde_json::from_str(&note.text).unwrap();
        // Such a client counts the runs that have a duration or no end.
        let counted = note["runs"].as_array().unwrap().iter().filter(|run| run["s"] == "running" || run["d"].is_u64());
        assert_eq!(counted.count(), 1, "{note}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_returns_after_it_has_seen_the_stop_is_interrupted() {
    for is_awaited in [false, true] {
        let fleet = Fleet::at("03-01 03:00");
        let clock = fleet.clock.clone();
        let job = fleet.job().once_for("v1").spawn(move |held: Held| {
            let clock = clock.clone();
            async move {
                if is_awaited {
                    held.stopping().await;
                } else {
                    while !held.is_stopping() {
                        clock.sleep(SECOND).await;
                    }
                }
                if held.is_valid() && !held.is_resigning() { Ok(()) } else { Err("not told") }
            }
        });
        settle().await;
        fleet.spawn(&fleet.job().once_for("v1"));
        fleet.stop(job.unwrap()).await;
        assert!(events::expect("WARN the job was cancelled").contains("seen the request to stop"));
        pass(&fleet.clock, 1).await;
        assert_eq!(states(&fleet.job()).await, [RunState::Cancelled, RunState::Succeeded]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_has_not_seen_the_stop_succeeds() {
    let fleet = Fleet::at("03-01 03:00");
    let clock = fleet.clock.clone();
    let job = nightly(fleet.job()).spawn(move |held: Held| {
        let clock = clock.clone();
        async move {
            let mut stopping = Box::pin(held.stopping());
            if held.is_stopping() || crate::support::poll_once(&mut stopping).await.is_some() {
                return Err("told too early");
            }
            clock.sleep(SECOND).await;
            Ok(())
        }
    });
    settle().await;
    fleet.stop(job.unwrap()).await;
    assert_eq!(states(&fleet.job()).await, [RunState::Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn default_attempts_of_a_schedule_outlast_an_hour_and_are_six() {
    for (times, end) in [("0 0 1 * *", "03-01 05:00"), ("90m", "03-01 01:29"), ("70m", "03-01 01:09")] {
        let fleet = Fleet::at("02-28 23:59");
        // Periods of 70 minutes begin at another time.
        let first = __private::next_time(&crate::fleet::period(times), fleet.now()).unwrap();
        for _ in 0..2 {
            fleet.spawn_failing(&fleet.schedule(times), usize::MAX);
        }
        let length = time(end).duration_since(time("03-01 00:00")).unwrap();
        fleet.step_to(&crate::fleet::text(first + length), SECOND * 5).await;
        let starts = fleet.starts();
        assert!(starts.len() == 6 && starts[5][1] > first + SECOND * 3_600, "{times}: {:?}", fleet.ran());
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_kills_its_process_is_slowed_down_until_its_next_time() {
    let fleet = Fleet::at("03-01 03:00");
    let killed = Arc::new(AtomicUsize::new(0));
    let mut deployed = 0;
    while fleet.now() < time("03-02 03:00") {
        while deployed < killed.load(Ordering::Relaxed) + 2 {
            deployed += 1;
            let (work_fleet, killed) = (fleet.clone(), killed.clone());
            let work = move |held| {
                work_fleet.start(&held);
                killed.fetch_add(usize::from(work_fleet.memory.lose("a")), Ordering::Relaxed);
                pending::<Result<(), Error>>()
            };
            __private::spawn_uninterrupted(&nightly(fleet.job()), work).unwrap();
            settle().await;
            if deployed > 100 {
                panic!("{:?}", fleet.ran());
            }
        }
        fleet.clock.advance(SECOND * 60);
        settle().await;
    }
    let starts = fleet.starts();
    let first_day = starts.iter().filter(|[scheduled, _]| *scheduled == time("03-01 03:00")).count();
    assert!((12..=20).contains(&first_day), "{:?}", fleet.ran());
    assert_eq!(starts[first_day], [time("03-02 03:00"); 2]);
    events::expect("WARN the job is slowed down");
}

#[tokio::test(start_paused = true)]
async fn failures_stay_counted_when_interruptions_fill_the_history() {
    let fleet = Fleet::at("03-01 03:00");
    let job = || fleet.job().once_for("v1");
    let failing = fleet.spawn_failing(&job(), usize::MAX);
    pass(&fleet.clock, 15).await;
    fleet.stop(failing).await;
    pass(&fleet.clock, 60).await;
    for _ in 0..25 {
        let long = spawn_long(&fleet, &job(), Shutdown::Stop);
        settle().await;
        fleet.stop(long).await;
    }
    let failing = fleet.spawn_failing(&job(), usize::MAX);
    pass(&fleet.clock, 500).await;
    assert_eq!((fleet.starts().len(), failing.stop().await.unwrap_err().kind()), (28, ErrorKind::OutOfAttempts));
}

#[tokio::test(start_paused = true)]
async fn warning_about_a_failure_has_its_sources() {
    let fleet = Fleet::at("03-01 03:00");
    let error = || Error::invalid_config("no report").with_source(std::io::Error::other("no disk"));
    nightly(fleet.job())
        .spawn(move |_| async move { Err::<(), Box<dyn std::error::Error + Send + Sync>>(error().into()) })
        .unwrap();
    settle().await;
    assert!(events::expect("WARN the job has failed").contains("no report: no disk"));
}

#[tokio::test(start_paused = true)]
async fn success_is_recorded_after_an_outage_that_outlasts_the_lease() {
    let fleet = Fleet::at("03-01 03:00");
    let job = fleet.job().once_for("v1");
    let guard = begin(&job).await;
    fleet.memory.set_available(false);
    assert_eq!(with_time(&fleet.clock, guard.succeed()).await.unwrap_err().kind(), ErrorKind::Unavailable);
    events::expect("WARN the outcome of the job was not recorded yet");
    pass(&fleet.clock, 120).await;
    fleet.memory.set_available(true);
    // The client knows of its success before the store does.
    assert!(!runs(&job).await);
    pass(&fleet.clock, 10).await;
    assert!(matches!(fleet.job().once_for("v1").begin().await.unwrap(), JobOutcome::AlreadyDone(_)));
    events::expect("INFO the success of the job is now recorded");
}
