//! Tests that the Redis backend and the record backend return the same results for the same sequence of operations.
//!
//! The two backends have different clocks, so leases would not expire at the same time in both. In the test with random
//! operations, no lease expires. Another test lets leases expire, and compares only the order of the grants.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::{Attempt, Lease, LockBackend, Release, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, HolderId, LockKey, Mode, Result, Ttl};
use dlock_fixtures::{RedisServer, RedisService};
use dlock_redis::RedisBackend;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The number of concurrent acquisitions.
const SLOTS: usize = 4;
const SOON: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum Op {
    /// Tries once to acquire the lock. A repeated attempt must return the same lease.
    Try(usize),
    /// Starts waiting for the lock.
    Queue(usize),
    Renew(usize),
    Release(usize),
    /// Cancels a waiting acquisition.
    Cancel(usize),
    /// Calls `withdraw` for a request that may already have acquired the lock.
    Withdraw(usize),
    Break(usize),
    BreakNobody,
    /// Changes the lock mode of a request that has not been sent yet.
    Mode(usize, usize),
}

fn op() -> impl Strategy<Value = Op> {
    let slot = 0..SLOTS;
    prop_oneof![
        3 => slot.clone().prop_map(Op::Try),
        5 => slot.clone().prop_map(Op::Queue),
        2 => slot.clone().prop_map(Op::Renew),
        4 => slot.clone().prop_map(Op::Release),
        2 => slot.clone().prop_map(Op::Cancel),
        1 => slot.clone().prop_map(Op::Withdraw),
        2 => slot.clone().prop_map(Op::Break),
        1 => Just(Op::BreakNobody),
        1 => (slot, 0..4_usize).prop_map(|(slot, mode)| Op::Mode(slot, mode)),
    ]
}

fn mode(number: usize) -> Mode {
    let permit = |limit| Mode::Permit { limit: NonZeroU32::new(limit).unwrap() };
    [Mode::Exclusive, Mode::Shared, permit(2), permit(3)][number]
}

struct Slot {
    request: Request,
    lease: Option<Arc<dyn Lease>>,
    waits: Option<JoinHandle<Result<Attempt>>>,
}

/// One of the two backends, and the acquisitions made through it.
struct Side {
    backend: Arc<dyn LockBackend>,
    key: LockKey,
    slots: Vec<Slot>,
    tokens: Vec<u64>,
}

impl Side {
    fn new(backend: Arc<dyn LockBackend>, key: &LockKey, modes: &[usize]) -> Self {
        let mut side = Self { backend, key: key.clone(), slots: Vec::new(), tokens: Vec::new() };
        side.slots = modes.iter().map(|number| side.slot(mode(*number))).collect();
        side
    }

    fn slot(&self, mode: Mode) -> Slot {
        let ttl = Ttl::new(Duration::from_secs(600)).unwrap();
        Slot { request: Request::new(self.key.clone()).with_mode(mode).with_ttl(ttl), lease: None, waits: None }
    }

    fn renew_slot(&mut self, at: usize) {
        self.slots[at] = self.slot(self.slots[at].request.mode());
    }

    fn answer_by(&self) -> dlock_core::Moment {
        self.backend.clock().now() + SOON
    }

    /// Runs an operation, and returns its result as text.
    async fn apply(&mut self, op: Op) -> String {
        match op {
            Op::Try(at) if self.slots[at].waits.is_none() => {
                let attempt = self.backend.try_acquire(&self.slots[at].request).await;
                let before = self.slots[at].lease.as_ref().map(|lease| lease.token());
                let answer = self.answer(at, attempt);
                match before {
                    Some(token) => {
                        format!("{answer}, the same: {}", self.slots[at].lease.as_ref().unwrap().token() == token)
                    }
                    None => answer,
                }
            }
            Op::Queue(at) if self.slots[at].waits.is_none() && self.slots[at].lease.is_none() => {
                let backend = self.backend.clone();
                let request = self.slots[at].request.clone();
                self.slots[at].waits = Some(tokio::spawn(async move { backend.acquire(&request).await }));
                "asked".to_owned()
            }
            Op::Renew(at) => match &self.slots[at].lease {
                Some(lease) => format!("{:?}", lease.renew(self.answer_by()).await.map_err(|error| error.kind())),
                None => String::new(),
            },
            Op::Release(at) => match self.slots[at].lease.take() {
                Some(lease) => {
                    let release = lease.release(self.answer_by()).await.unwrap();
                    let again = lease.release(self.answer_by()).await.unwrap();
                    assert_eq!(release, again);
                    self.renew_slot(at);
                    format!("{release:?}")
                }
                None => String::new(),
            },
            Op::Cancel(at) => match self.slots[at].waits.take() {
                Some(waits) => {
                    self.slots[at].request.cancel().fire();
                    let attempt = waits.await.unwrap();
                    let answer = self.answer(at, attempt);
                    self.renew_slot(at);
                    answer
                }
                None => String::new(),
            },
            Op::Withdraw(at) if self.slots[at].waits.is_none() => {
                self.backend.withdraw(&self.slots[at].request).await.unwrap();
                let lost = match &self.slots[at].lease {
                    Some(lease) => lease.renew(self.answer_by()).await.map_err(|error| error.kind()).err(),
                    None => None,
                };
                self.renew_slot(at);
                format!("{lost:?}")
            }
            // Remove only holders. The Redis backend takes longer than the record backend to notice that a waiter was
            // removed.
            Op::Break(at) if self.slots[at].waits.is_none() => {
                let broken = self.backend.break_lock(&self.key, &self.slots[at].request.holder()).await.unwrap();
                let lost = match self.slots[at].lease.take() {
                    Some(lease) => {
                        let lost = lease.renew(self.answer_by()).await.map_err(|error| error.kind()).err();
                        assert_eq!(lease.release(self.answer_by()).await.unwrap(), Release::AlreadyLost);
                        self.renew_slot(at);
                        lost
                    }
                    None => None,
                };
                format!("{broken} {lost:?}")
            }
            Op::BreakNobody => format!("{}", self.backend.break_lock(&self.key, &HolderId::random()).await.unwrap()),
            Op::Mode(at, number) if self.slots[at].waits.is_none() && self.slots[at].lease.is_none() => {
                self.slots[at] = self.slot(mode(number));
                String::new()
            }
            _ => String::new(),
        }
    }

