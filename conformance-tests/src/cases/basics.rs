//! Checks what most other cases rely on. If one of these cases fails, fix it first.

use super::variants::{key_of, modes, rival};
use crate::case::declare;
use crate::context::{CaseContext, NOTICED, PATIENCE, acquire_now, eventually, expect_held, inspect, now, release};
use dlock_core::Mode;
use std::time::Duration;

declare! {
    basics:
    read_sees_the_change_before_it [];
    try_does_not_wait [];
    other_tasks_run_during_a_call Alone [];
}

async fn read_sees_the_change_before_it(context: CaseContext) {
    let [one, two] = context.clients().await;
    for round in 0..10 {
        let part = format!("a{}", round / 2);
        let expect = async |is_held: bool, change: &str| {
            for client in [&two, &one] {
                let shown = inspect(client, &context.key(&part)).await;
                assert!(
                    shown.is_held() == is_held,
                    "a read is stale, or a write is lost: after {change}, inspect shows {shown:?}"
                );
            }
        };
        expect(false, "a release").await;
        let lease = acquire_now(&one, &context.request(&part)).await;
        expect(true, "a successful try_acquire").await;
        release(&lease).await;
        expect(false, "a release").await;
    }
}

async fn try_does_not_wait(context: CaseContext) {
    let [one, two] = context.clients().await;
    let mut pairs: Vec<_> = modes(&context, 1).into_iter().map(|mode| (rival(mode), mode)).collect();
    pairs.extend(context.capabilities.shared.then_some((Mode::Shared, Mode::Exclusive)));
    context.warm_up(&one).await;
    for (held, mode) in pairs {
        let request = |mode| context.request(&key_of(held)).with_mode(mode);
        let start = now();
        let lease = acquire_now(&one, &request(held)).await;
        // A refusal may need more requests than a grant.
        let limit = 5 * now().since(start) + NOTICED / 2;
        let what =
            format!("try_acquire ({mode}) of a held lock does not wait for it, and so answers within {limit:.0?}");
        // Load delays some tries, but a backend that waits delays all of them.
        eventually(PATIENCE, &what, async || {
            let start = now();
            expect_held(&two, &request(mode)).await;
            now().since(start) <= limit
        })
        .await;
        release(&lease).await;
    }
}

/// The share of its time for which a client may block its thread.
const MOST_BLOCKED: f64 = 0.05;
/// How long each measurement takes.
const MEASURED: Duration = Duration::from_millis(700);

#[cfg(not(target_os = "linux"))]
#[allow(clippy::unused_async, reason = "every case is async")]
async fn other_tasks_run_during_a_call(_context: CaseContext) {
    let _ = (MOST_BLOCKED, MEASURED);
    crate::unchecked::stop("only Linux shows why a thread does not run");
}

#[cfg(target_os = "linux")]
async fn other_tasks_run_during_a_call(context: CaseContext) {
    use crate::blocked::blocked_share;
    use crate::context::{OrFail, joined, list, renew, sleep, wait_for};

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Work {
        Waiting,
        Holding,
        Other,
    }

    for (work, what) in [
        (Work::Waiting, "waits for a lock"),
        (Work::Holding, "acquires, renews, inspects and releases a lock"),
        (Work::Other, "tries a held lock, withdraws, lists and breaks"),
    ] {
        let end = now() + PATIENCE / 2;
        let mut least = 1.0_f64;
        // A thread sometimes waits for a mutex whose owner has no CPU, but a backend that blocks does so in every
        // measurement.
        while least > MOST_BLOCKED && now() < end {
            let holder = context.client().await;
            let context = context.clone();
            let measured = tokio::task::spawn_blocking(move || {
                blocked_share(async |begin| {
                    let client = context.client().await;
                    context.warm_up(&client).await;
                    let held = acquire_now(&holder, &context.request("waits")).await;
                    begin();
                    let end = now() + MEASURED;
                    let waiting = (work == Work::Waiting).then(|| wait_for(&client, &context.request("waits")));
                    while work == Work::Other && now() < end {
                        let refused = context.request("waits");
                        expect_held(&client, &refused).await;
                        client.withdraw(&refused).or_fail("withdraw").await;
                        list(&client, context.prefix()).await;
                        let id = refused.holder();
                        client.break_lock(refused.key(), &id).or_fail("break_lock").await;
                        sleep(Duration::from_millis(5)).await;
                    }
                    while work == Work::Holding && now() < end {
                        let lease = acquire_now(&client, &context.request("calls")).await;
                        renew(&lease).or_fail("a renewal").await;
                        inspect(&client, &context.key("calls")).await;
                        release(&lease).await;
                        sleep(Duration::from_millis(5)).await;
                    }
                    sleep(end.since(now())).await;
                    release(&held).await;
                    if let Some(waiting) = waiting {
                        release(&waiting.granted("the waiter gets the lock").await.lease).await;
                    }
                })
            });
            let Some(share) = joined(measured.await) else {
                crate::unchecked::stop("this kernel does not show why a thread does not run");
            };
            least = least.min(share);
        }
        assert!(least <= MOST_BLOCKED, "a client that {what} blocks its thread for {:.0}% of the time", least * 100.0);
    }
}
