//! Ordinary programs, each of which a rule of the limiter or of the record's writer could harm.

use super::callers::{Callers, Keys, Pace, Patience, harmed};
use super::remote::{Paused, Route, Site};
use super::{SECOND, millis, simulate};
use crate::{ErrorKind, LockBackend, Locks, locked};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tokio::task::JoinSet;

fn handlers(rate: u32, limit: Duration) -> Callers {
    Callers::new("handler", Pace::PerSecond(rate), Patience::Waits(limit))
}

async fn assert_no_lock_is_left(site: &Site, locks: &Locks) {
    locks.close().await.unwrap();
    let left: Vec<_> = site.memory.list("").try_collect().await.unwrap();
    let left = left.iter().flat_map(|lock| &lock.holders).filter(|holder| !holder.is_finished_job());
    assert_eq!(left.count(), 0);
}

/// Runs one client for twenty seconds. No call of the `healthy` groups may fail.
fn assert_unharmed(route: &Route, healthy: &[Callers], neighbours: &[Callers]) {
    let route = route.clone();
    let groups = [healthy, neighbours].concat();
    let count = healthy.len();
    simulate(0, |site| async move {
        let locks = site.client(&route);
        let calls = join_all(groups.iter().map(|callers| callers.clone().run(&site, &locks, 20 * SECOND))).await;
        for (callers, calls) in groups.iter().zip(&calls).take(count) {
            assert_eq!(harmed(calls), 0, "of {} calls: {callers:?} among {groups:?}", calls.len());
        }
        assert_no_lock_is_left(&site, &locks).await;
    });
}

#[test]
fn one_pause_fails_no_later_call_that_takes_three_requests() {
    for paused in [Paused::Store, Paused::Clients] {
        simulate(0, |site| async move {
            let locks = site.client(&Route::of(millis(90)));
            // A new key shows the client how quick a single request is.
            locks.lock("new").run(async |_| ()).await.unwrap();
            let pause = 2 * SECOND..millis(3_500);
            site.pause(paused, pause.clone());
            let mut calls = Callers { keys: Keys::Used, ..handlers(30, SECOND) }.run(&site, &locks, 20 * SECOND).await;
            calls.retain(|call| call.wait.start >= pause.end + millis(500));
            assert!(calls.len() >= 480 && calls.iter().all(|call| call.wait.end - call.wait.start >= millis(270)));
            assert_eq!(harmed(&calls), 0, "{paused:?}");
            assert_no_lock_is_left(&site, &locks).await;
        });
    }
}

#[test]
fn large_batch_fails_no_call_of_another_client() {
    simulate(0, |site| async move {
        let route = Route { service_time: SECOND / 330, ..Route::of(millis(10)) };
        let [worker, service] = [(); 2].map(|()| site.client(&route));
        let batch = Callers::new("batch", Pace::Loop { tasks: 600 }, Patience::Waits(60 * SECOND));
        let (batch, calls) = tokio::join!(
            batch.run(&site, &worker, 20 * SECOND),
            handlers(10, millis(900)).run(&site, &service, 20 * SECOND)
        );
        assert_eq!([harmed(&batch), harmed(&calls)], [0, 0]);
    });
}

#[test]
fn tries_in_a_slowly_polled_stream_do_not_time_out() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(1)));
        let limit = site.clock.now() + 2 * SECOND;
        let tries = (0..8).map(|key| site.clock.timeout_at(limit, locks.lock(format!("k{key}")).try_acquire()));
        let mut results = stream::iter(tries.collect::<Vec<_>>()).buffer_unordered(8);
        while let Some(result) = results.next().await {
            let guard = result.expect("the store is idle").unwrap().expect("nobody else holds the lock");
            site.clock.sleep(SECOND).await;
            guard.release().await.unwrap();
        }
        assert_eq!(locked(&site.traffic).sent.len(), 16, "each lock needs one request and one release");
    });
}

#[test]
fn buffered_stream_of_tries_delays_no_other_call() {
    for (round_trip, hold) in [(1, 150), (1, 2_000), (100, 150)] {
        let sweeper =
            Callers { hold: millis(hold), ..Callers::new("sweep", Pace::Sweep { buffer: 64 }, Patience::Tries) };
        assert_unharmed(&Route::of(millis(round_trip)), &[handlers(10, SECOND), sweeper], &[]);
    }
}

#[test]
fn locks_that_a_stream_has_not_received_do_not_hide_the_distance() {
    // With this TTL, only the store's distance keeps the window open.
    let short = Callers { ttl: 2 * SECOND, ..handlers(10, 2 * SECOND) };
    let sweeper = Callers::new("sweep", Pace::Sweep { buffer: 64 }, Patience::Tries);
    assert_unharmed(&Route::of(millis(210)), &[short, sweeper], &[]);
}