    fn answer(&mut self, at: usize, attempt: Result<Attempt>) -> String {
        match attempt {
            Ok(Attempt::Acquired(lease)) => {
                if self.tokens.last() != Some(&lease.token().0) && self.slots[at].lease.is_none() {
                    self.tokens.push(lease.token().0);
                }
                self.slots[at].lease = Some(lease);
                "acquired".to_owned()
            }
            Ok(Attempt::Held(_)) => "held".to_owned(),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
                "disagrees".to_owned()
            }
        }
    }

    /// Waits until each acquisition is in the queue or has its lease. Returns the holders and the waiters as text.
    async fn settled(&mut self) -> String {
        let end = self.backend.clock().now() + SOON;
        loop {
            let info = self.backend.inspect(&self.key).await.unwrap();
            let slot = |id: &HolderId| self.slots.iter().position(|slot| slot.request.holder() == *id);
            let holders: Vec<_> = info.holders.iter().map(|holder| (slot(&holder.id), holder.mode)).collect();
            let waiters: Vec<_> = info.waiters.iter().flatten().map(|waiter| (slot(&waiter.id), waiter.mode)).collect();
            let mut answers = Vec::new();
            for at in 0..self.slots.len() {
                if self.slots[at].waits.as_ref().is_some_and(JoinHandle::is_finished) {
                    let attempt = self.slots[at].waits.take().unwrap().await.unwrap();
                    answers.push(self.answer(at, attempt));
                    if self.slots[at].lease.is_none() {
                        self.renew_slot(at);
                    }
                }
            }
            let in_queue = |at: usize| waiters.iter().any(|(waiter, _)| *waiter == Some(at));
            let rests = (0..self.slots.len()).all(|at| self.slots[at].waits.is_none() || in_queue(at));
            let known = holders.iter().chain(&waiters).all(|(slot, _)| slot.is_some());
            if answers.is_empty() && rests && known {
                return format!("holders {holders:?} waiters {waiters:?}");
            }
            assert!(self.backend.clock().now() < end, "{}: {info:?}", self.backend.name());
            self.backend.clock().sleep(Duration::from_micros(200)).await;
        }
    }

    async fn end(&mut self) {
        for at in 0..self.slots.len() {
            self.apply(Op::Cancel(at)).await;
            self.apply(Op::Release(at)).await;
            self.settled().await;
        }
        // Release all remaining locks.
        for at in 0..self.slots.len() {
            self.apply(Op::Release(at)).await;
        }
    }
}

fn key() -> LockKey {
    LockKey::new(HolderId::random().as_str()).unwrap()
}

#[test]
fn the_same_operations_get_the_same_answers() {
    let server = RedisServer::start();
    compare_answers(&server.url(), 100);
}

#[test]
fn the_answers_are_the_same_under_lua_5_4() {
    let service = RedisService::start(&[]);
    compare_answers(&service.url(), if dlock_fixtures::is_full() { 100 } else { 5 });
}

fn runner(cases: u32) -> TestRunner {
    let rng_seed = RngSeed::Fixed(dlock_fixtures::seeds::random_seed());
    TestRunner::new(Config { cases, rng_seed, failure_persistence: None, ..Config::default() })
}

