//! The safety clauses of rule E14. In each test, a first request keeps the record busy, so that the others gather.

use crate::support::fake_gate::FakeGate;
use crate::support::fake_store::{FakeStore, Profile};
use crate::support::{SECOND, poll_once};
use dlock_core::backend::record::RecordBackend;
use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Effect, HolderId, LockKey, Mode, Moment, Result};
use futures_util::future::join_all;
use std::time::Duration;

const ROUND_TRIP: Duration = Duration::from_millis(60);

fn remote() -> (FakeStore, RecordBackend<FakeStore>) {
    let store = FakeStore::new();
    store.delay_replies(ROUND_TRIP);
    (store.clone(), RecordBackend::with_store(store))
}

fn writer() -> Request {
    Request::new(LockKey::new("a").unwrap())
}

fn reader() -> Request {
    writer().with_mode(Mode::Shared)
}

async fn holders(store: &FakeStore) -> Vec<HolderId> {
    store.healthy_client().inspect("a").await.unwrap().holders.into_iter().map(|holder| holder.id).collect()
}

async fn begin<F: Future + Unpin>(mut call: F) -> F {
    assert!(poll_once(&mut call).await.is_none());
    call
}

#[tokio::test(start_paused = true)]
async fn caller_keeps_its_time_limit_in_the_write_of_a_more_patient_one() {
    let (store, backend) = remote();
    store.lose_replies(1..2);
    let [first, patient, hasty] = [5, 5, 1].map(|seconds| reader().with_op_timeout(seconds * SECOND));
    let others = async { tokio::join!(backend.try_acquire(&first), backend.try_acquire(&patient)) };
    let mut others = begin(Box::pin(others)).await;
    let race = async {
        tokio::select! {
            biased;
            _ = &mut others => panic!("the patient caller has ended first"),
            tried = backend.try_acquire(&hasty) => tried,
        }
    };
    let (tried, time) = store.timed(race).await;
    assert_eq!((tried.unwrap_err().effect(), time, store.writes()), (Effect::Unknown, SECOND, 2));
}

