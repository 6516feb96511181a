//! Tests [`RecordBackend`] on a store that counts its requests and can lose replies.

use crate::stopwatch::timed;
use crate::support::fake_store::{FakeStore, Profile, Rival, Time};
use dlock_core::backend::record::{Change, Entry, Holder, Record, RecordBackend, RecordStore, SwapOutcome};
use dlock_core::backend::{Attempt, Lease, LockBackend, Release, Request};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Effect, ErrorKind, HolderId, LockKey, Mode, Moment, Ttl};
use futures_util::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

fn counting(memory: &Memory) -> FakeStore {
    FakeStore::over(memory, Profile::default())
}

/// The number of reads and of writes so far.
fn requests(store: &FakeStore) -> (usize, usize) {
    (store.reads(), store.writes())
}

fn request() -> Request {
    Request::new(LockKey::new("a").unwrap()).with_ttl(Ttl::new(Duration::from_secs(10)).unwrap())
}

async fn acquire_now(backend: &dyn LockBackend, request: &Request) -> Arc<dyn Lease> {
    match backend.try_acquire(request).await.unwrap() {
        Attempt::Acquired(lease) => lease,
        Attempt::Held(info) => panic!("held: {info:?}"),
    }
}

fn answer_by(backend: &dyn LockBackend) -> Moment {
    backend.clock().now() + Duration::from_secs(30)
}

async fn until_queued(memory: &Memory, count: usize) {
    while memory.inspect(request().key()).await.unwrap().waiters.unwrap().len() < count {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn acquire_renew_and_release_are_one_swap_each() {
    let store = counting(&Memory::new());
    let backend = RecordBackend::with_store(store.clone());
    for _ in 0..3 {
        let (reads, swaps) = requests(&store);
        let lease = acquire_now(&backend, &request()).await;
        lease.renew(answer_by(&backend)).await.unwrap();
        assert_eq!(lease.release(answer_by(&backend)).await.unwrap(), Release::Released);
        assert_eq!(requests(&store), (reads, swaps + 3));
    }
}

#[tokio::test]
async fn each_renewal_is_one_swap_even_with_many_held_locks() {
    let store = counting(&Memory::new());
    let backend = RecordBackend::with_store(store.clone());
    let mut leases = Vec::new();
    for number in 0..5_000 {
        let request = Request::new(LockKey::new(format!("k{number}")).unwrap()).with_ttl(Ttl::MAX);
        leases.push(acquire_now(&backend, &request).await);
    }
    for _ in 0..2 {
        let (reads, swaps) = requests(&store);
        for lease in &leases {
            lease.renew(answer_by(&backend)).await.unwrap();
        }
        assert_eq!(requests(&store), (reads, swaps + leases.len()));
    }
}

#[tokio::test]
async fn store_whose_replies_have_no_time_is_read_once_per_ttl() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let store = FakeStore::over(&memory, Profile { time: Time::OnlyInReads, ..Profile::default() });
    let backend = RecordBackend::with_store(store.clone());
    let lease = acquire_now(&backend, &request()).await;
    for renewal in 1..=12 {
        clock.advance(Duration::from_secs(4));
        lease.renew(answer_by(&backend)).await.unwrap();
        // The client reads the clock at the start, and then after 12 s, 24 s, 36 s and 48 s.
        assert_eq!(requests(&store), (1 + renewal / 3, 1 + renewal));
    }
}

#[tokio::test]
async fn request_after_a_lost_reply_finds_the_result_of_the_first_request() {
    let memory = Memory::new();
    let store = counting(&memory);
    let backend = RecordBackend::with_store(store.clone());

    let repeated = request();
    store.break_next_write();
    assert_eq!(backend.try_acquire(&repeated).await.unwrap_err().effect(), Effect::Unknown);
    let lease = acquire_now(&backend, &repeated).await;
    assert_eq!(memory.inspect(repeated.key()).await.unwrap().holders[0].token, Some(lease.token()));

    store.break_next_write();
    assert!(lease.release(answer_by(&backend)).await.is_err());
    assert_eq!(lease.release(answer_by(&backend)).await.unwrap(), Release::Released);

    let withdrawn = request();
    store.break_next_write();
    assert!(backend.try_acquire(&withdrawn).await.is_err());
    backend.withdraw(&withdrawn).await.unwrap();
    assert!(memory.is_empty());
}

#[tokio::test]
async fn client_that_was_paused_before_its_write_does_not_reuse_a_token() {
    let memory = Memory::new();
    // A client finds no record, chooses a token, and is then paused.
    let now = memory.store().read_clock().unwrap();
    let entry = Entry {
        id: HolderId::random(),
        mode: Mode::Exclusive,
        ttl_ms: 10_000,
        label: String::new(),
        since: 0,
        tokens: 1,
        origin: None,
    };
    let token = now.unix_micros;
    let expires = now.at + Duration::from_secs(10);
    let holder = Holder { entry, token, floor: token, expires };
    let next = Record { last_token: token, last_exclusive: token, holders: vec![holder], queue: Vec::new() };
    // In the meantime, another client uses the lock.
    let lease = acquire_now(&memory, &request()).await;
    lease.release(answer_by(&memory)).await.unwrap();
    assert!(token < lease.token().0);
    // The first client continues.
    let key = request().key().clone();
    let change = Change { key, expected: None, next, granted: Vec::new(), answer_by: answer_by(&memory) };
    assert!(matches!(memory.store().swap(&change).await.unwrap(), SwapOutcome::Conflict(Some(_))));
    assert!(acquire_now(&memory, &request()).await.token() > lease.token());
}

#[tokio::test]
async fn acquisition_that_is_not_polled_does_not_block_others() {
    let clock = Clock::manual();
    let profile = Profile { write_time: Duration::from_millis(200), ..Profile::default() };
    let backend = RecordBackend::with_store(FakeStore::over(&Memory::with_clock(clock.clone()), profile));
    let forgotten = request();
    let mut forgotten = std::pin::pin!(backend.acquire(&forgotten));
    assert!((&mut forgotten).now_or_never().is_none(), "its swap is in flight");
    let next = request().with_op_timeout(Duration::from_secs(30));
    let (attempt, took) = timed(&clock, backend.acquire(&next)).await;
    assert!(matches!(attempt.unwrap(), Attempt::Acquired(_)));
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[tokio::test]
async fn client_of_a_slow_store_pauses_longer_after_conflicts() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let profile = Profile { write_time: Duration::from_secs(1), rival: Rival::Phantom, ..Profile::default() };
    let store = FakeStore::over(&memory, profile);
    let backend = RecordBackend::with_store(store.clone());
    let request = request().with_op_timeout(Duration::from_secs(60));
    let acquiring = tokio::spawn(async move { backend.acquire(&request).await });
    while !acquiring.is_finished() {
        clock.advance(Duration::from_millis(50));
        tokio::task::yield_now().await;
    }
    let error = acquiring.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("the store confirmed no write"), "there is no other client to blame: {error}");
    // Without pauses, the client would send 60 writes.
    let writes = store.writes();
    assert!((10..30).contains(&writes), "{writes} writes in a minute");
}

