//! Tests the keep-alives and the clean-up on a manual clock.

use crate::session::SessionBackend;
use crate::session::fake_store::{FakeStore, Op};
use crate::{Attempt, Clock, Effect, Error, ErrorKind, Lease, LockBackend, LockKey, LostCause, Request, Ttl};
use futures_util::FutureExt;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(30);

fn request(key: &str) -> Request {
    Request::new(LockKey::new(key).unwrap()).with_ttl(Ttl::new(TTL).unwrap())
}

async fn try_acquire(backend: &SessionBackend<FakeStore>, request: &Request) -> Arc<dyn Lease> {
    match backend.try_acquire(request).await.unwrap() {
        Attempt::Acquired(lease) => lease,
        Attempt::Held(info) => panic!("the lock is held: {info:?}"),
    }
}

#[tokio::test]
async fn unneeded_entry_is_deleted_within_a_ttl() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), Duration::from_secs(5));
    let lease = try_acquire(&backend, &request("held")).await;
    let unneeded = request("unneeded");
    // A late request adds an entry after its caller has given up.
    let unneeded = store.change(|state| state.add(state.entries[0].0, &unneeded));
    for _ in 0..4 {
        assert!(clock.now() < lease.deadline().at());
        let before = lease.deadline().at();
        clock.advance(TTL / 3);
        lease.deadline().moved(before).await;
    }
    store.wait_until(|state| !state.has(&unneeded.name)).await;
    assert!(backend.inspect(&LockKey::new("held").unwrap()).await.unwrap().is_held());
}

#[tokio::test]
async fn clean_up_does_not_overtake_a_release() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), TTL);
    let lease = try_acquire(&backend, &request("held")).await;
    // The release arrives when the clean-up has deleted this entry.
    store.change(|state| state.add(state.entries[0].0, &request("unneeded")));
    store.change(|state| state.delays_delete_of = Some(lease.holder()));
    let pass_time = async {
        for _ in 0..4 {
            let before = lease.deadline().at();
            clock.advance(TTL / 3);
            lease.deadline().moved(before).await;
        }
        std::future::pending().await
    };
    let released = tokio::select! {
        biased;
        released = lease.release(clock.now() + 10 * TTL) => released,
        never = pass_time => never,
    };
    assert_eq!(released.unwrap(), crate::Release::Released);
}

#[tokio::test]
async fn full_session_is_followed_by_another_that_ends_when_it_is_empty() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), TTL);
    let first = try_acquire(&backend, &request("long 1")).await;
    let kept = try_acquire(&backend, &request("long 2")).await;
    let third = request("long 3");
    let _third = try_acquire(&backend, &third).await;
    let last_session = || store.state().entries.last().unwrap().0;
    let second_session = last_session();
    assert_eq!(store.state().count(Op::Open), 2);

    // The first session has room again, but only for new requests.
    first.release(clock.now() + TTL).await.unwrap();
    assert_eq!(
        backend.0.need_entry(&third, &third.holder(), clock.now() + TTL).await.unwrap().session.handle,
        second_session
    );
    let _fourth = try_acquire(&backend, &request("long 4")).await;
    assert_ne!(last_session(), second_session);
    backend.withdraw(&third).await.unwrap();
    assert_eq!(store.state().entries.len(), 2);

    let second = backend.0.all().pop().unwrap();
    while store.state().ended_sessions.is_empty() {
        let before = [kept.deadline().at(), second.deadline.at()];
        clock.advance(TTL / 3);
        kept.deadline().moved(before[0]).await;
        if !second.has_ended() {
            second.deadline.moved(before[1]).await;
        }
    }
    assert_eq!(store.state().ended_sessions, HashSet::from([second_session]));
    assert_eq!(kept.deadline().cause(), None);
}

