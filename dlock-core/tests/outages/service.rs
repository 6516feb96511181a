//! A service that runs through an outage.

use super::events;
use super::store::Faulty;
use crate::support::SECOND;
use dlock_core::ErrorKind::Unavailable;
use dlock_core::{Locks, Result};
use tokio::task::JoinSet;

/// Thirty handlers a second each lock a new key with a short limit, and work for two seconds.
async fn serve(locks: &Locks, name: &str, seconds: u32) -> Vec<Result<()>> {
    let began = locks.clock().now();
    let mut handlers = JoinSet::new();
    for number in 0..seconds * 30 {
        let clock = locks.clock().clone();
        clock.sleep_until(began + SECOND * number / 30).await;
        let lock = locks.lock(format!("{name}/{number}")).wait_at_most(SECOND / 2);
        handlers.spawn(lock.run(async move |_| clock.sleep(2 * SECOND).await));
    }
    handlers.join_all().await
}

#[tokio::test(start_paused = true)]
async fn service_with_short_limits_recovers_without_a_patient_call() {
    let store = Faulty::new();
    let locks = store.new_client();
    let outage = async {
        locks.clock().sleep(3 * SECOND).await;
        store.fail(Unavailable, 50 * SECOND);
    };
    let ((during, ()), _) = store.timed(async { tokio::join!(serve(&locks, "during", 54), outage) }).await;
    assert!(during.iter().any(Result::is_err));
    store.timed(serve(&locks, "after", 2)).await.0.into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn outage_is_a_few_lines_in_the_log_besides_each_lost_lock() {
    let store = Faulty::new();
    let locks = store.new_client();
    for outage in 0..2 {
        let holders: JoinSet<_> = (0..100).map(|key| locks.lock(format!("{outage}/{key}")).acquire()).collect();
        let _guards = holders.join_all().await;
        events::take();
        store.fail(Unavailable, 100 * SECOND);
        store.timed(locks.election("leader").campaign("here")).await.0.unwrap().resign().await.unwrap();
        let events = events::take();
        let count = |text: &str| events.iter().filter(|event| event.contains(text)).count();
        let lines = ["was lost", "could not renew", "could not campaign", "still fail", "answers again", "WARN"];
        assert_eq!(lines.map(count), [100, 1, 1, 1, 1, 103], "{events:#?}");
        store.pass(20 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_fails_beside_healthy_ones_is_one_outage() {
    let store = Faulty::new();
    let locks = store.new_client();
    let _bad = locks.lock("bad").acquire().await.unwrap();
    let _good = locks.lock("good").ttl(SECOND).acquire().await.unwrap();
    events::take();
    store.fail_keys("bad", Unavailable, 25 * SECOND);
    store.pass(30 * SECOND).await;
    assert_eq!(events::take().len(), 2);
}
