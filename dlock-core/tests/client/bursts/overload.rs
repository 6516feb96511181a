//! Calls with a time limit arrive faster than the server can serve them.

use super::{EACH, OP_TIMEOUT, TTL, acquire_many, burst, run};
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

#[derive(Clone, Copy, Debug)]
enum Caller {
    DropsItsTry,
    WaitsASecond,
    WaitsForNothing,
}

/// Spreads calls for new keys over the clients. Returns for each call whether it got its lock, and its time.
async fn send_to(clients: &[Locks], caller: Caller, rate: u32, seconds: u32) -> Vec<(bool, Duration)> {
    let clock = clients[0].clock();
    let began = clock.now();
    let mut calls = JoinSet::new();
    for (number, locks) in (0..rate * seconds).zip(clients.iter().cycle()) {
        clock.sleep_until(began + SECOND * number / rate).await;
        let lock = locks.lock(format!("{began:?}/{number}"));
        let clock = clock.clone();
        calls.spawn(async move {
            let asked = clock.now();
            let guard = match caller {
                Caller::DropsItsTry => {
                    clock.timeout_at(asked + SECOND, lock.try_acquire()).await.and_then(|tried| tried.ok()?)
                }
                Caller::WaitsASecond => lock.wait_at_most(SECOND).acquire().await.ok(),
                Caller::WaitsForNothing => lock.wait_at_most(Duration::ZERO).acquire().await.ok(),
            };
            (guard.is_some(), clock.now().since(asked))
        });
    }
    calls.join_all().await
}

/// The clients have the default settings.
fn fleet(locks: &Locks, count: usize) -> Vec<Locks> {
    (0..count).map(|_| Locks::builder(locks.backend().clone()).build().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn fleet_keeps_its_rate_and_its_locks_in_an_overload_and_then_recovers() {
    for caller in [Caller::DropsItsTry, Caller::WaitsASecond, Caller::WaitsForNothing] {
        for count in [1, 10, 20] {
            run(|locks, _| async move {
                let clients = fleet(&locks, count);
                let mut held = Vec::new();
                for (index, client) in clients.iter().enumerate() {
                    held.push(client.lock(format!("held/{index}")).acquire().await.unwrap());
                }
                let results = send_to(&clients, caller, 5 * CAPACITY, 20).await;
                let served: u32 = results.iter().map(|(is_served, _)| u32::from(*is_served)).sum();
                println!("{caller:?}, {count} clients: served {served} of {}", 20 * CAPACITY);
                // With twenty clients, one request of each already takes most of a caller's second.
                assert!(served >= 20 * CAPACITY * 6 / 10 || count == 20);
                let longest = results.iter().map(|(_, time)| *time).max().unwrap();
                assert!(longest <= OP_TIMEOUT || count > 1, "{longest:?}");
                locks.clock().sleep(5 * SECOND).await;
                assert!(send_to(&clients, caller, CAPACITY / 2, 4).await.iter().all(|(is_served, _)| *is_served));
                held.iter().for_each(|guard| guard.check().unwrap());
            })
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn bursts_of_ten_patient_clients_cost_no_lock() {
    run(|locks, _| async move {
        let work = async |(index, client): (usize, Locks)| {
            let held = client.lock(format!("held/{index}")).acquire().await.unwrap();
            let call = |key| client.lock(format!("{index}/{key}")).run(async |_| {});
            burst((0..150).map(call)).await;
            held.check().unwrap();
        };
        futures_util::future::join_all(fleet(&locks, 10).into_iter().enumerate().map(work)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn try_that_is_dropped_while_it_waits_for_a_slot_is_never_sent() {
    run(|locks, _| async move {
        let tries: JoinSet<_> = (0..200).map(|key| locks.lock(format!("k{key}")).try_acquire()).collect();
        locks.clock().sleep(EACH).await;
        drop(tries);
        let began = locks.clock().now();
        locks.close().await.unwrap();
        // The first window of requests is finished and released.
        assert!(locks.clock().now().since(began) < 50 * EACH);
        assert!(locks.backend().list("").try_collect::<Vec<_>>().await.unwrap().is_empty());
    })
    .await;
}
