//! Jobs that record their runs.

use crate::support::{Hooked, SECOND, Step, builder, client, expect_empty, poll_once, queued};
use crate::watched::Watched;
use crate::with_time;
use dlock_core::memory::Memory;
use dlock_core::{
    Clock, Error, ErrorKind, Job, JobGuard, JobOutcome, LockKey, Locks, LostCause, Period, RunState, blocking,
};
use futures_util::{FutureExt, TryStreamExt};
use std::time::{Duration, SystemTime};

pub(crate) async fn runs(job: &Job) -> bool {
    job.run(async |_| Ok::<_, Error>(())).await.unwrap() == JobOutcome::Ran(())
}

async fn begin(job: &Job) -> JobGuard {
    let JobOutcome::Ran(guard) = job.begin().await.unwrap() else { panic!("the job was skipped") };
    guard
}

async fn states(job: &Job) -> Vec<RunState> {
    job.history().await.unwrap().runs.iter().rev().map(|run| run.state).collect()
}

#[tokio::test]
async fn only_a_success_makes_a_job_done() {
    let memory = Memory::new();
    let locks = builder(&memory).prefix("shop").label("host 7").build().unwrap();
    let job = locks.job("a").once_for("schema-42").wait();
    job.run(async |_| Err::<(), _>(Error::invalid_config("no disk"))).await.unwrap_err();
    drop(begin(&job).await);
    assert!(tokio::spawn(job.run::<_, _, (), Error>(async |_| panic!("on purpose"))).await.unwrap_err().is_panic());
    assert!(runs(&job).await);
    assert_eq!(states(&job).await, [RunState::Failed, RunState::Cancelled, RunState::Failed, RunState::Succeeded]);
    assert_eq!(job.clone().once_for("\u{feff}'schema-42'\r\n").done().await.unwrap().unwrap().label, "host 7");
    assert!(!runs(&job).await && runs(&job.clone().force()).await);
    let listed: Vec<_> = locks.jobs("").try_collect().await.unwrap();
    assert_eq!((listed.len(), listed[0].key.as_str()), (1, "a"));
    assert!(job.forget().await.unwrap() && !job.forget().await.unwrap() && runs(&job).await);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn late_caller_does_not_repeat_an_earlier_period() {
    let at = |second| SystemTime::UNIX_EPOCH + SECOND * second;
    let job = client(&Memory::new()).job("a").once_per(SECOND * 10);
    begin(&job.clone().due_at(at(95))).await.fail("no disk").await.unwrap();
    assert_eq!(job.history().await.unwrap().overdue_at, Some(at(100)));
    for (second, expected) in [(109, true), (100, false), (110, true), (109, false), (95, false), (119, false)] {
        assert_eq!(runs(&job.clone().due_at(at(second))).await, expected, "at {second}");
    }
    assert_eq!(job.history().await.unwrap().overdue_at, Some(at(130)));
}

#[tokio::test]
async fn stale_holder_cannot_record_a_success_after_a_newer_run() {
    let memory = Memory::new();
    let [first, second] = [(); 2].map(|()| client(&memory).job("a").once_for("x"));
    let stale = begin(&first).await;
    assert!(matches!(second.begin().await.unwrap(), JobOutcome::RunningElsewhere(_)));
    assert_eq!(states(&second).await, [RunState::Running]);
    memory.store().purge(&LockKey::new("a").unwrap());
    assert_eq!(states(&second).await, [RunState::NeverEnded]);
    begin(&second).await.fail("").await.unwrap();
    assert!(stale.is_valid());
    assert_eq!(stale.succeed().await.unwrap_err().kind(), ErrorKind::LeaseLost);
    assert_eq!(states(&second).await, [RunState::NeverEnded, RunState::Failed]);
}

#[tokio::test(start_paused = true)]
async fn success_is_recorded_through_an_outage_and_before_close_frees_the_lock() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let locks = client(&memory);
    let guard = begin(&locks.job("a").once_for("x")).await;
    let waiter = tokio::spawn(client(&memory).job("a").once_for("x").wait().begin());
    queued(&locks, 1).await;
    memory.set_available(false);
    drop(guard.succeed());
    let mut close = locks.close();
    assert!(poll_once(&mut close).await.is_none());
    with_time(&clock, clock.sleep(SECOND * 8)).await;
    memory.set_available(true);
    with_time(&clock, close).await.unwrap();
    assert!(matches!(with_time(&clock, waiter).await.unwrap().unwrap(), JobOutcome::AlreadyDone(_)));
}