#[tokio::test]
async fn client_that_finds_the_queue_full_only_reads() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let holder = acquire_now(&memory, &request()).await;
    let store = FakeStore::over(&memory, Profile { max_queue: Some(3), ..Profile::default() });
    let waiters: Vec<_> = (0..6)
        .map(|_| {
            let backend = RecordBackend::with_store(store.clone());
            tokio::spawn(async move {
                let Attempt::Acquired(lease) = backend.acquire(&request()).await.unwrap() else { panic!() };
                lease.release(answer_by(&backend)).await.unwrap();
            })
        })
        .collect();
    // All six clients first try to create the record. Then three of them join the queue.
    while store.writes() < 9 {
        tokio::task::yield_now().await;
    }
    for polls in 1..=3 {
        clock.advance(Duration::from_secs(1));
        while store.reads() < 3 * polls {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(requests(&store), (9, 9));
    assert_eq!(memory.inspect(request().key()).await.unwrap().waiters.unwrap().len(), 3);
    holder.release(answer_by(&memory)).await.unwrap();
    while !waiters.iter().all(JoinHandle::is_finished) {
        clock.advance(Duration::from_millis(100));
        tokio::task::yield_now().await;
    }
    for waiter in waiters {
        waiter.await.unwrap();
    }
}

#[tokio::test]
async fn hand_over_only_wakes_the_next_waiter() {
    let memory = Memory::new();
    let holder = acquire_now(&memory, &request()).await;
    let stores: Vec<_> = (0..3).map(|_| counting(&memory)).collect();
    let mut waiters = Vec::new();
    for store in &stores {
        let backend = RecordBackend::with_store(store.clone());
        waiters.push(tokio::spawn(async move { backend.acquire(&request()).await.unwrap() }));
        until_queued(&memory, waiters.len()).await;
    }
    let mut expected: Vec<_> = stores.iter().map(requests).collect();
    holder.release(answer_by(&memory)).await.unwrap();
    assert!(matches!(waiters.remove(0).await.unwrap(), Attempt::Acquired(_)));
    // The next waiter reads the record once. The other waiters send no requests.
    expected[0].0 += 1;
    assert_eq!(stores.iter().map(requests).collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn waiter_notices_a_hand_over_whose_reply_was_lost() {
    // The clock does not advance, so only a notification can wake the waiter.
    let memory = Memory::with_clock(Clock::manual());
    let store = counting(&memory);
    let backend = RecordBackend::with_store(store.clone());
    let holder = acquire_now(&backend, &request()).await;
    let waiter = backend.clone();
    let waiter = tokio::spawn(async move { waiter.acquire(&request()).await.unwrap() });
    until_queued(&memory, 1).await;
    store.break_next_write();
    holder.release(answer_by(&backend)).await.unwrap_err();
    assert!(matches!(waiter.await.unwrap(), Attempt::Acquired(_)));
}

#[tokio::test]
async fn release_also_withdraws_an_acquisition_in_doubt() {
    let memory = Memory::new();
    let store = counting(&memory);
    let locks = dlock_core::Locks::new(RecordBackend::with_store(store.clone())).unwrap();
    store.break_next_write();
    let guard = locks.lock("a").acquire().await.expect("the request is repeated under the same id");
    let swaps = store.writes();
    guard.release().await.unwrap();
    locks.close().await.unwrap();
    assert!(store.writes() >= swaps + 2, "one swap releases, and one withdraws");
    assert!(memory.is_empty());
}

#[test]
fn loss_is_reported_outside_of_any_runtime() {
    let clock = Clock::manual();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locks = runtime.block_on(async { dlock_core::Locks::new(Memory::with_clock(clock.clone())) }).unwrap();
    let guard = locks.lock("a").acquire().now_or_never().expect("memory answers at once").unwrap();
    let mut lost = Box::pin(guard.lost());
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(lost.as_mut().poll(&mut context).is_pending());
    clock.advance(Duration::from_secs(31));
    assert!(lost.as_mut().poll(&mut context).is_ready());
}

/// Lets the manual clock run. Needs tokio's paused time.
async fn pass(clock: &Clock, seconds: u32) {
    for _ in 0..seconds * 10 {
        clock.advance(Duration::from_millis(100));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Starts a client that holds the lock this often, for 300 ms each time.
fn take_turns(store: FakeStore, turns: usize) -> JoinHandle<()> {
    let backend = RecordBackend::with_store(store);
    tokio::spawn(async move {
        for _ in 0..turns {
            let Attempt::Acquired(lease) = backend.acquire(&request()).await.unwrap() else { panic!() };
            backend.clock().sleep(Duration::from_millis(300)).await;
            lease.release(answer_by(&backend)).await.unwrap();
        }
    })
}

#[tokio::test(start_paused = true)]
async fn where_size_costs_money_only_sixteen_standbys_queue() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let leader = acquire_now(&memory, &request().with_ttl(Ttl::new(Duration::from_secs(600)).unwrap())).await;
    let store = FakeStore::over(&memory, Profile { charges_by_size: true, ..Profile::default() });
    let standbys: Vec<_> = (0..30).map(|_| take_turns(store.clone(), 1)).collect();
    pass(&clock, 30).await;
    assert_eq!(memory.inspect(request().key()).await.unwrap().waiters.unwrap().len(), 16);
    leader.release(answer_by(&memory)).await.unwrap();
    pass(&clock, 15).await;
    for standby in standbys {
        standby.now_or_never().expect("each standby is served").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_keep_a_queue_long_do_not_keep_a_thrifty_one_out() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let _crowd: Vec<_> = (0..24).map(|_| take_turns(counting(&memory), usize::MAX)).collect();
    pass(&clock, 1).await;
    let thrifty = take_turns(FakeStore::over(&memory, Profile { charges_by_size: true, ..Profile::default() }), 1);
    pass(&clock, 20).await;
    thrifty.now_or_never().expect("the client is served").unwrap();
}
