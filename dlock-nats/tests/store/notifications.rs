//! Tests that a client notifies the next waiter when it releases a lock.
#![allow(clippy::unwrap_used)]

use dlock_core::{Locks, Registry};
use dlock_fixtures::NatsServer;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

async fn connect(server: &NatsServer) -> Locks {
    let url = format!("{}?create=true", server.url());
    Registry::new().with(dlock_nats::driver()).connect(&url).await.unwrap()
}

#[test]
fn waiter_is_notified_even_if_the_holder_ends_right_after_its_release() {
    let server = NatsServer::start();
    let waiting_process = Runtime::new().unwrap();
    // Once `block_on` returns, the holder can't send anything, as if its process had exited.
    let holding_process = Builder::new_current_thread().enable_all().build().unwrap();
    let waiter = waiting_process.block_on(connect(&server));
    let (holder, guard) = holding_process.block_on(async {
        let holder = connect(&server).await;
        let guard = holder.lock("a").acquire().await.unwrap();
        (holder, guard)
    });
    let waiting = waiting_process.spawn(waiter.lock("a").acquire());
    holding_process.block_on(async {
        while holder.inspect("a").await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        guard.release().await.unwrap();
    });
    drop(holding_process);
    let released = Instant::now();
    let guard = waiting_process.block_on(waiting).unwrap().unwrap();
    // Without a notification, the waiter would read the record only after five seconds.
    assert!(released.elapsed() < Duration::from_secs(3), "[delay] {:?}", released.elapsed());
    waiting_process.block_on(guard.release()).unwrap();
}