#[tokio::test(start_paused = true)]
async fn history_can_limit_a_stuck_run() {
    let clock = Clock::manual();
    let job = client(&Memory::with_clock(clock.clone())).job("a").max_hold_from_history();
    let work = |seconds: u32| {
        let sleep = clock.sleep(SECOND * seconds);
        with_time(&clock, job.run(|_| sleep.map(Ok::<_, Error>)))
    };
    for seconds in [10, 30, 10] {
        work(seconds).await.unwrap();
    }
    assert_eq!(work(200).await.unwrap_err().lost_cause(), Some(LostCause::MaxHold));
    let stuck = job.history().await.unwrap().runs.remove(0);
    assert_eq!((stuck.state, stuck.duration.unwrap().as_secs()), (RunState::Failed, 90));
}

#[tokio::test]
async fn bad_settings_are_named() {
    let locks = client(&Memory::new());
    for (job, words) in [
        (locks.job("a").once_per(Duration::ZERO), "a period of 0s"),
        (locks.job("a").once_per(Duration::MAX), "out of range"),
        (locks.job("a").once_for("x".repeat(101)), "use at most 100"),
        (locks.job("a").once_for(" "), "id is empty"),
        (locks.job("a").once_for("x").once_per(SECOND), "a period and an id"),
        (locks.job("k".repeat(201)), "use at most 200"),
        (locks.job(locks.lock("a").shared()), "exclusive"),
    ] {
        let error = job.begin().await.unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    assert!("fortnight".parse::<Period>().unwrap_err().to_string().contains("is not a period"));
    assert!(locks.jobs("").try_next().await.unwrap().is_none());
}

#[test]
fn blocking_job_that_has_lost_its_lock_is_not_done() {
    let memory = Memory::new();
    let job = blocking::Locks::new(memory.clone()).unwrap().job("a").once_for("x");
    assert_eq!(job.run(|_| Ok::<_, Error>(memory.lose("a"))).unwrap_err().kind(), ErrorKind::LeaseLost);
    assert_eq!(job.run(|_| Ok::<_, Error>(7)).unwrap(), JobOutcome::Ran(7));
    assert!(matches!(job.run(|_| Ok::<_, Error>(8)).unwrap(), JobOutcome::AlreadyDone(_)));
}

#[tokio::test(start_paused = true)]
async fn job_that_was_not_polled_does_not_take_its_own_lock_for_a_run_elsewhere() {
    let clock = Clock::manual();
    let start = clock.now();
    let timer = clock.clone();
    // The first attempt gets the lock, but neither learns of it nor gives it back for three seconds.
    let mut store = Hooked::new(move |step, _| {
        let is_slow = matches!(step, Step::TryReply | Step::Withdraw);
        let until = if is_slow { start + 3 * SECOND } else { start };
        let timer = timer.clone();
        async move { timer.sleep_until(until).await }.map(Ok).boxed()
    });
    store.memory = Memory::with_clock(clock.clone());
    let locks = Locks::new(store).unwrap();
    let job = locks.job("a").once_for("x");
    let mut run = Box::pin(runs(&job));
    while !locks.inspect("a").await.unwrap().is_held() {
        assert_eq!(poll_once(&mut run).await, None);
        tokio::task::yield_now().await;
    }
    with_time(&clock, clock.sleep(2 * SECOND)).await;
    assert!(locks.inspect("a").await.unwrap().is_held());
    assert!(with_time(&clock, run).await, "the job was skipped");
}

#[test]
fn job_whose_lock_is_lost_while_its_beginning_is_confirmed_starts_again() {
    for is_taken_over in [true, false] {
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        let other = blocking::Locks::new(memory.another_client()).unwrap().job("a").once_for("v1");
        let store = Watched::new(&memory).after_first_note(move || {
            // The process is paused for longer than its TTL.
            clock.advance(31 * SECOND);
            if is_taken_over {
                assert_eq!(other.run(|_| Ok::<_, Error>(())).unwrap(), JobOutcome::Ran(()));
            }
        });
        let job = blocking::Locks::new(store).unwrap().job("a").once_for("v1");
        let mut calls = Vec::new();
        let outcome = job.run(|held| {
            calls.push(held.is_valid());
            Ok::<_, Error>(())
        });
        assert_eq!(matches!(outcome.unwrap(), JobOutcome::AlreadyDone(_)), is_taken_over);
        assert_eq!(calls, if is_taken_over { vec![] } else { vec![true] });
    }
}
