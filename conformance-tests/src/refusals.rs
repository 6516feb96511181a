//! [`assert_never_contended`]: checks that a store failure is never reported as lock contention.

use dlock_core::{Error, ErrorKind, Locks};
use std::time::Duration;
use tokio::task::JoinSet;

const TASKS: u64 = 50;
const CALLS: u64 = 20;

/// Makes 1,000 attempts to acquire a free lock while the store is refusing all requests or not answering. Checks that
/// no call reports the lock as held. Returns any one of the errors.
///
/// Use a client with a short `op_timeout`, because each call may take that long.
///
/// # Panics
/// Panics unless every call fails with `Unavailable` or `Unauthorized`.
pub async fn assert_never_contended(locks: &Locks, cause: &str) -> Error {
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let locks = locks.clone();
        let cause = cause.to_owned();
        tasks.spawn(async move {
            let mut last = None;
            for call in 0..CALLS {
                let limit = Duration::from_millis((7 * task + 3 * call) % 61);
                let lock = locks.lock("nobody-has-it").wait_at_most(limit);
                let error = match call % 2 {
                    0 => lock.acquire().await.err(),
                    _ => match lock.try_acquire().await {
                        Ok(None) => panic!("{cause}: try_acquire reported the lock as held"),
                        Ok(Some(_)) => None,
                        Err(error) => Some(error),
                    },
                };
                let error = error.unwrap_or_else(|| panic!("{cause}: the lock was acquired"));
                let is_refusal = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unauthorized);
                assert!(is_refusal, "{cause}: {:?}: {}", error.kind(), error.chain());
                last = Some(error);
            }
            last
        });
    }
    tasks.join_all().await.into_iter().flatten().next_back().expect("a thousand calls")
}
