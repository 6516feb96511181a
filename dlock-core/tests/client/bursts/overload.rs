//! Calls with a time limit arrive faster than the server can serve them.

use super::{EACH, TTL, acquire_many, run};
use crate::support::SECOND;
use dlock_core::{Error, ErrorKind, JobOutcome, Locks, Result};
use futures_util::TryStreamExt;
use std::time::Duration;
use tokio::task::JoinSet;

/// Calls per second. Each needs two requests.
const CAPACITY: u32 = 25;

#[derive(Clone, Copy, Debug)]
struct Calls {
    /// Without permits, each call has a key of its own.
    permits: Option<u32>,
    limit: Duration,
}

impl Calls {
    async fn send(self, locks: &Locks, rate: u32, seconds: u32) -> Vec<Result<()>> {
        let began = locks.clock().now();
        let mut calls = JoinSet::new();
        for number in 0..rate * seconds {
            let clock = locks.clock().clone();
            clock.sleep_until(began + SECOND * number / rate).await;
            let lock = match self.permits {
                Some(permits) => locks.lock("k").permits(permits),
                None => locks.lock(format!("own/{number}")),
            };
            calls.spawn(lock.wait_at_most(self.limit).run(async move |_| clock.sleep(2 * EACH).await));
        }
        calls.join_all().await
    }
}

#[tokio::test(start_paused = true)]
async fn overload_leaves_most_of_the_capacity_to_calls_that_succeed() {
    let inputs =
        [(None, SECOND / 2), (None, SECOND), (Some(30), SECOND * 7 / 10), (Some(70), SECOND), (Some(200), SECOND)];
    for calls in inputs.map(|(permits, limit)| Calls { permits, limit }) {
        for factor in [2, 5] {
            run(|locks, _| async move {
                let held = locks.lock("held").ttl(10 * TTL).acquire().await.unwrap();
                let results = calls.send(&locks, factor * CAPACITY, 20).await;
                let served: u32 = results.iter().map(|result| u32::from(result.is_ok())).sum();
                println!("{calls:?}, load {factor}: served {served} of {}", 20 * CAPACITY);
                assert!(served >= 20 * CAPACITY * 8 / 10);
                for error in results.into_iter().filter_map(Result::err) {
                    assert_eq!(error.kind(), ErrorKind::Unavailable, "nobody was in the way: {error}");
                }
                locks.clock().sleep(5 * SECOND).await;
                calls.send(&locks, 20, 2).await.into_iter().for_each(Result::unwrap);
                held.check().unwrap();
            })
            .await;
        }
    }
}

/// Runs `work` in the middle of an overload that lasts for `seconds`, and returns the results of the overload's calls.
async fn during_overload(locks: &Locks, seconds: u32, work: impl Future<Output = ()>) -> Vec<Result<()>> {
    let end = locks.clock().now() + seconds * SECOND;
    let calls = Calls { permits: None, limit: SECOND };
    let (results, ()) = tokio::join!(calls.send(locks, 5 * CAPACITY, seconds), async {
        locks.clock().sleep(3 * SECOND).await;
        work.await;
        assert!(locks.clock().now() < end, "the work had to wait for the end of the overload");
    });
    results
}

#[tokio::test(start_paused = true)]
async fn ticket_and_its_step_outlast_an_overload() {
    run(|locks, _| async move {
        during_overload(&locks, 60, async {
            let guard = locks.lock("ticket").acquire().await.unwrap();
            let ticket = guard.into_ticket(10 * SECOND).await.unwrap();
            let guards = locks.borrow_ticket(&ticket, None).await.unwrap();
            // The step must renew its ticket within 30 s (rule P6).
            locks.clock().sleep(35 * SECOND).await;
            for guard in guards {
                guard.release().await.unwrap();
            }
            locks.adopt(&ticket).await.unwrap().release().await.unwrap();
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_during_an_overload() {
    run(|locks, _| async move {
        during_overload(&locks, 25, async {
            let job = locks.job("nightly").once_for("1");
            let work = async |_| Ok::<_, Error>(());
            assert!(matches!(job.run(work).await.unwrap(), JobOutcome::Ran(())));
            assert!(!matches!(job.run(work).await.unwrap(), JobOutcome::Ran(())));
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn close_during_an_overload_leaves_nothing_behind() {
    run(|locks, _| async move {
        let _guards = acquire_many(&locks, 50).await;
        let results = during_overload(&locks, 7, async {
            locks.close().await.unwrap();
            let left: Vec<_> = locks.backend().list("").try_collect().await.unwrap();
            assert!(left.is_empty(), "{left:?}");
        })
        .await;
        let closed = results.into_iter().filter_map(Result::err).filter(|error| error.kind() == ErrorKind::Closed);
        assert!(closed.count() >= 4 * 5 * CAPACITY as usize, "the calls of the last four seconds came after `close`");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn callers_that_give_up_on_a_distant_store_do_not_slow_the_others() {
    run(|locks, server| async move {
        server.distance.set(20 * EACH).unwrap();
        locks.inspect("first").await.unwrap();
        let hopeless = Calls { permits: None, limit: 15 * EACH };
        tokio::join!(hopeless.send(&locks, 20, 10), async {
            locks.clock().sleep(SECOND).await;
            let began = locks.clock().now();
            let _guards = acquire_many(&locks, 600).await;
            // With the narrowest window, they would take 15 s.
            assert!(locks.clock().now().since(began) < 5 * SECOND);
        });
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn release_does_not_wait_behind_a_burst() {
    run(|locks, _| async move {
        let guard = locks.lock("held").ttl(TTL).acquire().await.unwrap();
        tokio::join!(acquire_many(&locks, 600), async {
            locks.clock().sleep(EACH).await;
            let began = locks.clock().now();
            guard.release().await.unwrap();
            assert!(locks.clock().now().since(began) < SECOND);
        });
    })
    .await;
}
