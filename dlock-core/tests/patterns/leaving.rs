//! A call that reports the end of its wait has left the store's queue, so that its process may exit.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client, expect_empty, poll_once};
use crate::{events, pass, settle, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Candidate, Clock, Error, ErrorKind, JobOutcome, Locks, Result, SpawnedJob, blocking};
use futures_util::FutureExt;
use std::future::pending;
use std::time::Duration;

const OP_TIMEOUT: Duration = Duration::from_secs(5);
const UNCONFIRMED: &str = "WARN the store has not confirmed that this process has left the queue";

struct World {
    clock: Clock,
    memory: Memory,
    /// Another process.
    other: Locks,
}

impl World {
    fn new() -> Self {
        events::take();
        let clock = Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        Self { other: client(&memory), clock, memory }
    }

    /// A client whose queue entries disappear only this long after their waits were cancelled.
    fn slow_to_leave(&self, delay: Duration) -> Locks {
        Locks::new(slow_to_leave(&self.memory, delay)).unwrap()
    }

    async fn waiters(&self, key: &str) -> usize {
        self.other.inspect(key).await.unwrap().waiters.unwrap().len()
    }

    async fn timed<T>(&self, call: impl Future<Output = T>) -> (T, Duration) {
        let began = self.clock.now();
        let output = with_time(&self.clock, call).await;
        (output, self.clock.now().since(began))
    }
}

fn slow_to_leave(memory: &Memory, delay: Duration) -> FakeBackend {
    // The entry stays, and the client must withdraw it.
    FakeBackend::over(memory).delay(&[Step::Withdraw], delay).on(&[Step::Wait], |call| async move {
        call.request().cancel().fired().await;
        Err(Error::new(ErrorKind::Unavailable, "the connection was lost"))
    })
}

#[derive(Clone, Copy, Debug)]
enum End {
    Resign,
    ResignWithin(Duration),
    /// One handle resigns without waiting, and another one learns of it.
    Changed,
    Stop,
}

const ENDS: [End; 5] = [
    End::Resign,
    End::ResignWithin(Duration::from_secs(60)),
    End::ResignWithin(Duration::MAX),
    End::Changed,
    End::Stop,
];

enum Standby {
    Candidate(Candidate),
    Job(SpawnedJob),
}

impl End {
    async fn spawn(self, locks: &Locks) -> Standby {
        let standby = match self {
            Self::Stop => Standby::Job(locks.job("a").once_for("1").spawn(|_| pending::<Result<()>>()).unwrap()),
            _ => Standby::Candidate(locks.election("a").spawn("here", |held| held.resigning())),
        };
        settle().await;
        standby
    }