#[test]
fn bucket_that_throttles_the_end_of_each_hold_grants_its_free_locks() {
    let bucket = Route { is_bucket: true, ..Route::of(millis(100)) };
    let burst = Callers::new("burst", Pace::Burst { at: 5 * SECOND, calls: 300 }, Patience::Waits(3 * SECOND));
    assert_unharmed(&bucket, &[handlers(20, 3 * SECOND)], &[]);
    assert_unharmed(&bucket, &[handlers(100, SECOND)], &[]);
    assert_unharmed(&bucket, &[handlers(20, SECOND), burst], &[]);
    assert_unharmed(&bucket, &[Callers { at_least: Some(3 * SECOND), ttl: 10 * SECOND, ..handlers(30, SECOND) }], &[]);
}

#[test]
fn throttled_partition_fails_no_call_for_other_keys() {
    for keys in [Keys::Few(1), Keys::New] {
        for patience in [Patience::Waits(SECOND), Patience::Tries] {
            let partition = Callers { keys, ..Callers::new("throttled/key", Pace::PerSecond(2), patience) };
            assert_unharmed(&Route::of(millis(10)), &[handlers(8, SECOND)], &[partition]);
        }
    }
}

#[test]
fn silent_key_fails_no_call_for_other_keys() {
    let silent = Callers { keys: Keys::Few(1), ..Callers::new("silent/key", Pace::PerSecond(20), Patience::Tries) };
    for (rate, patience) in [(1, Patience::Tries), (4, Patience::DropsItsTry(SECOND)), (50, Patience::Waits(SECOND))] {
        let others = Callers::new("other", Pace::PerSecond(rate), patience);
        assert_unharmed(&Route::of(millis(5)), &[others], std::slice::from_ref(&silent));
    }
}

#[test]
fn backlog_for_a_silent_or_throttled_key_does_not_hold_up_a_burst() {
    for name in ["silent/key", "throttled/key"] {
        let stuck = Callers { keys: Keys::Few(2), ..Callers::new(name, Pace::PerSecond(20), Patience::Tries) };
        let burst = Callers::new("burst", Pace::Burst { at: 4 * SECOND, calls: 100 }, Patience::Waits(2 * SECOND));
        assert_unharmed(&Route::of(millis(10)), &[burst], &[stuck]);
    }
}

#[test]
fn short_ttl_stops_counting_when_its_hold_ends() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(250)));
        let _kept_by_the_program = locks.lock("short").ttl(SECOND).run(async |held| held).await.unwrap();
        for pause in [Duration::ZERO, 12 * SECOND] {
            site.clock.sleep(pause).await;
            assert_eq!(harmed(&handlers(20, SECOND).run(&site, &locks, 20 * SECOND).await), 0);
        }
        assert_no_lock_is_left(&site, &locks).await;
    });
}

fn permits(pace: Pace, patience: Patience) -> Callers {
    Callers { keys: Keys::Permits(100), hold: millis(5), ..Callers::new("permits", pace, patience) }
}

/// The client can't see a distant newcomer, so its rare long pauses stay (rule E12).
#[test]
fn pauses_of_a_lone_client_fail_few_of_its_short_waits() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(10)));
        let calls = permits(Pace::PerSecond(50), Patience::Waits(millis(300))).run(&site, &locks, 200 * SECOND).await;
        assert!(harmed(&calls) <= calls.len() / 200, "{} of {}", harmed(&calls), calls.len());
        assert_no_lock_is_left(&site, &locks).await;
    });
}

#[test]
fn distant_newcomer_gets_a_permit_beside_a_near_loop() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(10)));
        let near = permits(Pace::Loop { tasks: 4 }, Patience::Waits(30 * SECOND));
        let newcomer = async {
            site.clock.sleep(SECOND).await;
            site.client(&Route::of(millis(250))).lock("permits").permits(100).acquire().await.unwrap()
        };
        tokio::select! {
            biased;
            _guard = newcomer => {}
            _ = near.run(&site, &locks, 900 * SECOND) => panic!("the newcomer still waits"),
        }
    });
}

#[test]
fn close_starts_and_repeats_no_try() {
    for name in ["free", "throttled"] {
        simulate(0, |site| async move {
            let locks = site.client(&Route::of(millis(150)));
            let tries: JoinSet<_> = (0..10_000).map(|key| locks.lock(format!("{name}/{key}")).try_acquire()).collect();
            site.clock.sleep(SECOND).await;
            let began = site.clock.now();
            let results = async { (tries.join_all().await, site.clock.now().since(began)) };
            let ((), (results, time)) = tokio::join!(assert_no_lock_is_left(&site, &locks), results);
            assert!(time <= millis(150), "{name}: only the requests in flight go on, but they took {time:?}");
            let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
            assert!(errors.len() > 8_000 && errors.iter().all(|error| error.kind() == ErrorKind::Closed));
            // Only a release or a withdrawal may follow.
            let sent = std::mem::take(&mut locked(&site.traffic).sent);
            let (before, after) = sent.split_at(sent.partition_point(|(at, _)| *at <= began));
            assert!(after.iter().all(|(_, key)| before.iter().any(|(_, earlier)| earlier == key)), "{name}");
        });
    }
}

