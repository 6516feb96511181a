//! What each kind of call does in an outage, with the default settings.

use super::{FOR_EVER, assert_seconds};
use crate::support::SECOND;
use crate::support::fake_store::FakeStore;
use dlock_core::ErrorKind::Unavailable;
use dlock_core::{Error, Job, JobOutcome, LostCause, Result};
use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

const OUTAGE: Duration = Duration::from_secs(15);
const LIMIT: Duration = Duration::from_secs(60);

async fn assert_fails<T: Debug>(
    store: &FakeStore,
    call: impl Future<Output = Result<T>>,
    seconds: RangeInclusive<f64>,
) {
    let (result, time) = store.timed(call).await;
    assert_eq!(result.unwrap_err().kind(), Unavailable);
    assert_seconds(time, seconds);
}

async fn run(job: Job) -> Result<bool> {
    Ok(matches!(job.once_for("v1").run(async |_| Ok::<_, Error>(())).await?, JobOutcome::Ran(())))
}

#[tokio::test(start_paused = true)]
async fn lock_that_is_not_queued_fails_within_op_timeout() {
    let store = FakeStore::new();
    let lock = store.served_client().await.lock("a");
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, lock.try_acquire(), 1.0..=5.1).await;
    assert_fails(&store, lock.acquire(), 3.9..=5.1).await;
    assert_fails(&store, lock.wait_at_most(LIMIT).acquire(), 3.9..=5.1).await;
}

