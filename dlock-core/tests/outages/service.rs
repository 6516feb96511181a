//! A service that runs through an outage.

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
