//! A limit on the attempts of a job.

use crate::jobs::{begin, runs, states};
use crate::support::fake_backend::FakeBackend;
use crate::support::{SECOND, client, poll_once};
use crate::{events, pass, settle, with_time};
use dlock_core::backend::NoteStore;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, Job, JobOutcome, LockKey, Locks, RunState};

async fn is_out_of_attempts(job: &Job) -> bool {
    job.begin().await.is_err_and(|error| error.kind() == ErrorKind::OutOfAttempts)
}

#[tokio::test(start_paused = true)]
async fn failed_cancelled_and_crashed_runs_count_for_all_machines() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let job = || client(&memory).job("a").once_per(SECOND * 600).attempts(3).wait();
    begin(&job()).await.fail("no disk").await.unwrap();
    begin(&job()).await.cancel().await.unwrap();
    std::mem::forget(begin(&job()).await);
    // The last attempt may still succeed.
    let standby = tokio::spawn(job().begin());
    pass(&clock, 5).await;
    assert!(!standby.is_finished());
    events::take();
    memory.lose("a");
    let error = standby.await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::OutOfAttempts && error.to_string().contains("never ended"), "{error}");
    events::expect("WARN the job is given up key=a");

    begin(&job().force()).await.fail("").await.unwrap();
    begin(&job().attempts(5)).await.fail("").await.unwrap();
    assert!(is_out_of_attempts(&job().attempts(5)).await);
    clock.advance(SECOND * 600);
    assert!(runs(&job()).await);
}

#[tokio::test]
async fn attempts_are_remembered_beyond_the_history() {
    let locks = client(&Memory::new());
    let job = |id: &str, limit| locks.job("a").once_for(id).attempts(limit);
    begin(&job("once", 1)).await.fail("").await.unwrap();
    for _ in 0..50 {
        begin(&job("often", 50)).await.fail("").await.unwrap();
    }
    for number in 0..40 {
        assert!(runs(&job(&number.to_string(), 1)).await);
    }
    assert!(is_out_of_attempts(&job("once", 1)).await && is_out_of_attempts(&job("often", 50)).await);
    assert!(runs(&job("often", 51)).await);
}

#[tokio::test]
async fn attempts_outlast_a_client_that_drops_their_count() {
    let memory = Memory::new();
    let job = client(&memory).job("a").once_for("x").attempts(2);
    let name = LockKey::new("a").unwrap();
    for count in 1..=2 {
        begin(&job).await.fail("").await.unwrap();
        let note = memory.store().read_note(&name).await.unwrap().unwrap();
        let rewritten = note.text.replace(&format!(r#","k":{count}"#), "");
        assert_ne!(rewritten, note.text);
        assert!(memory.store().swap_note(&name, Some(&note), &rewritten).await.unwrap());
    }
    assert!(is_out_of_attempts(&job).await);
}

#[tokio::test(start_paused = true)]
async fn beginning_that_was_never_confirmed_uses_no_attempt() {
    // In the longer outage, the call can't take its entry back before it has the lock again.
    for outage in [7, 60] {
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        let switch = memory.clone();
        let store = FakeBackend::over(&memory).after_first_note(move || switch.set_available(false));
        let job = Locks::new(store).unwrap().job("a").once_for("x").attempts(1).wait_at_most(SECOND * 600);
        let call = tokio::spawn(job.run(async |_| Ok::<_, Error>(())));
        pass(&clock, outage).await;
        memory.set_available(true);
        assert_eq!(with_time(&clock, call).await.unwrap().unwrap(), JobOutcome::Ran(()));
        assert_eq!(states(&job).await, [RunState::Cancelled, RunState::Succeeded]);
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_is_dropped_before_its_work_uses_no_attempt() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let switch = memory.clone();
    let store = FakeBackend::over(&memory).after_first_note(move || switch.set_available(false));
    let mut call = Box::pin(Locks::new(store).unwrap().job("a").once_for("x").attempts(1).begin());
    assert!(poll_once(&mut call).await.is_none());
    settle().await;
    drop(call);
    memory.set_available(true);
    pass(&clock, 2).await;
    let job = client(&memory).job("a").once_for("x").attempts(1);
    assert!(runs(&job).await);
    assert_eq!(states(&job).await, [RunState::Cancelled, RunState::Succeeded]);
}
