//! Jobs that record their runs.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, builder, client, expect_empty, poll_once, queued};
use crate::{events, pass, with_time};
use dlock_core::memory::Memory;
use dlock_core::{
    Clock, Error, ErrorKind, Job, JobGuard, JobOutcome, LockKey, Locks, LostCause, Period, RunState, blocking,
};
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use std::time::{Duration, SystemTime};

pub(crate) async fn runs(job: &Job) -> bool {
    job.run(async |_| Ok::<_, Error>(())).await.unwrap() == JobOutcome::Ran(())
}

pub(crate) async fn begin(job: &Job) -> JobGuard {
    let JobOutcome::Ran(guard) = job.begin().await.unwrap() else { panic!("the job was skipped") };
    guard
}

pub(crate) async fn states(job: &Job) -> Vec<RunState> {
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
        assert_eq!(work(seconds).await.unwrap(), JobOutcome::Ran(()));
    }
    assert_eq!(work(200).await.unwrap_err().lost_cause(), Some(LostCause::MaxHold));
    let stuck = job.history().await.unwrap().runs.remove(0);
    assert_eq!((stuck.state, stuck.duration.unwrap().as_secs()), (RunState::Failed, 90));
    // The work has grown, and each stopped run raises the limit.
    work(200).await.unwrap_err();
    assert_eq!(job.history().await.unwrap().usual_max_hold().unwrap().as_secs(), 360);
    assert_eq!(work(200).await.unwrap(), JobOutcome::Ran(()));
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
        (locks.job("a").once_for("x").attempts(0), "use at least 1"),
        (locks.job("a").attempts(3), "add once_per or once_for"),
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
    // The first attempt gets the lock, but neither learns of it nor gives it back for three seconds.
    let store = FakeBackend::with_clock(&clock).on(&[Step::TryReply, Step::Withdraw], move |call| async move {
        call.clock.sleep_until(start + 3 * SECOND).map(Ok).await
    });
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
        let store = FakeBackend::over(&memory).after_first_note(move || {
            // The process is paused for longer than its TTL.
            clock.advance(31 * SECOND);
            if is_taken_over {
                assert_eq!(other.run(|_| Ok::<_, Error>(())).unwrap(), JobOutcome::Ran(()));
            }
        });
        let job = blocking::Locks::new(store).unwrap().job("a").once_for("v1").attempts(1);
        let mut calls = Vec::new();
        let outcome = job.run(|held| {
            calls.push(held.is_valid());
            Ok::<_, Error>(())
        });
        assert_eq!(matches!(outcome.unwrap(), JobOutcome::AlreadyDone(_)), is_taken_over);
        assert_eq!(calls, if is_taken_over { vec![] } else { vec![true] });
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_a_time_limit_outlasts_an_outage_until_that_limit() {
    for (outage, expected) in [(14, Ok(JobOutcome::Ran(()))), (50, Err(ErrorKind::Unavailable))] {
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        let job = client(&memory).job("a").once_for("x").wait_at_most(40 * SECOND);
        memory.set_available(false);
        let call = tokio::spawn(job.run(async |_| Ok::<_, Error>(())));
        pass(&clock, outage.min(39)).await;
        assert!(!call.is_finished());
        memory.set_available(outage < 40);
        pass(&clock, 2).await;
        assert!(call.is_finished());
        assert_eq!(call.await.unwrap().map_err(|error| error.kind()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn each_id_runs_although_other_ids_hold_the_lock() {
    for clients in [1, 8] {
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        let clients: Vec<_> = (0..clients).map(|_| client(&memory)).collect();
        let calls = clients.iter().cycle().zip(0..8).map(|(locks, number)| {
            locks.job("mail").once_for(format!("order-{number}")).run(|_| clock.sleep(7 * SECOND).map(Ok::<_, Error>))
        });
        for outcome in with_time(&clock, join_all(calls)).await {
            assert_eq!(outcome.unwrap(), JobOutcome::Ran(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_behind_another_id_leaves_when_its_own_id_runs_elsewhere() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let job = |id| client(&memory).job("a").once_for(id);
    let other = begin(&job("x")).await;
    let first = tokio::spawn(job("y").begin());
    pass(&clock, 1).await;
    let second = tokio::spawn(job("y").begin());
    pass(&clock, 20).await;
    assert!(!first.is_finished() && !second.is_finished());
    other.succeed().await.unwrap();
    let JobOutcome::Ran(own) = with_time(&clock, first).await.unwrap().unwrap() else { panic!("the job was skipped") };
    assert!(matches!(with_time(&clock, second).await.unwrap().unwrap(), JobOutcome::RunningElsewhere(_)));
    own.succeed().await.unwrap();

    // A plain holder runs no id, and must not block a call that does not wait.
    let _plain = client(&memory).lock("a").acquire().await.unwrap();
    assert!(matches!(with_time(&clock, job("z").begin()).await.unwrap(), JobOutcome::RunningElsewhere(_)));
}

#[tokio::test(start_paused = true)]
async fn each_outcome_is_an_event_with_the_key() {
    events::take();
    let memory = Memory::with_clock(Clock::manual());
    let job = client(&memory).job("report").once_per(SECOND * 60);
    begin(&job).await.fail("no disk").await.unwrap();
    begin(&job).await.cancel().await.unwrap();
    let running = begin(&job).await;
    assert!(!runs(&job).await);
    running.succeed().await.unwrap();
    assert!(!runs(&job).await);
    let events = events::take();
    assert!(events.iter().all(|event| event.contains("key=report period=\"2027-01-15T08:16:00.000Z\"")), "{events:#?}");
    let outcomes: Vec<_> = events.iter().map(|event| event.split(" key=").next().unwrap()).collect();
    let begun = "INFO the job has begun";
    let expected = [
        begun,
        "WARN the job has failed",
        begun,
        "WARN the job was cancelled",
        begun,
        "INFO the job is running elsewhere",
        "INFO the job has succeeded",
        "INFO the job is already done",
    ];
    assert_eq!(outcomes, expected);
    assert!(events[1].contains("no disk"));
}

#[tokio::test(start_paused = true)]
async fn skip_behind_the_run_of_an_earlier_period_is_a_warning() {
    let clock = Clock::manual();
    let job = client(&Memory::with_clock(clock.clone())).job("a").once_per(SECOND * 10);
    let _hung = begin(&job).await;
    pass(&clock, 10).await;
    events::take();
    assert!(!runs(&job).await);
    events::expect("WARN the job is skipped, because an earlier run still holds its lock");
}

#[test]
fn blocking_guard_ends_its_run() {
    let job = blocking::Locks::new(Memory::new()).unwrap().job("a").once_for("x");
    let begin =
        || if let JobOutcome::Ran(guard) = job.begin().unwrap() { guard } else { panic!("the job was skipped") };
    drop(begin());
    begin().fail("no disk").unwrap();
    begin().cancel().unwrap();
    begin().succeed().unwrap();
    let states: Vec<_> = job.history().unwrap().runs.iter().rev().map(|run| run.state).collect();
    assert_eq!(states, [RunState::Cancelled, RunState::Failed, RunState::Cancelled, RunState::Succeeded]);
}
