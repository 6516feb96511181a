//! A gateway reports its own outage with an error that no backend knows.

use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::with_time;
use dlock_core::{Clock, Error, ErrorKind, Locks};
use std::time::Duration;

/// A client whose requests for a lock fail with this kind of error for some time.
fn refused_for(clock: &Clock, time: Duration, kind: ErrorKind) -> Locks {
    let end = clock.now() + time;
    let backend = FakeBackend::with_clock(clock).check(&[Step::Try, Step::Acquire], move |call| {
        if call.clock.now() < end { Err(Error::new(kind, "the pool is full")) } else { Ok(()) }
    });
    Locks::builder(std::sync::Arc::new(backend)).wait_through_outages(true).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn calls_go_on_through_an_unknown_error_until_their_limit() {
    let clock = Clock::manual();
    let locks = refused_for(&clock, SECOND, ErrorKind::Unexpected);
    assert!(with_time(&clock, locks.lock("a").try_acquire()).await.unwrap().is_some());
    let locks = refused_for(&clock, 20 * SECOND, ErrorKind::Unexpected);
    let error = with_time(&clock, locks.lock("a").wait_at_most(10 * SECOND).acquire()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unexpected && error.to_string().contains("the pool is full"), "{error}");
    assert!(with_time(&clock, locks.any(["a", "b"]).wait_at_most(60 * SECOND).acquire()).await.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn wrong_password_fails_at_once() {
    let clock = Clock::manual();
    let began = clock.now();
    let locks = refused_for(&clock, 20 * SECOND, ErrorKind::Unauthorized);
    let error = with_time(&clock, locks.lock("a").wait_at_most(60 * SECOND).acquire()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized);
    assert!(clock.now().since(began) < SECOND);
}
