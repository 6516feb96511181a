//! Replicas: an address that leads to one, and `wait_replicas`, with which a grant counts only when they have it.

use crate::*;
use dlock_core::backend::{Attempt, LockBackend, Release, Request};
use dlock_core::{Effect, LockKey};
use dlock_fixtures::Relay;
use dlock_redis::RedisBackend;
use futures_util::StreamExt;

/// A primary and its replica. The replication goes through a relay, so that a test can hold it back.
struct Pair {
    primary: RedisServer,
    replica: RedisServer,
    replication: Relay,
}

impl Pair {
    async fn start() -> Self {
        let [primary, replica] = [(); 2].map(|()| RedisServer::start_for_replication(&RedisOptions::default(), &[]));
        let replication = Relay::to(primary.port());
        replica.expect_ok(&["REPLICAOF", "127.0.0.1", &replication.port().to_string()]);
        // After the first copy, the primary streams its writes only once the replica has acknowledged the copy.
        eventually("the replica confirms writes", async || {
            let mut write = redis::pipe();
            write.cmd("SET").arg(&["probe", ""]).ignore().cmd("WAIT").arg(&[1, 100]);
            blocking(|| write.query::<(u8,)>(&mut raw(&primary)).unwrap() == (1,))
        })
        .await;
        Self { primary, replica, replication }
    }

    async fn backend(&self, parameters: &str) -> RedisBackend {
        RedisBackend::connect(&format!("{}?{parameters}", self.primary.url()).parse().unwrap()).await.unwrap()
    }
}

