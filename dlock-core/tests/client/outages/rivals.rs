//! Another client keeps joining and leaving the queue, so the writes of a slow client meet conflicts (rules E6, E7 and
//! E12).

use super::assert_seconds;
use crate::support::SECOND;
use crate::support::fake_store::FakeStore;
use dlock_core::{ErrorKind, Locks};
use std::time::Duration;

const ROUND_TRIP: Duration = Duration::from_millis(200);

fn slow_store(hides_record: bool) -> FakeStore {
    let store = FakeStore::new();
    store.delay_replies(ROUND_TRIP);
    store.hide_record_in_conflicts(hides_record);
    store
}

async fn keep_asking(rival: Locks, limit: Duration) {
    while rival.lock("a").wait_at_most(limit).acquire().await.is_err() {}
}

#[tokio::test(start_paused = true)]
async fn waiter_that_gets_the_lock_during_its_refresh_need_not_win_a_write() {
    for hides_record in [false, true] {
        let store = slow_store(hides_record);
        let guard = store.healthy_client().lock("a").acquire().await.unwrap();
        let waiter = tokio::spawn(store.new_client().lock("a").acquire());
        store.pass(4 * SECOND).await;
        let rival = tokio::spawn(keep_asking(store.healthy_client(), ROUND_TRIP / 2));
        store.pass(2 * SECOND).await;
        guard.release().await.unwrap();
        let (next, time) = store.timed(waiter).await;
        assert_seconds(time, 0.0..=2.0);
        // The rival also defeats each renewal, so the lease must end with the queue entry.
        let next = next.unwrap().unwrap();
        store.timed(rival).await.0.unwrap();
        assert!(!next.is_valid());
    }
}

#[tokio::test(start_paused = true)]
async fn loop_of_short_waits_leaves_gaps_for_the_renewals_of_the_holder() {
    for hides_record in [false, true] {
        for limit in [20, 220, 300, 400].map(Duration::from_millis) {
            let store = slow_store(hides_record);
            let guard = store.timed(store.new_client().lock("a").acquire()).await.0.unwrap();
            tokio::spawn(keep_asking(store.new_client(), limit));
            store.pass(40 * SECOND).await;
            assert!(guard.is_valid(), "waits of {limit:?}; conflicts hide the record: {hides_record}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_that_must_extend_its_new_lease_does_not_pause() {
    for has_failed_before in [false, true] {
        let store = slow_store(false);
        let guard = store.healthy_client().lock("a").acquire().await.unwrap();
        let waiter = tokio::spawn(store.new_client().lock("a").acquire());
        store.pass(4 * SECOND).await;
        let rival = tokio::spawn(keep_asking(store.healthy_client(), ROUND_TRIP / 2));
        if has_failed_before {
            store.fail(ErrorKind::Unavailable, SECOND / 10);
        }
        // Less than a third of the queue entry's 15 s is left after this.
        store.pass(SECOND * 13 / 2).await;
        guard.release().await.unwrap();
        store.pass(SECOND * 3 / 2).await;
        let before = store.writes();
        store.pass(10 * ROUND_TRIP).await;
        assert_eq!(store.writes() - before, 10);
        rival.abort();
        let (next, time) = store.timed(waiter).await;
        assert!(next.unwrap().unwrap().is_valid() && time <= 3 * ROUND_TRIP, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn gap_between_short_waits_is_not_reported_as_an_outage() {
    let store = slow_store(false);
    let _guard = store.healthy_client().lock("a").acquire().await.unwrap();
    let lock = store.new_client().lock("a").wait_at_most(ROUND_TRIP * 5 / 2);
    for _ in 0..60 {
        assert_eq!(store.timed(lock.acquire()).await.0.unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