#[tokio::test]
async fn refusals_end_neither_the_keep_alives_nor_the_attempts_to_end_a_session() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), TTL);
    let lease = try_acquire(&backend, &request("a")).await;
    let refuse_thrice = async |request, first_after| {
        store.fail(&[Op::KeepAlive, Op::End], ErrorKind::Unauthorized);
        for (pause, count) in [(first_after, 1), (Duration::from_secs(1), 2), (Duration::from_secs(1), 3)] {
            clock.advance(pause);
            store.wait_until(|state| state.count(request) == count).await;
        }
        store.recover();
        clock.advance(Duration::from_secs(1));
    };
    let before = lease.deadline().at();
    refuse_thrice(Op::KeepAlive, TTL / 3).await;
    lease.deadline().moved(before).await;
    assert!(lease.deadline().at() > before);
    refuse_thrice(Op::End, TTL).await;
    store.wait_until(|state| state.entries.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn outage_is_one_warning_and_none_for_a_session_without_locks() {
    for is_held in [true, false] {
        let store = FakeStore::new();
        let clock = Clock::manual();
        let backend = SessionBackend::new(store.clone(), clock.clone(), TTL);
        let lease = try_acquire(&backend, &request("a")).await;
        if !is_held {
            lease.release(clock.now() + TTL).await.unwrap();
        }
        store.fail(&[Op::KeepAlive, Op::End], ErrorKind::Unauthorized);
        crate::simulation::events::warnings();
        for _ in 0..60 {
            clock.advance(TTL / 30);
            tokio::time::sleep(TTL).await;
        }
        assert!(store.state().count(Op::KeepAlive) > 10);
        assert_eq!(crate::simulation::events::warnings().len(), usize::from(is_held));
    }
}

/// Lets the session's task run after each twentieth of a second. Returns the least time that the lease had left.
async fn pass(clock: &Clock, time: Duration, lease: &dyn Lease) -> Duration {
    let end = clock.now() + time;
    let mut least = Duration::MAX;
    while clock.now() < end {
        tokio::time::sleep(TTL).await;
        clock.advance(Duration::from_millis(50));
        least = least.min(lease.deadline().at().since(clock.now()));
    }
    least
}

async fn hold_with_confirmations(ttl: Duration) -> (FakeStore, Clock, SessionBackend<FakeStore>, Arc<dyn Lease>) {
    let store = FakeStore::new();
    store.change(|state| state.confirmation_delay = Some(Duration::from_millis(1_200)));
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), Duration::from_secs(5));
    let lease = try_acquire(&backend, &request("a").with_ttl(Ttl::new(ttl).unwrap())).await;
    (store, clock, backend, lease)
}

/// ZooKeeper's driver gives a silent server up after a fifth of the TTL, and may then wait for the same one again.
#[tokio::test(start_paused = true)]
async fn change_of_servers_leaves_a_third_of_the_ttl() {
    for ttl in [10, 15, 20].map(Duration::from_secs) {
        for start in (0..60).map(|tenths| Duration::from_millis(100) * tenths) {
            let (store, clock, _backend, lease) = hold_with_confirmations(ttl).await;
            pass(&clock, start, &*lease).await;
            store.change(|state| state.is_silent = true);
            pass(&clock, ttl * 9 / 40, &*lease).await;
            store.change(|state| state.lost_connections += 1);
            pass(&clock, ttl / 5, &*lease).await;
            store.change(|state| state.is_silent = false);
            let least = pass(&clock, ttl / 2, &*lease).await;
            assert!(least > ttl / 3, "{least:?} of {ttl:?} after a silence from {start:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn session_without_locks_does_not_prepare_for_a_change_of_servers() {
    let ttl = Duration::from_secs(15);
    let (store, clock, _backend, lease) = hold_with_confirmations(ttl).await;
    lease.release(clock.now() + ttl).await.unwrap();
    pass(&clock, 2 * ttl, &*lease).await;
    let count = store.state().count(Op::KeepAlive);
    assert!((6..=10).contains(&count), "{count} keep-alives");
}

#[tokio::test]
async fn panic_while_a_session_is_opened_is_no_outage() {
    let store = FakeStore::new();
    store.change(|state| state.panics_in_open = true);
    let backend = SessionBackend::new(store, Clock::manual(), Duration::from_secs(5));
    let error = backend.try_acquire(&request("a")).await.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("panicked"), "{error}");
}

#[tokio::test]
async fn request_that_is_repeated_in_a_new_session_gets_a_new_id() {
    let store = FakeStore::new();
    let backend = SessionBackend::new(store, Clock::manual(), Duration::from_secs(5));
    // The reply to an earlier call was lost, and the current session has no record of that call.
    let request = request("a");
    let old_id = request.holder();
    request.record_effect(&Error::no_answer(Effect::Unknown));
    assert_ne!(try_acquire(&backend, &request).await.holder(), old_id);
    assert_eq!(request.take_old_ids(), [old_id], "the client must cancel the earlier call");
}

#[tokio::test]
async fn lock_is_lost_at_its_deadline_without_answered_keep_alives() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), Duration::from_secs(5));
    let lease = try_acquire(&backend, &request("a")).await;
    let deadline = lease.deadline().at();
    store.change(|state| state.is_silent = true);
    clock.advance(TTL / 2);
    assert_eq!(lease.deadline().at(), deadline);
    clock.advance(TTL / 2);
    assert_eq!(lease.deadline().ended().await, LostCause::Expired);
    // The client itself ends the session in the store, so that other clients don't have to wait.
    store.wait_until(|state| state.entries.is_empty()).await;
    store.change(|state| state.is_silent = false);
    let next = try_acquire(&backend, &request("a")).await;
    assert!(next.token() > lease.token() && next.deadline().at() > clock.now());
}

