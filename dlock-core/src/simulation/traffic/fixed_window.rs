//! With `in_flight`, the windows have a fixed size, and new requests go in their order.

use super::callers::{Callers, Pace, Patience, harmed};
use super::remote::Route;
use super::{SECOND, millis, simulate};
use crate::locked;
use tokio::task::JoinSet;

#[test]
fn window_neither_grows_nor_shrinks_nor_probes() {
    // The last two stores are too slow for the limiter's target time.
    for (size, round_trip) in [(1, 10), (4, 10), (1_000, 10), (4, 4_000), (1_000, 4_000)] {
        simulate(0, |site| async move {
            let locks = site.builder(&Route::of(millis(round_trip))).in_flight(size).build().unwrap();
            let lock = |key| locks.lock(format!("k{key}")).ttl(300 * SECOND);
            let tries: JoinSet<_> = (0..3 * size).map(|key| lock(key).try_acquire()).collect();
            let guards = tries.join_all().await;
            assert!(guards.iter().all(|tried| matches!(tried, Ok(Some(_)))));
            assert_eq!(locked(&site.traffic).most_in_flight, size);
            assert_eq!(site.elapsed(), 3 * millis(round_trip));
        });
    }
}

#[test]
fn new_requests_keep_their_order_while_callers_give_up() {
    simulate(0, |site| async move {
        let locks = site.builder(&Route::of(millis(100))).in_flight(2).build().unwrap();
        let calls =
            Callers::new("k", Pace::PerSecond(100), Patience::Waits(SECOND)).run(&site, &locks, 5 * SECOND).await;
        assert!(harmed(&calls) > 100);
        let mut seen = Vec::new();
        for (_, key) in &locked(&site.traffic).sent {
            let number: usize = key.as_str()["k/".len()..].parse().unwrap();
            seen.extend((!seen.contains(&number)).then_some(number));
        }
        assert!(seen.len() > 20 && seen.is_sorted(), "{seen:?}");
    });
}

#[test]
fn release_goes_before_the_new_requests() {
    simulate(0, |site| async move {
        let locks = site.builder(&Route::of(millis(100))).in_flight(1).build().unwrap();
        let guard = locks.lock("held").acquire().await.unwrap();
        let _tries: JoinSet<_> = (0..100).map(|key| locks.lock(format!("k{key}")).try_acquire()).collect();
        site.clock.sleep(millis(10)).await;
        guard.release().await.unwrap();
        assert_eq!(site.elapsed(), millis(210));
    });
}