#[test]
fn lock_of_a_try_that_nobody_polls_is_released_and_requested_again() {
    // With these delays, the next poll comes during the release, and after it.
    for delay in [millis(120), 4 * SECOND] {
        for ttl in [millis(500), 30 * SECOND] {
            simulate(0, |site| async move {
                let locks = site.client(&Route::of(millis(100)));
                let mut kept = locks.lock("k").ttl(ttl).try_acquire();
                assert!((&mut kept).now_or_never().is_none());
                site.clock.sleep(ttl.max(SECOND) + delay).await;
                assert!(site.memory.is_empty() || delay < SECOND);
                kept.await.unwrap().expect("nobody else holds the lock").check().unwrap();
            });
        }
    }
}

#[test]
fn try_whose_caller_is_always_slow_gets_its_lock() {
    for pause in [millis(1_300), 5 * SECOND] {
        simulate(0, |site| async move {
            let locks = site.client(&Route::of(millis(100)));
            let mut tried = locks.lock("k").try_acquire();
            for _ in 0..4 {
                if let Some(guard) = (&mut tried).now_or_never() {
                    return guard.unwrap().expect("nobody else holds the lock").check().unwrap();
                }
                site.clock.sleep(pause).await;
            }
            panic!("the try still asks");
        });
    }
}

#[test]
fn try_that_is_polled_rarely_keeps_its_lock_for_a_ttl_at_most() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(100)));
        let mut kept = locks.lock("k").ttl(3 * SECOND).try_acquire();
        for _ in 0..5 {
            assert!((&mut kept).now_or_never().is_none());
            site.clock.sleep(4 * SECOND).await;
            assert!(site.memory.is_empty());
        }
    });
}

#[test]
fn close_releases_the_lock_of_a_try_that_nobody_polls() {
    for pause in [millis(10), millis(500)] {
        simulate(0, |site| async move {
            let locks = site.client(&Route::of(millis(100)));
            let mut kept = locks.lock("k").try_acquire();
            assert!((&mut kept).now_or_never().is_none());
            site.clock.sleep(pause).await;
            assert_no_lock_is_left(&site, &locks).await;
            assert!(site.elapsed() < SECOND);
            assert_eq!(kept.await.unwrap_err().kind(), ErrorKind::Closed);
        });
    }
}

#[test]
fn reads_and_releases_that_nobody_polls_delay_no_other_call() {
    simulate(0, |site| async move {
        let locks = site.client(&Route::of(millis(10)));
        let guards = join_all((0..500).map(|key| locks.lock(format!("k{key}")).acquire())).await;
        let mut releases: Vec<_> = guards.into_iter().map(|guard| guard.unwrap().release()).collect();
        let mut reads: Vec<_> = (0..500).map(|_| locks.inspect("k").boxed()).collect();
        assert!(releases.iter_mut().all(|release| release.now_or_never().is_none()));
        assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
        assert_eq!(harmed(&handlers(50, millis(300)).run(&site, &locks, 5 * SECOND).await), 0);
        assert_no_lock_is_left(&site, &locks).await;
        assert!(join_all(releases).await.iter().all(Result::is_ok) && join_all(reads).await.iter().all(Result::is_ok));
    });
}

#[test]
fn call_with_a_limit_of_zero_waits_for_its_slot_for_most_of_op_timeout() {
    let burst = Callers::new("burst", Pace::Burst { at: SECOND, calls: 1_200 }, Patience::Waits(Duration::ZERO));
    assert_unharmed(&Route::of(millis(450)), &[Callers { hold: 5 * SECOND, ..burst }], &[]);
}

#[test]
fn table_that_throttles_as_a_whole_costs_no_held_lock() {
    let flood = handlers(125, SECOND);
    let burst = Callers::new("burst", Pace::Burst { at: SECOND, calls: 600 }, Patience::Tries);
    for callers in [flood, Callers { hold: 5 * SECOND, ttl: 300 * SECOND, ..burst }] {
        simulate(0, |site| async move {
            let locks = site.client(&Route { write_interval: millis(20), ..Route::of(millis(20)) });
            let held = locks.lock("held").ttl(10 * SECOND).acquire().await.unwrap();
            let calls = callers.run(&site, &locks, 30 * SECOND).await;
            assert!(calls.len() - harmed(&calls) >= 500);
            held.check().unwrap();
        });
    }
}

#[test]
fn twenty_clients_keep_their_rate_under_a_rising_load() {
    simulate(0, |site| async move {
        // The store serves 40 calls a second.
        let route = Route { service_time: SECOND / 80, ..Route::of(millis(2)) };
        let clients = [(); 20].map(|()| site.client(&route));
        let mut completed = 0;
        for rate in [1, 2, 3, 4, 6, 8, 10] {
            let run = async |(number, locks): (u64, &Locks)| {
                site.clock.sleep(millis(number * 50) / rate).await;
                let callers = Callers { name: format!("{rate}/{number}"), ..handlers(rate, SECOND) };
                let calls = callers.run(&site, locks, 8 * SECOND).await;
                calls.len() - harmed(&calls)
            };
            completed = join_all((0..).zip(&clients).map(run)).await.into_iter().sum();
        }
        assert!(completed >= 8 * 40 * 6 / 10, "{completed}");
    });
}
