//! All calls of a shutdown together wait about one `op_timeout` for a store that is down (rule T9).

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, builder, client};
use crate::{pass, settle, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Candidate, Clock, Effect, Error, ErrorKind, Locks, Result, SpawnedJob, blocking};
use futures_util::FutureExt;
use futures_util::future::{join_all, join3};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const OP_TIMEOUT: Duration = Duration::from_secs(5);
const KEYS: usize = 64;

struct World {
    clock: Clock,
    memory: Memory,
    /// Another process.
    other: Locks,
}

impl World {
    fn new() -> Self {
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        Self { other: client(&memory), clock, memory }
    }

    /// A client that needs `delay` to leave a queue, and never leaves those whose keys are `stuck`.
    fn distant_client(&self, stuck: impl Fn(&str) -> bool + Send + Sync + 'static, delay: Duration) -> Locks {
        let failure = || Err(Error::new(ErrorKind::Unavailable, "the connection was lost"));
        let backend = FakeBackend::over(&self.memory)
            .on(&[Step::Wait], move |call| async move { call.request().cancel().fired().map(|()| failure()).await })
            .check(&[Step::Withdraw], move |call| if stuck(&call.key) { failure() } else { Ok(()) })
            .delay(&[Step::Withdraw], delay);
        Locks::new(backend).unwrap()
    }

    async fn waiters(&self, key: &str) -> usize {
        self.other.inspect(key).await.unwrap().waiters.unwrap().len()
    }

    async fn time(&self, calls: impl Future<Output = ()>) -> Duration {
        let began = self.clock.now();
        with_time(&self.clock, calls).await;
        self.clock.now().since(began)
    }

    /// Switches the store off, and measures `calls` together with the `close` that follows them.
    async fn expect_one_op_timeout(&self, what: &str, locks: &Locks, calls: impl Future<Output = ()>) {
        settle().await;
        self.memory.set_available(false);
        let took = self.time(calls.then(|()| locks.close()).map(drop)).await;
        assert!(took > OP_TIMEOUT - SECOND && took < OP_TIMEOUT + SECOND, "{what}: {took:?}");
    }
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("k{number}")).collect()
}

fn candidates(locks: &Locks) -> Vec<Candidate> {
    keys().into_iter().map(|key| locks.election(key).spawn("here", |held| held.resigning())).collect()
}