fn compare_answers(url: &str, cases: u32) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let redis = runtime.block_on(async { RedisBackend::connect(&url.parse().unwrap()).await.unwrap() });
    let case = (prop::collection::vec(0..4_usize, SLOTS), any::<bool>(), prop::collection::vec(op(), 1..40));
    let mut runner = runner(cases);
    let ran = runner.run(&case, |(modes, alike, ops)| {
        // With a random mode for each request, most requests would be refused. So in about half of the test cases, all
        // requests have the same mode.
        let modes = if alike { vec![modes[0]; SLOTS] } else { modes };
        runtime.block_on(async {
            let key = key();
            let mut record = Side::new(Arc::new(Memory::new()), &key, &modes);
            let mut scripts = Side::new(Arc::new(redis.clone()), &key, &modes);
            for op in ops {
                let answers = (record.apply(op).await, scripts.apply(op).await);
                prop_assert_eq!(&answers.0, &answers.1, "{:?}", op);
                let states = (record.settled().await, scripts.settled().await);
                prop_assert_eq!(&states.0, &states.1, "after {:?}", op);
            }
            record.end().await;
            scripts.end().await;
            Ok(())
        })
    });
    ran.unwrap();
}

/// Simulates a crash of the first holder, and returns the order in which the waiters get the lock. `modes` lists the
/// waiters' modes.
async fn order(backend: Arc<dyn LockBackend>, modes: &[usize]) -> Vec<usize> {
    let clock = backend.clock();
    let key = key();
    let request = |number: usize, ttl| {
        Request::new(key.clone()).with_mode(mode(number)).with_ttl(Ttl::new(Duration::from_millis(ttl)).unwrap())
    };
    let crashed = request(modes[0], 60);
    assert!(matches!(backend.acquire(&crashed).await.unwrap(), Attempt::Acquired(_)));
    let mut waits = Vec::new();
    for (at, number) in modes.iter().enumerate() {
        let backend = backend.clone();
        let request = request(*number, 10_000);
        let id = request.holder();
        let asks = {
            let backend = backend.clone();
            let request = request.clone();
            tokio::spawn(async move { backend.acquire(&request).await })
        };
        while !asks.is_finished() {
            let info = backend.inspect(&key).await.unwrap();
            if info.waiters.unwrap().iter().any(|waiter| waiter.id == id) {
                break;
            }
            clock.sleep(Duration::from_micros(200)).await;
        }
        waits.push(tokio::spawn(async move {
            let Attempt::Acquired(lease) = asks.await.unwrap().unwrap() else { panic!("not cancelled") };
            lease.release(backend.clock().now() + SOON).await.unwrap();
            (lease.token(), at)
        }));
    }
    let mut granted = Vec::new();
    for wait in waits {
        granted.push(wait.await.unwrap());
    }
    granted.sort_unstable();
    granted.into_iter().map(|(_, at)| at).collect()
}

#[test]
fn waiters_get_the_lock_in_the_same_order_after_a_crash() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = RedisServer::start();
    let redis = runtime.block_on(async { RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap() });
    let any = prop_oneof![prop::collection::vec(0..2_usize, 2..6), (2..6_usize).prop_map(|many| vec![2; many])];
    let mut runner = runner(24);
    let ran = runner.run(&any, |modes| {
        runtime.block_on(async {
            let orders = tokio::join!(order(Arc::new(Memory::new()), &modes), order(Arc::new(redis.clone()), &modes));
            prop_assert_eq!(&orders.0, &orders.1);
            prop_assert_eq!(orders.0, (0..modes.len()).collect::<Vec<_>>());
            Ok(())
        })
    });
    ran.unwrap();
}

#[tokio::test]
async fn a_removed_waiter_queues_again_behind_the_others() {
    let server = RedisServer::start();
    let redis = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let key = key();
    let mut states = Vec::new();
    for backend in [Arc::new(Memory::new()) as Arc<dyn LockBackend>, Arc::new(redis)] {
        let mut side = Side::new(backend, &key, &[0, 0, 0]);
        for at in 0..3 {
            side.apply(Op::Queue(at)).await;
            side.settled().await;
        }
        assert!(side.backend.break_lock(&key, &side.slots[1].request.holder()).await.unwrap());
        states.push(side.settled().await);
        side.end().await;
    }
    assert_eq!(states[0], states[1]);
    assert!(states[0].ends_with("waiters [(Some(2), Some(Exclusive)), (Some(1), Some(Exclusive))]"), "{}", states[0]);
}

/// Redis remembers the id of a cancelled request for one TTL, and refuses later requests with this id (rule R3). The
/// record backend does not need to remember the id, because a late request fails its version check.
#[tokio::test]
async fn only_redis_replaces_a_withdrawn_id() {
    let server = RedisServer::start();
    let redis = RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap();
    let request = Request::new(key());
    let memory = Memory::with_clock(Clock::system());
    for (backend, is_replaced) in [(&redis as &dyn LockBackend, true), (&memory, false)] {
        backend.withdraw(&request).await.unwrap();
        let withdrawn = request.holder();
        let Attempt::Acquired(lease) = backend.try_acquire(&request).await.unwrap() else { panic!("the lock is free") };
        assert_eq!(lease.holder() != withdrawn, is_replaced, "{}", backend.name());
    }
}
