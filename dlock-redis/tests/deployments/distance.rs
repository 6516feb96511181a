//! Over a slow link, the first waiter's read stands at the server.

use crate::*;
use dlock_core::{Attempt, LockBackend, LockKey, Request, Ttl};
use dlock_fixtures::Relay;
use dlock_redis::RedisBackend;

fn blocked(server: &RedisServer) -> usize {
    server.command(&["CLIENT", "LIST"]).matches(" flags=b ").count()
}

fn distant(server: &RedisServer) -> String {
    Relay::slow(server.port(), Duration::from_millis(40)).url(&server.url())
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_the_lock_without_a_further_request_for_the_time_of_its_queue_entry() {
    let server = RedisServer::start();
    let url = distant(&server);
    let locks = connect(&url).await;
    let backend = RedisBackend::connect(&url.parse().unwrap()).await.unwrap();
    // The reply may be so late that the waiter asks again. That extends the lease to its TTL.
    eventually("a lease comes from the standing read", async || {
        let guard = locks.lock("k").acquire().await.unwrap();
        let token = guard.token();
        let request = Request::new(LockKey::new("k").unwrap()).with_ttl(Ttl::new(10 * PATIENCE).unwrap());
        let (attempt, ()) = tokio::join!(backend.acquire(&request), async {
            eventually("the read stands", async || blocked(&server) == 1).await;
            guard.release().await.unwrap();
        });
        let Attempt::Acquired(lease) = attempt.unwrap() else { panic!("held") };
        let in_store = Duration::from_millis(server.command(&["PTTL", "k"]).parse().unwrap());
        assert!(lease.token() > token && lease.deadline().at() <= backend.clock().now() + in_store);
        lease.release(backend.clock().now() + PATIENCE).await.unwrap();
        in_store <= Duration::from_secs(15)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bell_grants_nothing_and_a_release_without_it_still_wakes_the_waiter() {
    let server = RedisServer::start();
    let guard = connect(&server.url()).await.lock("k").acquire().await.unwrap();
    let waiter = enqueue(&distant(&server), "k").await;
    eventually("the read stands", async || blocked(&server) == 1).await;
    server.command(&["RPUSH", "{k}\tbell", ""]);
    eventually("the read stands again", async || blocked(&server) == 1).await;
    assert!(!waiter.is_finished());
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    eventually("the read has ended", async || blocked(&server) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn few_reads_stand_and_they_end_with_their_waiters() {
    let server = RedisServer::start();
    let holder = connect(&server.url()).await;
    let locks = connect(&format!("{}?ttl=2s", distant(&server))).await;
    let mut guards = Vec::new();
    let mut waiters = Vec::new();
    for key in (0..10).map(|number| number.to_string()) {
        guards.push(holder.lock(&key).acquire().await.unwrap());
        waiters.push(tokio::spawn(locks.lock(&key).acquire()));
    }
    eventually("four reads stand", async || blocked(&server) == 4).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(blocked(&server) <= 4);
    waiters.iter().for_each(JoinHandle::abort);
    eventually("the reads have ended", async || blocked(&server) == 0).await;
}
