//! Checks that dropped calls, dropped guards and closed clients leave nothing behind in the store.

use super::inject::{SOON, retry};
use crate::Fault;
use crate::case::{Requirement, declare};
use crate::context::{
    CaseContext, Client, Must, NOTICED, OP_TIMEOUT, OrFail, PATIENCE, acquire_now, check_time, eventually, expect_held,
    in_time, inspect, is_unused, joined, now, release, sleep, wait_for, within,
};
use crate::delay::loss_of;
use crate::proxy::Direction;
use dlock_core::backend::Attempt;
use dlock_core::{ErrorKind, LostCause};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

declare! {
    cancellation:
    dropped_acquire_leaves_nothing [];
    cancelled_acquire_returns_the_lock_or_leaves_it_free [Can(Proxy)] => TakeFree;
    dropped_guard_releases_the_lock [];
    closed_client_leaves_nothing [] => Call;
    lock_is_free_one_ttl_after_its_runtime_ended [];
}

/// Polls a future up to `polls` times, waits at most `delay` for it to finish, and then drops it. Returns the output if
/// the future finished in time.
async fn drop_after<T>(polls: usize, delay: Duration, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    for _ in 0..polls {
        let polled = poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
        if let Poll::Ready(output) = polled {
            return Some(output);
        }
        tokio::task::yield_now().await;
    }
    tokio::time::timeout(delay, future).await.ok()
}

async fn nothing_is_left(context: &CaseContext, client: &Client, key: &str) {
    let counts = context.can_check("leftovers that inspect does not show", &[Requirement::Can(Fault::Leftovers)]);
    eventually(PATIENCE, "nothing is left of the lock in the store", async || {
        is_unused(client, &context.key(key)).await
            && (!counts || context.harness.leftovers(context.prefix()).await.expect("the harness counts") == 0)
    })
    .await;
}

async fn dropped_acquire_leaves_nothing(context: CaseContext) {
    let one = context.locks().await;
    let two = context.locks().await;
    let other = context.client().await;
    let key = context.name("a");
    for round in 0..60_u64 {
        // Wait for the lock, because the previous round's cancelled call may still hold it for a moment.
        let holder = match round % 3 {
            0 => {
                let waiting = wait_for(&other, &context.request("a"));
                Some(waiting.granted("the lock is free after a call was dropped").await.lease)
            }
            _ => None,
        };
        let polls = usize::try_from(round % 4).expect("a small number");
        let delay = Duration::from_micros(25 * round);
        let ended = drop_after(polls, delay, one.lock(&key).acquire()).await;
        drop(ended.map(|guard| guard.must("acquire")));
        if let Some(lease) = holder {
            release(&lease).await;
        }
        let next = two.lock(&key).wait_at_most(PATIENCE).acquire();
        let guard = within(SOON, "the lock is free after a call was dropped", next).await;
        guard.must("acquire").release().or_fail("release").await;
    }
    // A call sends no request before its future is polled.
    drop(one.lock(&key).acquire());
    drop(one.lock(&key).try_acquire());
    nothing_is_left(&context, one.backend(), "a").await;
}

/// The store may grant the lock just as the caller gives up.
async fn cancelled_acquire_returns_the_lock_or_leaves_it_free(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_through(&proxy).await;
    context.warm_up(&client).await;
    for (round, way) in [Direction::Up, Direction::Down].into_iter().enumerate() {
        let request = context.request(&round.to_string());
        proxy.delay(way, OP_TIMEOUT / 4);
        let acquiring = tokio::spawn({
            let client = client.clone();
            let request = request.clone();
            async move { client.acquire(&request).await }
        });
        sleep(OP_TIMEOUT / 8).await;
        request.cancel().fire();
        let attempt = joined(within(PATIENCE, "acquire ends after it was cancelled", acquiring).await);
        // Now the delayed request arrives.
        proxy.heal().await;
        match attempt {
            Ok(Attempt::Acquired(lease)) => drop(release(&lease).await),
            Ok(Attempt::Held(_)) => sleep(NOTICED).await,
            Err(_) => retry("withdraw", async || client.withdraw(&request).await).await,
        }
        release(&acquire_now(&direct, &context.request(&round.to_string())).await).await;
    }
}

async fn dropped_guard_releases_the_lock(context: CaseContext) {
    let one = context.locks().await;
    let two = context.locks().await;
    let key = context.name("a");
    for _ in 0..5 {
        drop(one.lock(&key).acquire().or_fail("acquire").await);
        let next = two.lock(&key).wait_at_most(PATIENCE).acquire();
        let guard = in_time(context.hand_over_limit(), "the lock is free after its guard was dropped", next).await;
        guard.must("acquire").release().or_fail("release").await;
    }
    let guard = one.lock(&key).acquire().or_fail("acquire").await;
    std::thread::spawn(move || drop(guard)).join().expect("a guard is dropped on a thread without a runtime");
    nothing_is_left(&context, two.backend(), "a").await;
}

async fn closed_client_leaves_nothing(context: CaseContext) {
    let one = context.locks().await;
    let two = context.locks().await;
    let held = context.name("a");
    let waited = context.name("b");
    let guard = one.lock(&held).acquire().or_fail("acquire").await;
    let other = two.lock(&waited).acquire().or_fail("acquire").await;
    let waiting = tokio::spawn(one.lock(&waited).acquire());
    context.queued(two.backend(), "b", 1).await;
    one.close().or_fail("close").await;
    let ended = joined(within(PATIENCE, "a waiter of a closed client gives up", waiting).await);
    assert_eq!(ended.expect_err("a waiter of a closed client got the lock").kind(), ErrorKind::Closed);
    assert_eq!(guard.lost_cause(), Some(LostCause::Released), "the lock of a closed client");
    let refused = one.lock(&held).try_acquire().await.expect_err("a closed client acquired a lock");
    assert_eq!(refused.kind(), ErrorKind::Closed, "{}", refused.chain());
    one.close().await.must("a second close");
    let next = two.lock(&held).try_acquire().or_fail("try_acquire").await;
    next.expect("the lock of a closed client is still held").release().or_fail("release").await;
    other.release().or_fail("release").await;
    nothing_is_left(&context, two.backend(), "a").await;
    nothing_is_left(&context, two.backend(), "b").await;
}

async fn lock_is_free_one_ttl_after_its_runtime_ended(context: CaseContext) {
    let watcher = context.client().await;
    let ttl = context.short_ttl();
    let holder = context.clone();
    let guard = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let guard = runtime.block_on(async {
            holder.locks().await.lock(holder.name("a")).ttl(ttl).acquire().or_fail("acquire").await
        });
        runtime.shutdown_background();
        guard
    });
    let guard = joined(guard.await);
    let lost = now();
    let cause = loss_of(&guard, guard.ttl(), "the holder is notified that its lock is lost").await;
    assert_ne!(cause, LostCause::Released, "the guard reported a release, but nobody released the lock");
    assert!(!guard.is_valid(), "is_valid returned true after the loss of the lock was reported");
    std::thread::spawn(move || drop(guard)).join().expect("a guard is dropped without a runtime");
    let is_free = async || !inspect(&watcher, &context.key("a")).await.is_held();
    eventually(PATIENCE, "the lock of a client whose runtime has ended is free", is_free).await;
    check_time(now().since(lost), context.expiry_limit(ttl), "the expiry of a lock whose runtime has ended");
    let lease = acquire_now(&watcher, &context.request("a")).await;
    expect_held(&watcher, &context.request("a")).await;
    release(&lease).await;
}
