//! Cases in which a client could defeat itself: many tasks on one lock, and calls with short time limits during an
//! outage.

use crate::case::declare;
use crate::context::{CaseContext, OP_TIMEOUT, OrFail, PATIENCE, now, sleep};
use crate::delay::late;
use futures_util::future::join_all;

declare! {
    pressure:
    many_tasks_get_free_permits_and_release_them Slow [Permits];
    impatient_calls_succeed_again_after_an_outage Slow [Can(Proxy)];
}

/// More than the requests that a new client keeps in flight (rule K5).
const TASKS: u32 = 24;

async fn many_tasks_get_free_permits_and_release_them(context: CaseContext) {
    let locks = context.locks().await;
    let lock = locks.lock(context.name("a")).permits(TASKS);
    let waits: Vec<_> = (0..TASKS / 2).map(|_| lock.acquire().or_fail("acquire")).collect();
    let tries: Vec<_> = (0..TASKS / 2).map(|_| lock.try_acquire().or_fail("try_acquire")).collect();
    let mut guards = join_all(waits).await;
    for tried in join_all(tries).await {
        guards.push(tried.expect("try_acquire reported a held lock, although a permit was free"));
    }
    let releases: Vec<_> = guards.into_iter().map(|guard| guard.release().or_fail("release")).collect();
    join_all(releases).await;
    let info = locks.inspect(&context.name("a")).or_fail("inspect").await;
    assert!(!info.is_held(), "{} permits are still held after their releases", info.holders.len());
}

async fn impatient_calls_succeed_again_after_an_outage(context: CaseContext) {
    let proxy = context.proxy().await;
    // Without a turn, a request goes ahead after a fifth of `op_timeout`. The calls must be too impatient for that.
    let locks =
        context.builder(context.impatient_client(&proxy).await).op_timeout(6 * OP_TIMEOUT).build().expect("a client");
    let call = |key: String| locks.lock(context.name(&key)).wait_at_most(OP_TIMEOUT).acquire();
    proxy.cut().await;
    let calls: Vec<_> = (0..TASKS).map(|task| call(format!("during/{task}"))).collect();
    assert!(join_all(calls).await.iter().all(Result::is_err), "acquire succeeded without the store");
    proxy.heal().await;
    let end = now() + PATIENCE;
    let mut tries = 0;
    while let Err(error) = call(format!("after/{tries}")).await {
        if now() >= end {
            late(format!("acquire still fails after the outage: {}", error.chain()));
        }
        tries += 1;
        sleep(OP_TIMEOUT / 10).await;
    }
}