/// A group whose client knows no record must read it first. Returns while that read is in flight.
async fn begin_read<F: Future + Unpin>(store: &FakeStore, first: impl Future, group: [&mut F; 2]) {
    store.timed(first).await;
    // A caller may yield to the others first.
    for index in [0, 1].repeat(3) {
        assert!(poll_once(group[index]).await.is_none());
    }
    assert_eq!((store.reads(), store.writes()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn write_leaves_out_a_caller_that_has_left() {
    let (store, backend) = remote();
    store.lose_replies(0..1);
    let requests = [reader().with_op_timeout(ROUND_TRIP), reader(), reader()];
    let first = begin(backend.try_acquire(&requests[0])).await;
    let mut stays = begin(backend.try_acquire(&requests[1])).await;
    let mut leaves = begin(backend.try_acquire(&requests[2])).await;
    begin_read(&store, first, [&mut stays, &mut leaves]).await;
    drop(leaves);
    assert!(store.timed(stays).await.0.is_ok());
    assert_eq!(holders(&store).await, [requests[0].holder(), requests[1].holder()]);
}

#[tokio::test(start_paused = true)]
async fn write_leaves_out_a_caller_whose_time_is_over_although_nobody_polls_it() {
    let (store, backend) = remote();
    store.lose_replies(0..1);
    let requests = [reader().with_op_timeout(ROUND_TRIP), reader(), reader().with_op_timeout(ROUND_TRIP * 3 / 2)];
    let first = begin(backend.try_acquire(&requests[0])).await;
    let mut stays = begin(backend.try_acquire(&requests[1])).await;
    let mut late = begin(backend.try_acquire(&requests[2])).await;
    begin_read(&store, first, [&mut stays, &mut late]).await;
    assert!(store.timed(stays).await.0.is_ok());
    assert_eq!(holders(&store).await, [requests[0].holder(), requests[1].holder()]);
    late.await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn answer_without_a_write_needs_a_record_that_is_newer_than_the_call() {
    let (store, backend) = remote();
    let guard = store.healthy_client().lock("a").acquire().await.unwrap();
    let [early, late] = [writer(), writer()];
    // The store refuses this write at once, and its reply shows the holder.
    let early = begin(backend.try_acquire(&early)).await;
    guard.release().await.unwrap();
    let late = begin(backend.try_acquire(&late)).await;
    let ((early, late), _) = store.timed(async { tokio::join!(early, late) }).await;
    let is_acquired = |tried: Result<Attempt>| matches!(tried.unwrap(), Attempt::Acquired(_));
    assert!(is_acquired(early) || is_acquired(late), "the lock was free during the whole second call");
}

#[tokio::test(start_paused = true)]
async fn withdrawal_shares_no_write_through_a_gate() {
    for is_release_first in [true, false] {
        let memory = Memory::with_clock(Clock::manual());
        let gate = FakeGate::over(&memory);
        let store = FakeStore::over(&memory, Profile { gate: Some(gate.clone()), ..Profile::default() });
        store.delay_replies(ROUND_TRIP);
        let backend = RecordBackend::with_store(store.clone());
        let Attempt::Acquired(lease) = store.timed(backend.acquire(&writer())).await.0.unwrap() else { panic!("held") };
        let before = gate.writes();
        let [one, other] = [writer(), writer()];
        let first = begin(backend.withdraw(&one)).await;
        let withdrawal = begin(backend.withdraw(&other)).await;
        let release = begin(lease.release(Moment::MAX)).await;
        store.timed(first).await.0.unwrap();
        let writes = store.writes();
        if is_release_first {
            store.timed(release).await.0.unwrap();
            store.timed(withdrawal).await.0.unwrap();
        } else {
            store.timed(withdrawal).await.0.unwrap();
            store.timed(release).await.0.unwrap();
        }
        assert_eq!((gate.writes() - before, store.writes() - writes), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_reply_leaves_every_member_in_doubt() {
    let (store, backend) = remote();
    store.lose_replies(1..2);
    let requests = [5, 1, 2, 3].map(|seconds| reader().with_op_timeout(seconds * SECOND));
    let (tried, _) = store.timed(join_all(requests.iter().map(|request| backend.try_acquire(request)))).await;
    assert!(tried[1..].iter().all(|tried| tried.as_ref().is_err_and(|error| error.effect() == Effect::Unknown)));
    assert_eq!((store.writes(), holders(&store).await.len()), (2, 4));
}

#[tokio::test(start_paused = true)]
async fn cancelled_change_is_not_sent() {
    let (store, backend) = remote();
    let requests = [reader(), reader(), reader()];
    let mut calls = join_all(requests.iter().map(|request| backend.acquire(request)));
    assert!(poll_once(&mut calls).await.is_none());
    requests[1].cancel().fire();
    assert!(matches!(
        store.timed(calls).await.0[..],
        [Ok(Attempt::Acquired(_)), Ok(Attempt::Held(_)), Ok(Attempt::Acquired(_))]
    ));
    assert_eq!((store.requests(), holders(&store).await.len()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn write_goes_on_without_the_task_that_began_it() {
    let (store, _) = remote();
    let lock = store.new_client().lock("a").shared();
    let mut calls = [lock.try_acquire(), lock.try_acquire(), lock.try_acquire()];
    for call in &mut calls {
        assert!(poll_once(call).await.is_none());
    }
    let [first, mut leader, member] = calls;
    let _guard = store.timed(first).await;
    assert!(poll_once(&mut leader).await.is_none());
    let (guard, time) = store.timed(member).await;
    assert!(guard.as_ref().unwrap().is_some());
    assert_eq!((time, store.writes()), (ROUND_TRIP, 2));
}

#[tokio::test(start_paused = true)]
async fn shared_write_gives_a_dead_connection_no_more_time_than_a_renewal_would() {
    let (store, backend) = remote();
    let [held, first, other] = [reader(), reader(), reader()];
    let Attempt::Acquired(lease) = store.timed(backend.try_acquire(&held)).await.0.unwrap() else { panic!("held") };
    let first = begin(backend.try_acquire(&first)).await;
    let renewal = begin(lease.renew(backend.clock().now() + SECOND)).await;
    let tried = begin(backend.try_acquire(&other)).await;
    let ((_, renewed, _), _) = store.timed(async { tokio::join!(first, renewal, tried) }).await;
    renewed.unwrap();
    assert_eq!(store.writes(), 3);
    assert!(store.last_write_limit() < backend.clock().now() + other.op_timeout());
}

#[tokio::test(start_paused = true)]
async fn reader_behind_a_release_gets_the_floor_of_a_writer_that_came_in_between() {
    let (store, backend) = remote();
    let [held, reader] = [writer(), reader()];
    let Attempt::Acquired(lease) = store.timed(backend.try_acquire(&held)).await.0.unwrap() else { panic!("held") };
    let release = begin(lease.release(Moment::MAX)).await;
    let reader = begin(backend.try_acquire(&reader)).await;
    store.timed(release).await.0.unwrap();
    // The store removes the record after each of the two writers.
    let token = store.healthy_client().lock("a").run(async |held| held.token()).await.unwrap();
    store.pass(ROUND_TRIP).await;
    let Attempt::Acquired(reader) = store.timed(reader).await.0.unwrap() else { panic!("held") };
    assert!(reader.fence_floor() >= Some(token));
}