/// Each run saves its progress when it is asked to stop.
fn jobs(locks: &Locks) -> Vec<SpawnedJob> {
    let work = async |held: dlock_core::Held| -> Result<(), &str> { held.stopping().map(|()| Err("stopped")).await };
    keys().into_iter().map(|key| locks.job(key).once_for("1").spawn(work).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn candidates_share_one_op_timeout_whatever_their_own_limits() {
    for is_leading in [false, true] {
        for limit in [None, Some(Duration::ZERO), Some(2 * SECOND), Some(20 * SECOND)] {
            let world = World::new();
            let _leaders = if is_leading { None } else { Some(world.other.all(keys()).acquire().await.unwrap()) };
            let locks = client(&world.memory);
            let _held = locks.lock("held").acquire().await.unwrap();
            let candidates = candidates(&locks);
            let resign = async {
                for candidate in &candidates {
                    let resigned = match limit {
                        Some(limit) => candidate.resign_within(limit).await,
                        None => candidate.resign().await,
                    };
                    assert_eq!(resigned.err().map(|error| error.kind()), is_leading.then_some(ErrorKind::Unavailable));
                }
            };
            world.expect_one_op_timeout(&format!("leading: {is_leading}, {limit:?}"), &locks, resign).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_share_one_op_timeout_whatever_the_timeouts_around_them() {
    for is_running in [false, true] {
        for limit in [Duration::MAX, 2 * SECOND] {
            let world = World::new();
            let _holders = if is_running { None } else { Some(world.other.all(keys()).acquire().await.unwrap()) };
            let locks = client(&world.memory);
            let jobs = jobs(&locks);
            let stop = async {
                for job in &jobs {
                    world.clock.timeout_at(world.clock.now() + limit, job.stop()).await.transpose().unwrap();
                }
            };
            world.expect_one_op_timeout(&format!("running: {is_running}, {limit:?}"), &locks, stop).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_without_a_task_share_one_op_timeout_and_still_release_later() {
    let world = World::new();
    let locks = client(&world.memory);
    let terms = join_all(keys().into_iter().map(|key| locks.election(key).campaign("here"))).await;
    world.memory.set_available(false);
    let resign = async {
        for term in terms {
            assert_eq!(term.unwrap().resign().await.unwrap_err().kind(), ErrorKind::Unavailable);
        }
    };
    let took = world.time(resign).await;
    assert!(took < OP_TIMEOUT + SECOND, "{took:?}");
    world.memory.set_available(true);
    pass(&world.clock, 5).await;
    assert!(world.memory.is_empty());
}

#[test]
fn blocking_leaders_and_jobs_share_one_op_timeout() {
    let memory = Memory::new();
    let op_timeout = SECOND / 2;
    let other = blocking::Locks::new(memory.another_client()).unwrap();
    let locks = builder(&memory).op_timeout(op_timeout).build_blocking().unwrap();
    let _holders = other.all(keys()).acquire().unwrap();
    let stand_by = |key| locks.job(key).once_for("1").spawn(|_| Ok::<_, Error>(())).unwrap();
    let jobs: Vec<_> = keys().into_iter().map(stand_by).collect();
    let lead = |key| locks.election(format!("own/{key}")).campaign("here").unwrap();
    let terms: Vec<_> = keys().into_iter().map(lead).collect();
    let end = std::time::Instant::now() + 30 * SECOND;
    while other.list("k").any(|info| info.unwrap().waiters.unwrap().is_empty()) {
        assert!(std::time::Instant::now() < end, "the jobs have not joined their queues");
        std::thread::sleep(SECOND / 100);
    }
    memory.set_available(false);
    // Returns how many of the calls take a whole `op_timeout`.
    let count_slow = |calls: &mut dyn Iterator<Item = ()>| {
        let mut last = std::time::Instant::now();
        calls.filter(|()| std::mem::replace(&mut last, std::time::Instant::now()).elapsed() >= op_timeout).count()
    };
    let slow_stops = count_slow(&mut jobs.iter().map(|job| job.stop().unwrap()));
    let slow_resignations = count_slow(&mut terms.into_iter().map(|term| drop(term.resign().unwrap_err())));
    let _ = locks.close();
    // If either kind of call waited for itself, each of them would be slow. A busy machine delays only some.
    assert!(slow_stops.max(slow_resignations) < KEYS / 4, "{slow_stops} and {slow_resignations}");
    memory.set_available(true);
}

#[tokio::test(start_paused = true)]
async fn close_alone_waits_one_op_timeout() {
    let world = World::new();
    let _leaders = world.other.all(keys()).acquire().await.unwrap();
    let locks = client(&world.memory);
    let _held = locks.lock("held").acquire().await.unwrap();
    let _standbys = candidates(&locks);
    world.expect_one_op_timeout("close", &locks, async {}).await;
}

/// The Python package closes a client in this way.
#[tokio::test(start_paused = true)]
async fn releases_beside_close_keeping_held_share_the_op_timeout() {
    for resigned_before in [0, KEYS / 2] {
        let world = World::new();
        let _leaders = world.other.all(keys().into_iter().step_by(2)).acquire().await.unwrap();
        let locks = client(&world.memory);
        let held = locks.lock("held").acquire().await.unwrap();
        let candidates = candidates(&locks);
        let shutdown = async {
            for candidate in &candidates[..resigned_before] {
                let _ = candidate.resign_within(20 * SECOND).await;
            }
            let resignations = join_all(candidates.iter().map(|candidate| candidate.resign_within(20 * SECOND)));
            let _ = join3(locks.close_keeping_held(), async { held.release().await }, resignations).await;
        };
        world.expect_one_op_timeout(&format!("{resigned_before}"), &locks, shutdown).await;
    }
}

/// The store was down from the start, so the standbys have no entries, but each has a request that hangs.
#[tokio::test(start_paused = true)]
async fn standbys_that_have_never_reached_the_store_share_one_op_timeout() {
    let world = World::new();
    let failure = |_| Err(Error::new(ErrorKind::Unavailable, "no connection").with_effect(Effect::NotApplied));
    let backend =
        FakeBackend::over(&world.memory).delay(Step::ACQUISITION, OP_TIMEOUT).check(Step::ACQUISITION, failure);
    let locks = Locks::builder(Arc::new(backend)).in_flight(KEYS).build().unwrap();
    let mut standbys = Vec::new();
    for key in keys().into_iter().take(16) {
        standbys.push(locks.election(key).spawn("here", |_| pending()));
        pass(&world.clock, 2).await;
    }
    let resign = async {
        for standby in &standbys {
            standby.resign().await.unwrap();
        }
    };
    let took = world.time(resign).await;
    assert!(took < OP_TIMEOUT + SECOND, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_store_gets_all_the_time_that_it_needs_also_after_an_outage() {
    let world = World::new();
    let _leaders = world.other.all(keys()).acquire().await.unwrap();
    let is_down = Arc::new(AtomicBool::new(true));
    let switch = is_down.clone();
    let standbys = candidates(&world.distant_client(move |_| is_down.load(Ordering::Relaxed), SECOND));
    settle().await;
    for standby in &standbys[..3] {
        with_time(&world.clock, standby.resign()).await.unwrap();
    }
    switch.store(false, Ordering::Relaxed);
    pass(&world.clock, 4).await;
    for (standby, key) in standbys.iter().zip(keys()).skip(3).take(12) {
        with_time(&world.clock, standby.resign()).await.unwrap();
        assert_eq!(world.waiters(&key).await, 0, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_key_neither_delays_the_other_keys_nor_leaves_them_behind() {
    let world = World::new();
    let _leaders = world.other.all(keys()).acquire().await.unwrap();
    let delay = SECOND / 20;
    let locks = world.distant_client(|key| key == "k0", delay);
    let _held = locks.lock("held").acquire().await.unwrap();
    let standbys = candidates(&locks);
    settle().await;
    with_time(&world.clock, standbys[0].resign()).await.unwrap();
    for (standby, key) in standbys.iter().zip(keys()).skip(1) {
        let took = world.time(standby.resign().map(Result::unwrap)).await;
        assert!(world.waiters(&key).await == 0 && took < delay * 2, "{key}: {took:?}");
    }
    assert!(world.time(locks.close().map(Result::unwrap)).await < SECOND);
    assert!(!world.other.inspect("held").await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn several_stuck_keys_in_a_row_leave_no_other_key_behind() {
    let world = World::new();
    let _leaders = world.other.all(keys()).acquire().await.unwrap();
    let standbys = candidates(&world.distant_client(|key| ["k0", "k1", "k2", "k5", "k6"].contains(&key), SECOND / 100));
    settle().await;
    let mut left = Vec::new();
    for (standby, key) in standbys.iter().zip(keys()) {
        with_time(&world.clock, standby.resign()).await.unwrap();
        left.extend((world.waiters(&key).await > 0).then_some(key));
    }
    assert_eq!(left, ["k0", "k1", "k2", "k5", "k6"]);
}

/// The client sees no answer after the outage, as when only its session's keep-alives succeed.
#[tokio::test(start_paused = true)]
async fn earlier_outage_does_not_shorten_a_later_wait() {
    let world = World::new();
    let backend = FakeBackend::over(&world.memory).on(Step::ACQUISITION, |call| async move {
        let clock = &call.clock;
        let is_down = call.key.starts_with("down/");
        let failure = Error::new(ErrorKind::Unavailable, "no connection");
        match call.step {
            _ if is_down => clock.sleep(OP_TIMEOUT).map(|()| Err(failure.with_effect(Effect::NotApplied))).await,
            Step::Withdraw => clock.sleep(SECOND).map(Ok).await,
            _ => call.request().cancel().fired().map(|()| Err(failure.with_effect(Effect::Unknown))).await,
        }
    });
    let locks = Locks::new(backend).unwrap();
    let resign_after = async |key, seconds| {
        let standby = locks.election(key).spawn("here", |_| pending());
        pass(&world.clock, seconds).await;
        world.time(standby.resign().map(Result::unwrap)).await
    };
    resign_after("down/1", 40).await;
    resign_after("down/2", 1).await;
    pass(&world.clock, 60).await;
    let took = resign_after("a", 1).await;
    assert!(took >= SECOND, "the withdrawal was not awaited: {took:?}");
}

#[tokio::test(start_paused = true)]
async fn success_of_a_stopped_job_is_still_recorded_after_the_shared_wait() {
    let world = World::new();
    let locks = client(&world.memory);
    let leader = locks.election("a").campaign("here").await.unwrap();
    let job = locks.job("b").once_for("1");
    let (finish, may_finish) = tokio::sync::oneshot::channel::<()>();
    let may_finish = may_finish.shared();
    let spawned = job.spawn(move |_| may_finish.clone()).unwrap();
    settle().await;
    world.memory.set_available(false);
    with_time(&world.clock, leader.resign()).await.unwrap_err();
    let stop = tokio::spawn(async move { spawned.stop().await });
    settle().await;
    finish.send(()).unwrap();
    pass(&world.clock, 8).await;
    assert!(!stop.is_finished());
    world.memory.set_available(true);
    with_time(&world.clock, stop).await.unwrap().unwrap();
    assert!(world.other.job("b").once_for("1").done().await.unwrap().is_some());
}