    async fn call(self, standby: &Standby) {
        match (self, standby) {
            (_, Standby::Job(job)) => job.stop().await.unwrap(),
            (Self::ResignWithin(limit), Standby::Candidate(candidate)) => candidate.resign_within(limit).await.unwrap(),
            (Self::Changed, Standby::Candidate(candidate)) => {
                drop(candidate.resign().now_or_never());
                assert_eq!(candidate.clone().changed().await.unwrap_err().kind(), ErrorKind::Closed);
            }
            (_, Standby::Candidate(candidate)) => candidate.resign().await.unwrap(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn standby_has_left_the_queue_when_its_end_is_reported() {
    let slow = ENDS.map(|end| (end, SECOND));
    for (end, delay) in slow.into_iter().chain([(End::ResignWithin(Duration::ZERO), SECOND / 10)]) {
        let world = World::new();
        let _leader = world.other.lock("a").acquire().await.unwrap();
        let standby = end.spawn(&world.slow_to_leave(delay)).await;
        assert_eq!(world.waiters("a").await, 1, "{end:?}");
        let ((), took) = world.timed(end.call(&standby)).await;
        assert_eq!((world.waiters("a").await, events::warnings()), (0, vec![]), "{end:?}");
        assert!(took >= delay && took < delay * 2, "{end:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn standby_outlasts_a_short_outage() {
    for end in ENDS {
        let world = World::new();
        let _leader = world.other.lock("a").acquire().await.unwrap();
        let standby = end.spawn(&client(&world.memory)).await;
        world.memory.set_available(false);
        let mut call = Box::pin(end.call(&standby));
        for _ in 0..2 {
            assert!(poll_once(&mut call).await.is_none(), "{end:?}");
            pass(&world.clock, 1).await;
        }
        world.memory.set_available(true);
        with_time(&world.clock, call).await;
        assert_eq!(world.waiters("a").await, 0, "{end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wait_in_an_outage_ends_after_op_timeout_or_at_the_callers_limit() {
    let short = [(SECOND, SECOND), (Duration::ZERO, SECOND / 4)];
    let limited = short.map(|(limit, expected)| (End::ResignWithin(limit), expected));
    for (end, expected) in ENDS.map(|end| (end, OP_TIMEOUT)).into_iter().chain(limited) {
        let world = World::new();
        let _leader = world.other.lock("a").acquire().await.unwrap();
        let standby = end.spawn(&client(&world.memory)).await;
        world.memory.set_available(false);
        let ((), took) = world.timed(end.call(&standby)).await;
        assert!(took >= expected && took < expected + SECOND / 10, "{end:?}: {took:?}");
        events::expect(UNCONFIRMED);
        if expected == OP_TIMEOUT {
            assert_eq!(world.timed(end.call(&standby)).await.1, Duration::ZERO, "a second call of {end:?}");
        }
        // The entry would last for seconds more.
        world.memory.set_available(true);
        pass(&world.clock, 2).await;
        assert_eq!(world.waiters("a").await, 0, "{end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_of_several_standbys_and_their_client_waits_for_an_outage_only_once() {
    let world = World::new();
    let _leaders = world.other.all(["a", "b", "c"]).acquire().await.unwrap();
    let locks = client(&world.memory);
    let standbys = ["a", "b", "c"].map(|key| locks.election(key).spawn("here", |held| held.resigning()));
    settle().await;
    world.memory.set_available(false);
    let shutdown = async {
        for standby in &standbys {
            standby.resign().await.unwrap();
        }
        let _ = locks.close().await;
    };
    let ((), took) = world.timed(shutdown).await;
    assert!(took >= OP_TIMEOUT && took < OP_TIMEOUT + SECOND, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn close_has_the_rest_of_the_time_after_a_short_wait_and_all_of_it_after_an_earlier_outage() {
    for (end, expected) in [(End::ResignWithin(SECOND), OP_TIMEOUT - SECOND), (End::Resign, OP_TIMEOUT)] {
        let world = World::new();
        let _leaders = world.other.all(["a", "b"]).acquire().await.unwrap();
        let locks = client(&world.memory);
        let standby = end.spawn(&locks).await;
        let mut waiter = Box::pin(locks.lock("b").acquire());
        assert!(poll_once(&mut waiter).await.is_none());
        settle().await;
        world.memory.set_available(false);
        world.timed(end.call(&standby)).await;
        if matches!(end, End::Resign) {
            world.memory.set_available(true);
            pass(&world.clock, 2).await;
            world.memory.set_available(false);
        }
        drop(waiter);
        let (_, took) = world.timed(locks.close()).await;
        assert!(took >= expected && took < expected + SECOND / 2, "{end:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_waits_for_an_outage_only_once() {
    let world = World::new();
    let mut leader = client(&world.memory).election("a").spawn("here", |_| pending());
    leader.changed().await.unwrap();
    world.memory.set_available(false);
    let (resigned, took) = world.timed(leader.resign()).await;
    assert_eq!(resigned.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(took < OP_TIMEOUT + SECOND / 10, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn outage_ends_the_wait_even_if_the_clock_stands_still() {
    let world = World::new();
    let _leader = world.other.lock("a").acquire().await.unwrap();
    let locks = crate::support::builder(&world.memory).op_timeout(SECOND / 5).build().unwrap();
    let standby = End::Resign.spawn(&locks).await;
    world.memory.set_available(false);
    End::Resign.call(&standby).await;
    events::expect(UNCONFIRMED);
}

#[tokio::test(start_paused = true)]
async fn dropped_call_leaves_the_queue_in_the_background() {
    for end in ENDS {
        let world = World::new();
        let leader = world.other.lock("a").acquire().await.unwrap();
        let standby = end.spawn(&world.slow_to_leave(SECOND)).await;
        let mut call = Box::pin(end.call(&standby));
        for _ in 0..2 {
            assert!(poll_once(&mut call).await.is_none(), "{end:?}");
            settle().await;
        }
        drop(call);
        pass(&world.clock, 2).await;
        assert_eq!(world.waiters("a").await, 0, "{end:?}");
        leader.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn standby_does_not_wait_for_the_other_tasks_of_its_client() {
    for end in ENDS {
        let world = World::new();
        let locks = client(&world.memory);
        let holder = locks.lock("a").acquire().await.unwrap();
        let waiter = tokio::spawn(locks.lock("a").acquire());
        let _never_polled = locks.lock("b").acquire().await.unwrap().release();
        let standby = end.spawn(&locks).await;
        assert_eq!(world.timed(end.call(&standby)).await.1, Duration::ZERO, "{end:?}");
        holder.release().await.unwrap();
        with_time(&world.clock, waiter).await.unwrap().unwrap().release().await.unwrap();
        assert_eq!(events::warnings(), [""; 0], "{end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_without_an_entry_stops_at_once_in_an_outage() {
    let world = World::new();
    let job = client(&world.memory).job("a").once_per(1_000 * SECOND);
    let spawned = job.spawn(async |_| Ok::<_, Error>(())).unwrap();
    pass(&world.clock, 2).await;
    assert!(job.done().await.unwrap().is_some());
    world.memory.set_available(false);
    let (stopped, took) = world.timed(spawned.stop()).await;
    assert_eq!((stopped.is_ok(), took, events::warnings()), (true, Duration::ZERO, vec![]));
}

#[test]
fn blocking_job_has_left_the_queue_when_it_has_stopped() {
    let memory = Memory::new();
    let other = blocking::Locks::new(memory.another_client()).unwrap();
    let _holder = other.lock("a").acquire().unwrap();
    let waiters = || other.inspect("a").unwrap().waiters.unwrap().len();
    let locks = blocking::Locks::new(slow_to_leave(&memory, SECOND / 5)).unwrap();
    let standby = locks.job("a").once_for("1").spawn(|_| Ok::<_, Error>(())).unwrap();
    let end = std::time::Instant::now() + 30 * SECOND;
    while waiters() == 0 {
        assert!(std::time::Instant::now() < end, "the job has not joined the queue");
        std::thread::yield_now();
    }
    standby.stop().unwrap();
    assert_eq!(waiters(), 0);
}

#[tokio::test(start_paused = true)]
async fn job_that_leaves_its_id_to_another_caller_has_left_the_queue() {
    let world = World::new();
    let JobOutcome::Ran(_first) = world.other.job("a").once_for("1").begin().await.unwrap() else { panic!() };
    let job = world.slow_to_leave(SECOND).job("a").once_for("2");
    let call = tokio::spawn(job.begin());
    settle().await;
    assert_eq!(world.waiters("a").await, 1);
    world.other.job("a").pause(None, None).await.unwrap();
    assert_eq!(with_time(&world.clock, call).await.unwrap().unwrap_err().kind(), ErrorKind::Paused);
    assert_eq!(world.waiters("a").await, 0);
}

#[tokio::test(start_paused = true)]
async fn scope_that_ends_a_deadlock_has_left_the_queue() {
    let world = World::new();
    let scopes = [(); 2].map(|()| world.slow_to_leave(SECOND).scope());
    let _held = [scopes[0].acquire("a").await.unwrap(), scopes[1].acquire("b").await.unwrap()];
    let mut calls = [Box::pin(scopes[0].acquire("b")), Box::pin(scopes[1].acquire("a"))];
    let (failed, index, _) = with_time(&world.clock, futures_util::future::select_all(&mut calls)).await;
    assert_eq!(failed.unwrap_err().kind(), ErrorKind::Deadlock);
    assert_eq!(world.waiters(["b", "a"][index]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn any_gets_its_guard_at_once_and_has_left_the_other_queues_after_the_release() {
    for (delay, expected) in [(SECOND, 0), (60 * SECOND, 1)] {
        let world = World::new();
        let _a = world.other.lock("a").acquire().await.unwrap();
        let b = world.other.lock("b").acquire().await.unwrap();
        let call = tokio::spawn(world.slow_to_leave(delay).any(["a", "b"]).acquire());
        settle().await;
        b.release().await.unwrap();
        let (guard, took) = world.timed(call).await;
        assert!(took < SECOND, "{took:?}");
        let (released, took) = world.timed(guard.unwrap().unwrap().release()).await;
        released.unwrap();
        assert_eq!(world.waiters("a").await, expected);
        assert!(took < delay.min(OP_TIMEOUT) + SECOND / 10, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_after_any_does_not_wait_for_an_older_release() {
    let world = World::new();
    let locks = client(&world.memory);
    let never_polled = locks.lock("a").acquire().await.unwrap().release();
    let b = world.other.lock("b").acquire().await.unwrap();
    let call = tokio::spawn(locks.any(["a", "b"]).acquire());
    settle().await;
    b.release().await.unwrap();
    let guard = with_time(&world.clock, call).await.unwrap().unwrap();
    assert_eq!(world.timed(guard.release()).await.1, Duration::ZERO);
    drop(never_polled);
    expect_empty(&world.memory).await;
}

#[tokio::test(start_paused = true)]
async fn any_has_left_all_queues_after_its_timeout() {
    let world = World::new();
    let _held = world.other.all(["a", "b", "c"]).acquire().await.unwrap();
    let any = world.slow_to_leave(SECOND / 20).any(["a", "b", "c"]).wait_at_most(SECOND);
    assert_eq!(with_time(&world.clock, any.acquire()).await.unwrap_err().kind(), ErrorKind::TimedOut);
    for key in ["a", "b", "c"] {
        assert_eq!(world.waiters(key).await, 0, "{key}");
    }
}
