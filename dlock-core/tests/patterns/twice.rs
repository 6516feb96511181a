//! Calls that name one key twice.

use crate::support::{SECOND, client, poll_once};
use crate::with_time;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Locks, LostCause};

async fn is_held(locks: &Locks, key: &str) -> bool {
    locks.inspect(key).await.unwrap().is_held()
}

#[tokio::test(start_paused = true)]
async fn longer_at_least_counts_in_any_order() {
    for is_first in [true, false] {
        let clock = Clock::manual();
        let locks = client(&Memory::with_clock(clock.clone()));
        let twice = |key: &str| {
            let mut both = [locks.lock(key).at_least(60 * SECOND), locks.lock(key).at_least(SECOND)];
            both.rotate_left(usize::from(is_first));
            both
        };
        locks.all(twice("all")).run(async |_| ()).await.unwrap();
        locks.all([locks.lock("mixed").at_least(60 * SECOND), locks.lock("mixed")]).run(async |_| ()).await.unwrap();
        locks.any(twice("any")).run(async |_| ()).await.unwrap();
        let scope = locks.scope();
        let [outer, inner] = twice("scope");
        scope.run(outer, |_| scope.run(inner, async |_| ())).await.unwrap().unwrap();
        for (seconds, expected) in [(50, true), (20, false)] {
            clock.advance(seconds * SECOND);
            for key in ["all", "mixed", "any", "scope"] {
                assert_eq!(is_held(&locks, key).await, expected, "{key}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_keeps_the_shorter_max_hold_and_the_longer_margin() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let careful = locks.lock("a").ttl(90 * SECOND).margin(30 * SECOND);
    let parts = [locks.lock("b").max_hold(5 * SECOND), locks.lock("b"), careful, locks.lock("a").shared()];
    let guard = locks.all(parts).acquire().await.unwrap();
    let held: Vec<_> = guard.iter().map(|(_, held)| held.clone()).collect();
    assert!((55 * SECOND..60 * SECOND).contains(&held[0].remaining()), "{:?}", held[0].remaining());
    clock.advance(6 * SECOND);
    assert_eq!(held[1].lost_cause(), Some(LostCause::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn call_of_a_scope_that_is_kept_but_not_polled_does_not_block_the_scope() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let [locks, other] = [client(&memory), client(&memory)];
    let held = other.lock("b").acquire().await.unwrap();
    let scope = locks.scope();
    let mut kept = [Box::pin(scope.acquire("b")), Box::pin(scope.acquire("b"))];
    for call in &mut kept {
        assert!(poll_once(call).await.is_none());
    }
    held.release().await.unwrap();
    let guard = with_time(&clock, scope.acquire(locks.lock("b").wait_at_most(10 * SECOND))).await.unwrap();
    for call in kept {
        assert_eq!(with_time(&clock, call).await.unwrap().token(), guard.token());
    }
}
