//! The warning about a hold that lasts much longer than usual.

use dlock_fixtures::warnings;
use dlocks::memory::Memory;
use dlocks::{Clock, Lock, Locks};
use std::time::Duration;

#[tokio::test]
async fn long_hold_is_reported_once_while_it_lasts_and_only_against_its_own_kind() {
    warnings::take();
    let clock = Clock::manual();
    let locks = Locks::new(Memory::with_clock(clock.clone())).unwrap();
    // Returns the warnings from before the release.
    let hold = async |lock: Lock, seconds: u32| {
        let guard = lock.acquire().await.unwrap();
        for _ in 0..seconds {
            clock.advance(Duration::from_secs(1));
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        }
        let is_report = |line: &&str| line.starts_with("WARN") && line.contains("longer than usual");
        let found: Vec<_> = warnings::take().lines().filter(is_report).map(str::to_owned).collect();
        guard.release().await.unwrap();
        found
    };
    for (number, name) in ["ann", "bo", "cy", "di", "ed", "flo", "gus", "hal"].into_iter().enumerate() {
        assert!(hold(locks.lock(format!("invoices/{number}")), 2).await.is_empty());
        assert!(hold(locks.lock(format!("users/{name}")).group("users"), 0).await.is_empty());
    }
    assert!(hold(locks.lock("reports/1"), 100).await.is_empty(), "a kind without a history was reported");
    let found = hold(locks.lock("invoices/99"), 100).await;
    assert!(
        found.len() == 1 && found[0].contains("key=invoices/99") && found[0].contains("held=20s usual=2s"),
        "{found:?}"
    );
    assert!(hold(locks.lock("invoices/100"), 19).await.is_empty());
    let found = hold(locks.lock("users/zoe").group("users"), 3).await;
    assert!(found.len() == 1 && found[0].contains(r#"group="users""#), "{found:?}");
}