#[tokio::test(start_paused = true)]
async fn wait_through_outages_lets_only_a_lock_with_a_limit_go_on() {
    let store = FakeStore::new();
    let lock = store.builder().wait_through_outages(true).build().unwrap().lock("a");
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, lock.acquire(), 3.9..=5.1).await;
    let lock = lock.wait_at_most(LIMIT);
    assert_fails(&store, lock.acquire(), 60.0..=60.2).await;
    store.fail(Unavailable, OUTAGE);
    assert!(store.timed(lock.acquire()).await.0.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn queued_lock_goes_on_for_outage_or_until_its_limit() {
    for (limit, seconds) in [(None, 28.9..=30.2), (Some(LIMIT), 58.9..=59.2)] {
        let store = FakeStore::new();
        let _holder = store.healthy_client().lock("a").acquire().await.unwrap();
        let lock = store.new_client().lock("a");
        let waiting = tokio::spawn(limit.into_iter().fold(lock, |lock, limit| lock.wait_at_most(limit)).acquire());
        store.pass(SECOND).await;
        store.fail(Unavailable, FOR_EVER);
        assert_fails(&store, async { waiting.await.unwrap() }, seconds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_does_not_wait_fails_within_op_timeout() {
    let store = FakeStore::new();
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, run(store.new_client().job("a")), 1.0..=5.1).await;
}

#[tokio::test(start_paused = true)]
async fn job_that_waits_goes_on_for_outage() {
    let store = FakeStore::new();
    let job = store.new_client().job("a").wait();
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, run(job.clone()), 29.0..=35.1).await;
    store.fail(Unavailable, OUTAGE);
    assert!(store.timed(run(job)).await.0.unwrap());
}

#[tokio::test(start_paused = true)]
async fn queued_job_does_not_get_outage_twice() {
    let store = FakeStore::new();
    let _holder = store.healthy_client().lock("a").acquire().await.unwrap();
    let waiting = tokio::spawn(run(store.new_client().job("a").wait()));
    store.pass(SECOND).await;
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, async { waiting.await.unwrap() }, 28.9..=30.2).await;
}

#[tokio::test(start_paused = true)]
async fn job_that_has_waited_for_long_gets_outage_again() {
    let store = FakeStore::new();
    let holder = store.healthy_client().lock("a").acquire().await.unwrap();
    store.fail(Unavailable, OUTAGE);
    let waiting = tokio::spawn(run(store.new_client().job("a").wait()));
    store.pass(2 * LIMIT).await;
    store.fail_notes(Unavailable, OUTAGE);
    holder.release().await.unwrap();
    assert!(store.timed(waiting).await.0.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn job_with_a_limit_goes_on_until_that_limit() {
    let store = FakeStore::new();
    let job = store.new_client().job("a").wait_at_most(LIMIT);
    store.fail(Unavailable, FOR_EVER);
    assert_fails(&store, run(job.clone()), 60.0..=60.2).await;
    store.fail(Unavailable, 3 * OUTAGE);
    assert!(store.timed(run(job)).await.0.unwrap());
}

#[tokio::test(start_paused = true)]
async fn spawned_job_and_campaign_outlast_every_outage() {
    let store = FakeStore::new();
    let locks = store.new_client();
    store.fail(Unavailable, 5 * LIMIT);
    let _spawned = locks.job("a").once_for("v1").spawn(async |_| Ok::<_, Error>(())).unwrap();
    let (term, time) = store.timed(locks.election("b").campaign("here")).await;
    assert!(term.unwrap().is_valid());
    assert_seconds(time, 300.0..=302.1);
    store.pass(3 * SECOND).await;
    assert!(locks.job("a").once_for("v1").done().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn holder_keeps_its_lock_until_the_lease_ends() {
    let store = FakeStore::new();
    let guard = store.new_client().lock("a").acquire().await.unwrap();
    store.fail(Unavailable, FOR_EVER);
    let (cause, time) = store.timed(guard.lost()).await;
    assert_eq!(cause, LostCause::Expired);
    assert_seconds(time, 29.6..=29.8);
}

#[tokio::test(start_paused = true)]
async fn success_fails_with_the_lease_and_is_recorded_in_the_background() {
    let store = FakeStore::new();
    let job = store.new_client().job("a").once_for("v1");
    let JobOutcome::Ran(guard) = job.begin().await.unwrap() else { panic!("the job is due") };
    store.fail(Unavailable, 5 * LIMIT);
    assert_fails(&store, guard.succeed(), 28.6..=29.8).await;
    store.pass(5 * LIMIT).await;
    assert!(job.done().await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn release_fails_within_op_timeout_and_goes_on_in_the_background() {
    let store = FakeStore::new();
    let guard = store.new_client().lock("a").acquire().await.unwrap();
    store.fail(Unavailable, OUTAGE);
    assert_fails(&store, guard.release(), 3.9..=5.1).await;
    store.pass(OUTAGE).await;
    assert!(!store.healthy_client().inspect("a").await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn call_that_waits_outlasts_one_unanswered_request() {
    for call in ["lock", "limit", "permit", "all", "any", "scope", "job"] {
        for lost in 0..4 {
            let store = FakeStore::new();
            let locks = store.new_client();
            store.lose_replies(lost..lost + 1);
            let waited = async {
                match call {
                    "lock" => locks.lock("a").acquire().await.map(drop),
                    "limit" => locks.lock("a").wait_at_most(LIMIT).acquire().await.map(drop),
                    "permit" => locks.lock("a").permits(2).acquire().await.map(drop),
                    "all" => locks.all(["a", "b", "c"]).acquire().await.map(drop),
                    "any" => locks.any(["a", "b"]).acquire().await.map(drop),
                    "scope" => locks.scope().acquire("a").await.map(drop),
                    _ => run(locks.job("a").wait_at_most(LIMIT)).await.map(|ran| assert!(ran)),
                }
            };
            let (waited, time) = store.timed(Box::pin(waited)).await;
            assert!(waited.is_ok() && time < 6 * SECOND, "{call}, request {lost}: {waited:?} after {time:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silent_store_gets_a_second_request_only_from_a_call_with_time_left() {
    let store = FakeStore::new();
    let locks = store.served_client().await;
    store.lose_replies(0..1_000_000);
    assert_fails(&store, locks.lock("a").try_acquire(), 5.0..=5.1).await;
    assert_fails(&store, locks.lock("b").wait_at_most(3 * SECOND).acquire(), 3.0..=3.2).await;
    assert_fails(&store, locks.lock("c").wait_at_most(7 * SECOND).acquire(), 7.0..=7.2).await;
    assert_fails(&store, locks.lock("d").wait_at_most(LIMIT).acquire(), 10.0..=10.1).await;
    assert_fails(&store, locks.lock("e").acquire(), 10.0..=10.1).await;
}
