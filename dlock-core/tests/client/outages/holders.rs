//! Holders while the store refuses, and after a wait.

use super::{FOR_EVER, REFUSALS, assert_seconds};
use crate::events;
use crate::stopwatch::timed;
use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::fake_store::FakeStore;
use dlock_core::ErrorKind::{Unauthorized, Unavailable};
use dlock_core::{Clock, Error, JobOutcome, LockGuard, Locks};
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

async fn is_held(store: &FakeStore) -> bool {
    store.healthy_client().inspect("a").await.unwrap().is_held()
}

fn has_warning(text: &str) -> bool {
    events::warnings().iter().any(|warning| warning.contains(text))
}

#[tokio::test(start_paused = true)]
async fn renewals_go_on_through_refusals() {
    for kind in REFUSALS {
        let store = FakeStore::new();
        let guard = store.new_client().lock("a").acquire().await.unwrap();
        store.fail(kind, 25 * SECOND);
        store.pass(MINUTE).await;
        assert!(guard.is_valid(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_and_parking_succeed_after_a_short_refusal() {
    for kind in REFUSALS {
        let store = FakeStore::new();
        let locks = store.new_client();
        let guard = locks.lock("a").acquire().await.unwrap();
        store.fail(kind, 2 * SECOND);
        store.timed(guard.release()).await.0.unwrap();
        assert!(!is_held(&store).await);

        let guard = locks.lock("a").acquire().await.unwrap();
        store.fail(kind, 2 * SECOND);
        let ticket = store.timed(guard.into_ticket(MINUTE)).await.0.unwrap();
        store.fail(kind, 2 * SECOND);
        store.timed(locks.renew_ticket(&ticket, MINUTE)).await.0.unwrap();
        locks.adopt(&ticket).await.unwrap().release().await.unwrap();

        let guard = locks.lock("a").at_least(5 * MINUTE).acquire().await.unwrap();
        store.fail(kind, 2 * SECOND);
        store.timed(guard.release()).await.0.unwrap();
        store.pass(MINUTE).await;
        assert!(is_held(&store).await);
    }
}

#[tokio::test(start_paused = true)]
async fn release_goes_on_in_the_background_after_a_long_refusal() {
    let store = FakeStore::new();
    let guard = store.new_client().lock("a").ttl(10 * MINUTE).acquire().await.unwrap();
    store.fail(Unauthorized, MINUTE);
    let (released, time) = store.timed(guard.release()).await;
    assert_eq!(released.unwrap_err().kind(), Unauthorized);
    assert_seconds(time, 3.0..=3.2);
    store.pass(MINUTE).await;
    assert!(!is_held(&store).await);
}

#[tokio::test(start_paused = true)]
async fn parking_goes_on_in_the_background_until_the_lease_ends() {
    for (refusal, is_kept) in [(20 * SECOND, true), (40 * SECOND, false)] {
        let store = FakeStore::new();
        let locks = store.new_client();
        let guard = locks.lock("a").at_least(10 * MINUTE).acquire().await.unwrap();
        events::take();
        store.fail(Unauthorized, refusal);
        let (released, time) = store.timed(guard.release()).await;
        assert_eq!(released.unwrap_err().kind(), Unauthorized);
        assert_seconds(time, 3.0..=3.2);
        store.pass(2 * MINUTE).await;
        assert_eq!((is_held(&store).await, has_warning("not kept for at_least")), (is_kept, !is_kept));
    }
}

#[tokio::test(start_paused = true)]
async fn close_frees_a_dropped_guard_through_a_short_refusal() {
    let store = FakeStore::new();
    let locks = store.new_client();
    let guard = locks.lock("a").acquire().await.unwrap();
    store.fail(Unauthorized, 2 * SECOND);
    drop(guard);
    store.timed(locks.close()).await.0.unwrap();
    assert!(!is_held(&store).await);
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_later_tries_with_a_warning() {
    for (kind, at_least, seconds, warning) in [
        (Unauthorized, Duration::ZERO, 0.0..=1.1, "was not released"),
        (Unauthorized, 60 * MINUTE, 0.0..=4.2, "not kept for at_least"),
        (Unavailable, Duration::ZERO, 5.0..=5.1, "was not released"),
    ] {
        let store = FakeStore::new();
        let locks = store.new_client();
        let guard = locks.lock("a").ttl(10 * MINUTE).at_least(at_least).acquire().await.unwrap();
        store.fail(kind, FOR_EVER);
        assert_eq!(store.timed(guard.release()).await.0.unwrap_err().kind(), kind);
        store.pass(10 * SECOND).await;
        events::take();
        assert_seconds(store.timed(locks.close()).await.1, seconds);
        assert!(has_warning(warning), "{kind:?}: {warning}");
        let requests = store.requests();
        store.pass(MINUTE).await;
        assert_eq!(store.requests(), requests, "{kind:?}: the tries go on");
    }
}

#[tokio::test]
async fn renewal_that_close_cuts_off_is_no_warning() {
    for closes in [true, false] {
        let clock = Clock::manual();
        let backend = FakeBackend::with_clock(&clock).delay(&[Step::Renew], SECOND / 2);
        let backend = backend.check(&[Step::Renew], |_| Err(Error::new(Unavailable, "the pool is closed")));
        let locks = Locks::new(backend).unwrap();
        let _guard = locks.lock("a").ttl(3 * SECOND).acquire().await.unwrap();
        events::take();
        // The first renewal is now in flight.
        timed(&clock, clock.sleep(SECOND * 5 / 4)).await;
        if closes {
            timed(&clock, locks.close()).await.0.unwrap();
        }
        timed(&clock, clock.sleep(SECOND / 2)).await;
        assert_eq!(has_warning("could not renew"), !closes);
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_right_does_not_hang_the_close_of_a_holder() {
    for (at_least, seconds) in [(Duration::ZERO, 3.0..=3.2), (60 * MINUTE, 3.0..=6.2)] {
        let store = FakeStore::new();
        let locks = store.new_client();
        let _guard = locks.lock("a").ttl(10 * MINUTE).at_least(at_least).acquire().await.unwrap();
        store.fail(Unauthorized, FOR_EVER);
        let (closed, time) = store.timed(locks.close()).await;
        assert_eq!(closed.unwrap_err().kind(), Unauthorized);
        assert_seconds(time, seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_ends_during_refusals_runs_once() {
    for (kind, time) in REFUSALS.into_iter().flat_map(|kind| [(kind, 2 * SECOND), (kind, 20 * SECOND)]) {
        let store = FakeStore::new();
        let job = store.new_client().job("a").once_for("v1");
        let JobOutcome::Ran(guard) = job.begin().await.unwrap() else { panic!("the job is due") };
        let standby = store.healthy_client().job("a").once_for("v1").wait();
        let standby = tokio::spawn(standby.run(async |_| Ok::<_, Error>(())));
        store.pass(SECOND).await;
        store.fail_notes(kind, time);
        let (recorded, waited) = store.timed(guard.succeed()).await;
        assert_eq!(recorded.is_ok(), time == 2 * SECOND, "{kind:?}");
        assert_seconds(waited, 2.0..=3.2);
        assert!(!matches!(store.timed(standby).await.0.unwrap().unwrap(), JobOutcome::Ran(())), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_tries_to_record_a_success_with_a_warning() {
    let store = FakeStore::new();
    let locks = store.new_client();
    let job = locks.job(locks.lock("a").ttl(10 * MINUTE)).once_for("v1");
    let JobOutcome::Ran(guard) = job.begin().await.unwrap() else { panic!("the job is due") };
    events::take();
    store.fail(Unauthorized, FOR_EVER);
    assert_eq!(store.timed(guard.succeed()).await.0.unwrap_err().kind(), Unauthorized);
    assert_seconds(store.timed(locks.close()).await.1, 0.0..=3.2);
    assert!(has_warning("was not recorded"));
}

async fn guard_after_a_wait(store: &FakeStore, ttl: Duration) -> LockGuard {
    let holder = store.healthy_client().lock("a").acquire().await.unwrap();
    let waiting = tokio::spawn(store.new_client().lock("a").ttl(ttl).acquire());
    store.pass(2 * SECOND).await;
    holder.release().await.unwrap();
    store.timed(waiting).await.0.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn lease_has_its_full_ttl_within_a_second_of_the_hand_over() {
    for ttl in [10 * SECOND, 30 * SECOND, 10 * MINUTE] {
        let store = FakeStore::new();
        let guard = guard_after_a_wait(&store, ttl).await;
        assert!(guard.remaining() <= (ttl - SECOND).min(15 * SECOND), "the lease has not inherited its time");
        store.pass(SECOND).await;
        assert!(guard.remaining() >= ttl * 99 / 100 - SECOND, "{:?} of {ttl:?}", guard.remaining());
        store.fail(Unavailable, ttl * 3 / 4);
        store.pass(ttl).await;
        assert!(guard.is_valid(), "{ttl:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_hold_that_goes_on_after_a_wait_pays_for_its_full_ttl() {
    for (has_waited, hold, renewals) in [(true, SECOND * 2 / 5, 0), (true, MINUTE, 1), (false, MINUTE, 0)] {
        let store = FakeStore::new();
        let guard = match has_waited {
            true => guard_after_a_wait(&store, 10 * MINUTE).await,
            false => store.new_client().lock("a").ttl(10 * MINUTE).acquire().await.unwrap(),
        };
        let writes = store.writes();
        store.pass(hold).await;
        assert_eq!(store.writes() - writes, renewals, "a hold of {hold:?}");
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn slow_replies_cost_no_lock() {
    let mut lost = Vec::new();
    let alone = [(15, 3_800, None), (15, 4_900, None), (3, 1_100, None)];
    // The standby's writes may come at any point of a renewal.
    let with_standby = (0..5).map(|arrival| (30, 3_000, Some(arrival * SECOND)));
    for input @ (ttl, millis, standby_after) in alone.into_iter().chain(with_standby) {
        for hides_record in [false, true] {
            let store = FakeStore::new();
            store.hide_record_in_conflicts(hides_record);
            let guard = store.new_client().lock("a").ttl(ttl * SECOND).acquire().await.unwrap();
            store.pass(standby_after.unwrap_or_default()).await;
            let _standby = standby_after.map(|_| tokio::spawn(store.healthy_client().lock("a").acquire()));
            store.delay_replies(Duration::from_millis(millis));
            store.pass(5 * ttl * SECOND).await;
            if !guard.is_valid() {
                lost.push((input, hides_record));
            }
        }
    }
    assert_eq!(lost, []);
}

#[tokio::test(start_paused = true)]
async fn slow_renewal_counts_from_its_sending() {
    let store = FakeStore::new();
    let locks = store.new_client();
    let guard = locks.lock("a").ttl(15 * SECOND).acquire().await.unwrap();
    store.delay_replies(4 * SECOND);
    store.timed(guard.renewed(guard.valid_until())).await;
    assert_seconds(guard.remaining(), 10.8..=10.85);
}

#[tokio::test(start_paused = true)]
async fn renewal_after_a_slow_one_has_time_for_two_requests() {
    let reply = Duration::from_millis(3_800);
    let store = FakeStore::new();
    let locks = store.new_client();
    let guard = locks.lock("a").ttl(15 * SECOND).acquire().await.unwrap();
    store.delay_replies(reply);
    store.timed(guard.renewed(guard.valid_until())).await;
    let deadline = guard.valid_until();
    store.timed(guard.renewed(deadline)).await;
    let left = deadline.since(locks.clock().now());
    assert!(left > reply, "{left:?} are too short to read the store's clock as well (rule C3)");
}

#[tokio::test(start_paused = true)]
async fn slow_replies_stop_no_step_of_a_ticket() {
    let store = FakeStore::new();
    let locks = store.builder().ttl(15 * SECOND).build().unwrap();
    let ticket = locks.lock("a").acquire().await.unwrap().into_ticket(MINUTE).await.unwrap();
    let [guard, _step] = locks.borrow_ticket(&ticket, None).await.unwrap();
    store.delay_replies(Duration::from_millis(3_800));
    store.pass(2 * MINUTE).await;
    guard.check().unwrap();
    assert!(is_held(&store).await);

    // The step still hears that it must stop.
    let other = store.healthy_client();
    let _release = tokio::spawn(async move { other.release_ticket(&ticket, None).await });
    assert_seconds(store.timed(guard.lost()).await.1, 0.0..=15.0);
}