fn request(key: &str) -> Request {
    Request::new(LockKey::new(key).unwrap()).with_op_timeout(PATIENCE)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_gives_a_held_lock_away_only_without_wait_replicas() {
    let pair = Pair::start().await;
    let careful = pair.backend("wait_replicas=1&op_timeout=10s").await;
    let careless = pair.backend("").await;
    assert!(matches!(careful.try_acquire(&request("before")).await.unwrap(), Attempt::Acquired(_)));
    pair.replication.forget_connections();
    let Attempt::Acquired(first) = careless.try_acquire(&request("careless")).await.unwrap() else { panic!("held") };
    let error = careful.try_acquire(&request("careful")).await.unwrap_err();
    check_error(&error, ErrorKind::Unavailable, "wait_replicas");
    assert_eq!(error.effect(), Effect::NotApplied);
    assert_eq!(pair.primary.command(&["EXISTS", "careful"]), "0", "the grant was not undone");

    pair.replica.expect_ok(&["REPLICAOF", "NO", "ONE"]);
    let locks = connect(&pair.replica.url()).await;
    assert!(locks.lock("before").try_acquire().await.unwrap().is_none());
    let second = locks.lock("careless").try_acquire().await.unwrap().expect("the control has two holders");
    assert!(careless.clock().now() < first.deadline().at() && second.token() > first.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_replica_no_deadline_moves_and_no_waiter_gets_the_lock() {
    let pair = Pair::start().await;
    let backend = pair.backend("wait_replicas=1").await;
    let soon = || backend.clock().now() + PATIENCE;
    let Attempt::Acquired(lease) = backend.try_acquire(&request("k")).await.unwrap() else { panic!("held") };
    let granted = lease.deadline().at();
    lease.renew(soon()).await.unwrap();
    let deadline = lease.deadline().at();
    assert!(deadline > granted);
    let waiter = tokio::spawn({
        let backend = backend.clone();
        async move { backend.acquire(&request("k")).await }
    });
    eventually("the waiter is in the queue", async || pair.primary.command(&["LLEN", "{k}\tqueue"]) == "1").await;

    pair.replication.forget_connections();
    check_error(&lease.renew(soon()).await.unwrap_err(), ErrorKind::Unavailable, "0 of 1");
    assert_eq!(lease.deadline().at(), deadline);
    // Answers that grant nothing need no replica.
    assert!(matches!(backend.try_acquire(&request("k")).await.unwrap(), Attempt::Held(_)));
    assert_eq!(lease.release(soon()).await.unwrap(), Release::Released);
    check_error(&waiter.await.unwrap().unwrap_err(), ErrorKind::Unavailable, "wait_replicas");
    assert_eq!(pair.primary.command(&["EXISTS", "k"]), "0", "the hand-over was not undone");

    // The replica connects again.
    assert_eq!(pair.replica.command(&["CLIENT", "KILL", "TYPE", "master"]), "1");
    let again = request("k");
    eventually("locks work again", async || matches!(backend.try_acquire(&again).await, Ok(Attempt::Acquired(_))))
        .await;
    assert_eq!(pair.replica.command(&["EXISTS", "k"]), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_share_a_wait() {
    let pair = Pair::start().await;
    let backend = pair.backend("wait_replicas=1&op_timeout=30s").await;
    pair.primary.expect_ok(&["CONFIG", "RESETSTAT"]);
    let requests: Vec<_> = (0..300).map(|n| request(&format!("k{n}"))).collect();
    for attempt in futures_util::future::join_all(requests.iter().map(|request| backend.try_acquire(request))).await {
        assert!(matches!(attempt.unwrap(), Attempt::Acquired(_)));
    }
    assert_eq!(pair.replica.command(&["KEYS", "k*"]).lines().count(), 300);
    let statistics = pair.primary.command(&["INFO", "commandstats"]);
    let waits: u32 =
        statistics.split_once("cmdstat_wait:calls=").unwrap().1.split(',').next().unwrap().parse().unwrap();
    assert!(waits < 150, "{waits} WAIT commands");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_note_counts_only_when_the_replica_has_it() {
    let pair = Pair::start().await;
    let backend = pair.backend("wait_replicas=1&op_timeout=10s").await;
    let notes = backend.notes().unwrap();
    let [first, second] = ["a", "b"].map(|name| LockKey::new(name).unwrap());
    assert!(notes.swap_note(&first, None, "done").await.unwrap());
    assert_eq!(pair.replica.command(&["GET", "a\tnote"]), "note|done");
    pair.replication.forget_connections();
    let error = notes.swap_note(&second, None, "done").await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    check_error(&error, ErrorKind::Unavailable, "wait_replicas");
    check_error(&notes.read_note(&second).await.unwrap_err(), ErrorKind::Unavailable, "wait_replicas");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_a_lazy_client_that_outlast_an_outage_outlast_a_replica() {
    let pair = Pair::start().await;
    let address = Relay::to(pair.replica.port());
    let url = address.url(&pair.replica.url()) + "?lazy=true";
    let error = connect(&url).await.lock("k").try_acquire().await.unwrap_err();
    check_error(&error, ErrorKind::InvalidConfig, "the server is a replica");
    assert!(error.is_passing() && !error.is_retryable());
    let error = connect(&url).await.lock("k").wait_at_most(PATIENCE).acquire().await.unwrap_err();
    check_error(&error, ErrorKind::InvalidConfig, "the server is a replica");

    let locks = connect(&format!("{url}&wait_through_outages=true")).await;
    let mut leaders = locks.election("watched").changes();
    assert!(leaders.next().await.unwrap().unwrap_err().is_passing());
    let lock = |key| locks.lock(key).wait_at_most(PATIENCE);
    let job = locks.job("job").once_for("1").wait_at_most(PATIENCE);
    let calls = async {
        tokio::join!(
            lock("one").acquire(),
            locks.all([lock("a"), lock("b")]).acquire(),
            locks.any([lock("c"), lock("d")]).acquire(),
            locks.election("leader").campaign("here"),
            job.run(async |_| Ok::<_, Error>(())),
        )
    };
    let failover = async {
        let before = address.connections();
        eventually("the client has tried again", async || address.connections() > before + 5).await;
        address.lead_to(pair.primary.port());
    };
    let ((one, all, any, leader, job), ()) = tokio::join!(calls, failover);
    let errors = [one.err(), all.err(), any.err(), leader.err(), job.err()];
    assert!(errors.iter().all(Option::is_none), "{errors:?}");
    assert!(leaders.next().await.unwrap().unwrap().is_none());
}
