//! The cost of calls for many locks or jobs. The client's clock is manual, so no time limit depends on the machine.

use crate::distant::{Distant, ROUND_TRIP};
use crate::events;
use crate::support::{SECOND, client};
use dlock_core::backend::{Driver, LockBackend};
use dlock_core::memory::Memory;
use dlock_core::{
    Clock, ErrorKind, JobOutcome, LockGuard, Locks, Registry, Result, RunState, SpawnedJob, StoreMove, StoreUrl,
};
use futures_util::future::try_join_all;
use futures_util::{FutureExt, TryStreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::sleep;

/// The largest window of a client's limiter.
const WINDOW: usize = 192;

fn store() -> (Memory, Distant) {
    let memory = Memory::with_clock(Clock::manual());
    let distant = Distant::new(&memory);
    (memory, distant)
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k/{number}"))
}

async fn hold(locks: &Locks, keys: impl Iterator<Item = String>) -> Vec<LockGuard> {
    try_join_all(keys.map(|key| locks.lock(key).acquire())).await.unwrap()
}

async fn runs(locks: &Locks, key: &str, id: &str) -> bool {
    let outcome = locks.job(key).once_for(id).run(async |_| Result::<()>::Ok(())).await;
    matches!(outcome.unwrap(), JobOutcome::Ran(()))
}

#[tokio::test(start_paused = true)]
async fn any_takes_the_first_free_lock_in_a_few_round_trips() {
    for (held, count) in [0, 2, 3, 6, 7, 18, 19, 63].map(|held| (held, 64)).into_iter().chain([(3, 4), (255, 256)]) {
        let (memory, distant) = store();
        let _guards = hold(&client(&memory), keys(held)).await;
        let (guard, traffic) = distant.measure(distant.served_client().await.any(keys(count)).acquire()).await;
        assert_eq!(guard.unwrap().name(), format!("k/{held}"));
        assert!(traffic.round_trips <= 10 && traffic.most_in_flight <= WINDOW, "{held} of {count}: {traffic:?}");
    }
}

/// Each lock is held with a chance of one half. Tries one by one would then send two requests on average.
#[tokio::test(start_paused = true)]
async fn any_sends_few_extra_requests_to_a_pool_with_room() {
    let mut mean = 0.0;
    let mut chance = 1.0;
    for held in 0..64 {
        let (memory, distant) = store();
        let _guards = hold(&client(&memory), keys(held)).await;
        let (_guard, traffic) = distant.measure(distant.served_client().await.any(keys(64)).acquire()).await;
        chance /= 2.0;
        mean += chance * traffic.requests as f64;
    }
    assert!(mean <= 2.0 * 1.3, "{mean}");
}

#[tokio::test(start_paused = true)]
async fn any_skips_only_the_locks_that_are_busy_for_its_mode() {
    let (memory, distant) = store();
    let other = client(&memory);
    let locks = distant.client();
    let mut guards = hold(&other, keys(5)).await;
    guards.push(other.lock("k/5").shared().acquire().await.unwrap());
    let readers = locks.any(keys(9).map(|key| locks.lock(key).shared()));
    assert_eq!(readers.try_acquire().await.unwrap().unwrap().name(), "k/5");
    assert_eq!(locks.any(keys(9)).try_acquire().await.unwrap().unwrap().name(), "k/6");

    let permit = |locks: &Locks, number: usize| locks.lock(format!("pool/{number}")).permits(2);
    for number in (0..40).chain(0..39) {
        guards.push(permit(&other, number).acquire().await.unwrap());
    }
    let pools = locks.any((0..64).map(|number| permit(&locks, number)));
    let (guard, traffic) = distant.measure(pools.try_acquire()).await;
    assert_eq!(guard.unwrap().unwrap().name(), "pool/39");
    assert!(traffic.round_trips <= 10, "{traffic:?}");

    let in_wrong_mode = locks.any(keys(4).chain(["pool/0".to_owned(), "free".to_owned()]));
    let expected = locks.lock("pool/0").try_acquire().await.unwrap_err().kind();
    assert_eq!(in_wrong_mode.try_acquire().await.unwrap_err().kind(), expected);
}

#[tokio::test(start_paused = true)]
async fn any_gets_a_late_lock_that_its_client_is_releasing() {
    let (memory, distant) = store();
    let locks = distant.client();
    let _guards = hold(&client(&memory), keys(9)).await;
    let own = locks.lock("k/9").acquire().await.unwrap();
    let call = tokio::spawn(locks.any(keys(10)).try_acquire());
    // The release is in flight when the store answers the read of this lock.
    sleep(ROUND_TRIP * 9 / 2).await;
    drop(own);
    assert_eq!(call.await.unwrap().unwrap().unwrap().name(), "k/9");
}

#[tokio::test(start_paused = true)]
async fn listing_checks_the_running_jobs_together() {
    let (memory, distant) = store();
    let other = client(&memory);
    let _runs = try_join_all(keys(200).map(|key| other.job(key).begin())).await.unwrap();
    for (in_flight, most_round_trips) in [(None, 4), (Some(20), 10)] {
        let builder = Locks::builder(Arc::new(distant.connect()));
        let locks = if let Some(limit) = in_flight { builder.in_flight(limit) } else { builder }.build().unwrap();
        let (jobs, traffic) = distant.measure(locks.jobs("").try_collect::<Vec<_>>()).await;
        assert_eq!(jobs.unwrap().iter().filter(|job| job.runs[0].state == RunState::Running).count(), 200);
        assert!(traffic.round_trips <= most_round_trips, "{traffic:?}");
        assert!(traffic.most_in_flight <= in_flight.unwrap_or(WINDOW), "{traffic:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn forget_clears_the_pages_of_old_ids_together() {
    let (memory, distant) = store();
    let other = client(&memory);
    for id in keys(300) {
        assert!(runs(&other, "a", &id).await);
    }
    let (had_runs, traffic) = distant.measure(distant.client().job("a").forget()).await;
    assert!(had_runs.unwrap() && runs(&other, "a", "k/0").await);
    assert!(traffic.round_trips <= 12 && traffic.most_in_flight <= WINDOW, "{traffic:?}");
}

fn registry(stores: [&Distant; 2]) -> (Registry, [StoreUrl; 2]) {
    let driver = |schemes, store: &Distant| {
        let store = store.clone();
        let connect = move |_| std::future::ready(Ok(Arc::new(store.connect()) as Arc<dyn LockBackend>)).boxed();
        Driver::new("distant", schemes, &[], connect)
    };
    let registry = Registry::new().with(driver(&["old"], stores[0])).with(driver(&["new"], stores[1]));
    (registry, ["old:", "new:"].map(|url| url.parse().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn switch_copies_the_jobs_together() {
    let (old, far_old) = store();
    let new = Memory::with_clock(old.clock());
    let (registry, [old_url, new_url]) = registry([&far_old, &Distant::new(&new)]);
    let [at_old, at_new] = [client(&old), client(&new)];
    for key in keys(300) {
        assert!(runs(&at_old, &key, "id").await);
    }
    // Merging this job writes to the pages of its archive, which are copied at the same time.
    for id in keys(300) {
        assert!(runs(&at_old, "both", &format!("old {id}")).await && runs(&at_new, "both", &format!("new {id}")).await);
    }
    let plan = StoreMove::prepare(&registry, &old_url, &new_url).await.unwrap();
    let (switch, traffic) = far_old.measure(plan.switch()).await;
    drop(switch.unwrap());
    assert!(traffic.round_trips <= 150 && traffic.most_in_flight <= WINDOW, "{traffic:?}");
    for key in keys(300) {
        assert!(!runs(&at_new, &key, "id").await, "{key}");
        assert!(!runs(&at_new, "both", &format!("old {key}")).await, "{key}");
        assert!(!runs(&at_new, "both", &format!("new {key}")).await, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn due_run_takes_six_round_trips_and_a_repeated_skip_one_request() {
    let (_memory, distant) = store();
    let locks = distant.client();
    assert!(runs(&locks, "k", "first").await);
    let (has_run, traffic) = distant.measure(runs(&locks, "k", "second")).await;
    assert_eq!((has_run, traffic.round_trips, traffic.requests), (true, 6, 8));
    for requests in [2, 1, 1] {
        let (has_run, traffic) = distant.measure(runs(&locks, "k", "second")).await;
        assert_eq!((has_run, traffic.round_trips, traffic.requests), (false, 1, requests));
    }
    // What the client has seen done decides nothing.
    locks.job("k").forget().await.unwrap();
    assert!(runs(&locks, "k", "third").await);
    locks.job("k").pause(None, None).await.unwrap();
    let paused = locks.job("k").once_for("second").begin().await;
    assert_eq!(paused.unwrap_err().kind(), ErrorKind::Paused);
    locks.job("k").resume().await.unwrap();
    assert!(runs(&locks, "k", "second").await);
}

#[tokio::test(start_paused = true)]
async fn end_of_a_run_does_not_overwrite_a_newer_run() {
    let (memory, distant) = store();
    let [locks, other] = [distant.client(), client(&memory)];
    assert!(runs(&locks, "k", "first").await);
    let JobOutcome::Ran(stale) = locks.job("k").once_for("stale").begin().await.unwrap() else { panic!("it is due") };
    // The holder has not noticed the loss when it records its end.
    let end = stale.succeed();
    let holder = other.inspect("k").await.unwrap().holders.remove(0).id;
    assert!(other.break_lock("k", &holder).await.unwrap());
    assert!(runs(&other, "k", "newer").await);
    assert_eq!(end.await.unwrap_err().kind(), ErrorKind::LeaseLost);
    assert!(!runs(&other, "k", "newer").await);
}

fn spawn(locks: &Locks, keys: impl Iterator<Item = String>) -> (Vec<SpawnedJob>, Arc<AtomicUsize>) {
    let started = Arc::new(AtomicUsize::new(0));
    let spawn = |key| {
        let started = started.clone();
        let work = move |_| {
            started.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Result::<()>::Ok(()))
        };
        locks.job(key).once_for("id").spawn(work).unwrap()
    };
    (keys.map(spawn).collect(), started.clone())
}

#[tokio::test(start_paused = true)]
async fn first_jobs_of_a_crowd_start_before_the_last_have_asked() {
    let (_memory, distant) = store();
    let (_jobs, started) = spawn(&distant.client(), keys(3_000));
    sleep(ROUND_TRIP * 12).await;
    assert!(started.load(Ordering::Relaxed) >= 256, "{started:?}");
    sleep(ROUND_TRIP * 100).await;
    assert_eq!(started.load(Ordering::Relaxed), 3_000);
}

#[tokio::test(start_paused = true)]
async fn standbys_do_not_keep_other_jobs_from_starting() {
    let (memory, distant) = store();
    let guards = hold(&client(&memory), keys(600)).await;
    let (_jobs, started) = spawn(&distant.client(), keys(601));
    for _ in 0..5 {
        sleep(ROUND_TRIP * 20).await;
        memory.clock().advance(SECOND / 10);
    }
    assert_eq!(started.load(Ordering::Relaxed), 1);
    drop(guards);
    sleep(ROUND_TRIP * 100).await;
    assert_eq!(started.load(Ordering::Relaxed), 601);
}

/// The job's task is on a runtime of its own, which stands still while the client gets the lock.
#[test]
fn spawned_job_has_a_ttl_to_receive_a_free_lock() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let [of_client, of_job] = [runtime(), runtime()];
    let pass = |runtime: &tokio::runtime::Runtime, time| runtime.block_on(async { sleep(time).await });
    for (seconds, stays_held) in [(2, true), (40, false)] {
        let (memory, distant) = store();
        let other = of_client.block_on(async { client(&memory) });
        let locks = of_client.block_on(distant.served_client());
        events::take();
        let (_jobs, started) = of_job.block_on(async { spawn(&locks, keys(1)) });
        let is_held = || of_client.block_on(other.inspect("k/0")).unwrap().is_held();
        while !is_held() {
            pass(&of_job, ROUND_TRIP);
            pass(&of_client, ROUND_TRIP * 2);
        }
        for _ in 0..seconds {
            memory.clock().advance(SECOND);
            pass(&of_client, ROUND_TRIP * 2);
        }
        assert_eq!((is_held(), started.load(Ordering::Relaxed)), (stays_held, 0));
        for _ in 0..20 {
            pass(&of_job, ROUND_TRIP);
            pass(&of_client, ROUND_TRIP);
        }
        assert_eq!(started.load(Ordering::Relaxed), 1);
        let warnings = events::warnings();
        assert_eq!(warnings.is_empty(), stays_held, "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains("busy or blocked")), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_job_keeps_its_attempt_on_a_busy_runtime() {
    let (memory, distant) = store();
    let locks = distant.client();
    events::take();
    let (_jobs, started) = spawn(&locks, keys(1));
    // The job has its lock, and reads its notes.
    sleep(ROUND_TRIP * 5 / 2).await;
    (0..8).for_each(|_| memory.clock().advance(SECOND / 4));
    sleep(ROUND_TRIP * 20).await;
    assert_eq!(started.load(Ordering::Relaxed), 1);
    assert_eq!(locks.job("k/0").history().await.unwrap().runs.len(), 1);
    assert_eq!(events::warnings(), [""; 0]);
}