#[tokio::test]
async fn caller_waits_for_the_keep_alive_task_and_sends_no_keep_alive() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), Duration::from_secs(5));
    let _held = try_acquire(&backend, &request("a")).await;
    store.change(|state| state.is_silent = true);
    clock.advance(TTL * 3 / 4);
    store.wait_until(|state| state.count(Op::KeepAlive) == 1).await;
    let next = request("b");
    let mut acquiring = backend.try_acquire(&next);
    assert!((&mut acquiring).now_or_never().is_none(), "granted with too little time left");
    store.change(|state| state.is_silent = false);
    assert!(matches!(acquiring.await.unwrap(), Attempt::Acquired(_)));
    assert_eq!(store.state().count(Op::KeepAlive), 1);
}

#[tokio::test]
async fn session_is_ended_in_the_store_after_an_outage_of_many_ttls() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock.clone(), Duration::from_secs(5));
    let _lost = try_acquire(&backend, &request("a")).await;
    store.change(|state| state.is_silent = true);
    store.fail(&[Op::End], ErrorKind::Unavailable);
    for tries in 0..5 {
        store.wait_until(|state| state.count(Op::End) == tries).await;
        clock.advance(TTL);
    }
    store.recover();
    store.wait_until(|state| state.entries.is_empty()).await;
}

#[tokio::test]
async fn session_that_opens_after_its_caller_has_left_serves_the_next_caller() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let backend = SessionBackend::new(store.clone(), clock, Duration::from_secs(5));
    store.change(|state| state.is_silent = true);
    assert!(backend.try_acquire(&request("a")).now_or_never().is_none());
    store.wait_until(|state| state.count(Op::Open) == 1).await;
    store.change(|state| state.is_silent = false);
    try_acquire(&backend, &request("a")).await;
    assert_eq!(store.state().count(Op::Open), 1);
}

#[tokio::test]
async fn waiter_whose_session_ended_queues_again_under_a_new_id() {
    let store = FakeStore::new();
    let client = || SessionBackend::new(store.clone(), Clock::system(), Duration::from_secs(5));
    let one = client();
    let two = client();
    let lease = try_acquire(&one, &request("a")).await;
    let waiting = request("a");
    let old_id = waiting.holder();
    let waiter = tokio::spawn({
        let waiting = waiting.clone();
        async move { two.acquire(&waiting).await }
    });
    store.wait_until(|state| state.entries.len() == 2).await;
    store.change(|state| state.end_session(state.entries[1].0));
    store.wait_until(|state| state.entries.len() == 2).await;
    assert_ne!(waiting.holder(), old_id);
    assert!(!waiter.is_finished(), "two clients hold the lock");
    lease.release(one.clock().now() + TTL).await.unwrap();
    let Attempt::Acquired(next) = waiter.await.unwrap().unwrap() else { panic!("the request was not cancelled") };
    assert_eq!((next.holder(), next.deadline().cause()), (waiting.holder(), None));
}

#[tokio::test]
async fn silence_while_a_session_opens_is_an_unanswered_request() {
    let store = FakeStore::new();
    let clock = Clock::manual();
    let request = request("a");
    let limit = request.op_timeout();
    let backend = SessionBackend::new(store.clone(), clock.clone(), 2 * limit);
    store.change(|state| state.is_silent = true);
    let (acquired, ()) = tokio::join!(backend.acquire(&request), async {
        store.wait_until(|state| state.count(Op::Open) == 1).await;
        clock.advance(limit);
    });
    let error = acquired.unwrap_err();
    assert!(error.is_unanswered(limit, limit) && error.effect() == Effect::NotApplied, "{error:?}");
}
