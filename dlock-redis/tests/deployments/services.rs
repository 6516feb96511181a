//! Services with their own rules for scripts, on a mock that applies these rules.

use crate::*;
use dlock_core::LockKey;
use dlock_core::backend::{LockBackend, Request};
use dlock_fixtures::RedisService;
use dlock_redis::RedisBackend;
use futures_util::StreamExt;

/// The tests in `same_as_record.rs` cover the other operations.
#[tokio::test(flavor = "multi_thread")]
async fn contention_listing_and_tickets_work_under_lua_5_4() {
    let service = RedisService::start(&[]);
    let locks = connect(&service.url()).await;
    let guard = locks.lock("k").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    assert!(connect(&service.url()).await.lock("k").try_acquire().await.unwrap().is_none());
    let waiter = enqueue(&service.url(), "k").await;
    guard.renewed(guard.valid_until()).await;
    guard.check().unwrap();
    assert_eq!(locks.list("").map(|info| info.unwrap().holders.len()).collect::<Vec<_>>().await, [1]);
    let token = guard.token();
    guard.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().token() > token);

    let backend = RedisBackend::connect(&service.url().parse().unwrap()).await.unwrap();
    let request = || Request::new(LockKey::new("parked").unwrap());
    let dlock_core::backend::Attempt::Acquired(lease) = backend.try_acquire(&request()).await.unwrap() else {
        panic!("the lock is free")
    };
    let parked = lease.park(&request()).await.unwrap().unwrap();
    assert!(backend.adopt(&request(), &parked).await.unwrap().unwrap().token() > lease.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn client_notifies_the_waiter_if_the_script_may_not() {
    let service = RedisService::start(&["PUBLISH"]);
    let mut raw = redis::Client::open(service.url()).unwrap().get_connection().unwrap();
    let mut messages = raw.as_pubsub();
    messages.set_read_timeout(Some(PATIENCE)).unwrap();
    let locks = connect(&service.url()).await;
    // A shared lock takes the script's long way, and many releases at once share a request.
    for (is_shared, count) in [(false, 1), (true, 1), (false, 10)] {
        let mut guards = Vec::new();
        let mut waiters = Vec::new();
        let mut ids = Vec::new();
        for key in (0..count).map(|number| format!("{is_shared}-{count}-{number}")) {
            let lock = if is_shared { locks.lock(&key).shared() } else { locks.lock(&key) };
            guards.push(lock.acquire().await.unwrap());
            waiters.push(enqueue(&service.url(), &key).await);
            ids.push(locks.inspect(&key).await.unwrap().waiters.unwrap()[0].id.to_string());
        }
        messages.psubscribe("dlock:*").unwrap();
        futures_util::future::try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
        while !ids.is_empty() {
            let notified: String = blocking(|| messages.get_message()).unwrap().get_payload().unwrap();
            ids.retain(|id| *id != notified);
        }
        for waiter in waiters {
            waiter.await.unwrap().unwrap().release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_that_a_script_may_not_run_is_named() {
    for command in ["TIME", "GET", "SET"] {
        let service = RedisService::start(&[command]);
        let error = connect(&service.url()).await.lock("k").try_acquire().await.unwrap_err();
        check_error(&error, ErrorKind::Unexpected, &format!("rejected the command {command},"));
    }
    let users = vec!["app on nopass ~* &* +@all -time".to_owned()];
    let server = RedisServer::start_with(&RedisOptions { users, ..RedisOptions::default() });
    let locks = connect(&format!("redis://app:any@127.0.0.1:{}", server.port())).await;
    check_error(
        &locks.lock("k").try_acquire().await.unwrap_err(),
        ErrorKind::Unauthorized,
        "rejected the command TIME,",
    );
}
