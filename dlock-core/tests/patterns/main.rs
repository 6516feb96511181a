//! Tests what is built on a lock, mostly on a manual clock.
#![allow(clippy::unwrap_used)]

mod attempts;
mod cancelled;
#[cfg(feature = "calendar")]
mod changes;
#[cfg(feature = "calendar")]
mod deployments;
mod failed_bodies;
#[cfg(feature = "calendar")]
mod fleet;
#[cfg(feature = "calendar")]
mod interruptions;
mod jobs;
mod leaders;
mod leaving;
#[cfg(feature = "calendar")]
mod lines;
mod many_failures;
mod many_ids;
mod moves;
#[cfg(feature = "calendar")]
mod period_ends;
mod prefixes;
#[cfg(feature = "calendar")]
mod schedules;
mod secrets;
mod service;
mod shards;
mod shutdown;
mod spawned;
#[cfg(feature = "calendar")]
mod steering;
#[path = "../support/mod.rs"]
mod support;
mod tickets;
mod twice;
mod unclosed;
mod unknown_errors;
mod wrappers;
#[cfg(feature = "calendar")]
mod zones;

use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, Locks};
use dlock_test_kit::events;
use futures_util::future::join_all;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};
use support::fake_backend::{FakeBackend, Step};
use support::{SECOND, client};

/// Runs a future, and advances the clock whenever no task can go on. tokio's time must be paused.
async fn with_time<T>(clock: &Clock, future: impl Future<Output = T>) -> T {
    let advance = async {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            clock.advance(Duration::from_millis(10));
        }
    };
    tokio::select! {
        output = future => output,
        never = advance => never,
    }
}

/// Returns when no task can go on. tokio's time must be paused.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Lets this many seconds pass, in steps that are short enough for a future that must be polled.
async fn pass(clock: &Clock, seconds: u32) {
    for _ in 0..seconds * 4 {
        settle().await;
        clock.advance(SECOND / 4);
    }
    settle().await;
}

/// The time of day at which a manual clock starts: 2027-01-15T08:16:40Z.
fn clock_start() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_001_000)
}

/// Half of the workers take two locks in the opposite order. Returns how often they finish in a minute, and how many
/// deadlocks that takes.
async fn transfers(workers: usize, clients: usize) -> (usize, usize) {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let clients: Vec<_> = (0..clients).map(|_| client(&memory)).collect();
    let (finished, deadlocks) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let work = async |worker: usize| loop {
        let scope = clients[worker % clients.len()].scope();
        let [first, second] = if worker.is_multiple_of(2) { ["a", "b"] } else { ["b", "a"] };
        let _first = scope.acquire(first).await.unwrap();
        clock.sleep(Duration::from_millis(20)).await;
        let counter = match scope.acquire(second).await {
            Err(error) if error.kind() == ErrorKind::Deadlock => &deadlocks,
            acquired => acquired.map(|_| &finished).unwrap(),
        };
        counter.fetch_add(1, Ordering::Relaxed);
    };
    with_time(&clock, clock.timeout_at(clock.now() + 60 * SECOND, join_all((0..workers).map(work)))).await;
    (finished.into_inner(), deadlocks.into_inner())
}

#[tokio::test(start_paused = true)]
async fn crowd_of_scopes_in_opposite_orders_makes_progress() {
    let (pair, _) = transfers(2, 2).await;
    assert!(pair >= 40, "two workers have finished {pair} times");
    for (workers, clients) in [(8, 8), (8, 1), (32, 2), (32, 1)] {
        let (finished, deadlocks) = transfers(workers, clients).await;
        println!(
            "{workers} workers of {clients} clients: {finished} times with {deadlocks} deadlocks; two workers: {pair}"
        );
        assert!(
            finished >= deadlocks.max(pair / 5),
            "{workers} workers have finished {finished} times, and two {pair} times"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cycle_is_found_within_a_crowd_of_waiters() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let clients = [client(&memory), client(&memory)];
    let holder = clients[0].scope();
    let hot = holder.acquire("hot").await.unwrap();
    let crowd = join_all((0..200).map(async |number| {
        let scope = clients[1].scope();
        let _own = scope.acquire(format!("own/{number}")).await?;
        scope.run("hot", async |_| ()).await
    }));
    let cycle = async {
        clock.sleep(SECOND).await;
        let ran = holder.run("own/199", async |_| ()).await;
        drop(hot);
        ran
    };
    let began = clock.now();
    let (mut ended, last) = with_time(&clock, async { tokio::join!(crowd, cycle) }).await;
    ended.push(last);
    let kinds: Vec<_> = ended.iter().filter_map(|ended| ended.as_ref().err().map(Error::kind)).collect();
    assert_eq!(kinds, [ErrorKind::Deadlock]);
    assert!(clock.now().since(began) < 10 * SECOND, "{:?}", clock.now().since(began));
}

#[tokio::test]
async fn label_does_not_make_a_plain_holder_part_of_a_scope() {
    let locks = Locks::new(Memory::new()).unwrap();
    let _guard = locks.lock("a").label("job [scope 00000000000001ab]").acquire().await.unwrap();
    assert_eq!(locks.inspect("a").await.unwrap().holders[0].label.as_deref(), Some(r"job \[scope 00000000000001ab]"));
}

#[tokio::test]
async fn only_a_candidate_that_has_never_reached_its_store_gives_up() {
    static REFUSALS: AtomicUsize = AtomicUsize::new(1);
    let locks = Locks::new(FakeBackend::new().check(&[Step::Acquire], |_| {
        let refuses = REFUSALS.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok();
        if refuses { Err(Error::new(ErrorKind::Unauthorized, "no login")) } else { Ok(()) }
    }));
    let election = locks.unwrap().election("a");
    assert_eq!(election.campaign("one").await.unwrap_err().kind(), ErrorKind::Unauthorized);
    election.campaign("one").await.unwrap().resign().await.unwrap();
    REFUSALS.store(3, Ordering::SeqCst);
    election.campaign("one").await.unwrap().resign().await.unwrap();
    assert_eq!(election.ttl(Duration::ZERO).campaign("one").await.unwrap_err().kind(), ErrorKind::InvalidConfig);
}
