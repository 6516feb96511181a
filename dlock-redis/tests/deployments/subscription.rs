//! A server that refuses `SUBSCRIBE` costs no lock.

use crate::*;

fn subscribers(server: &RedisServer) -> usize {
    server.command(&["PUBSUB", "CHANNELS", "dlock:*"]).lines().count()
}

fn break_connections(server: &RedisServer) {
    for kind in ["pubsub", "normal"] {
        server.command(&["CLIENT", "KILL", "TYPE", kind]);
    }
}

/// Redis 7 accepts the subscription, so `cargo xtask test` also runs this test on Redis 8.
#[tokio::test(flavor = "multi_thread")]
async fn holder_keeps_its_locks_when_it_reconnects_to_a_full_server() {
    let server = RedisServer::start();
    let locks = connect(&format!("{}?ttl=3s", server.url())).await;
    let guards = [locks.lock("a").acquire().await.unwrap(), locks.lock("b").shared().acquire().await.unwrap()];
    server.expect_ok(&["CONFIG", "SET", "maxmemory", "1"]);
    break_connections(&server);
    for guard in &guards {
        tokio::time::timeout(PATIENCE, renewed(guard)).await.unwrap();
    }
    // An operator can still look, and learns why there is no new lock.
    let operator = connect(&server.url()).await;
    assert!(operator.inspect("a").await.unwrap().is_held());
    check_error(&operator.lock("c").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "memory is full");

    server.expect_ok(&["CONFIG", "SET", "maxmemory", "0"]);
    eventually("both clients have subscribed", async || subscribers(&server) == 2).await;
    for guard in guards {
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_polls_until_its_client_has_subscribed_again() {
    let server = RedisServer::start();
    let holder = connect(&server.url()).await;
    let guard = holder.lock("k").acquire().await.unwrap();
    let waiter = enqueue(&server.url(), "k").await;
    server.expect_ok(&["ACL", "SETUSER", "default", "-subscribe"]);
    break_connections(&server);
    let scripts = || {
        let statistics = server.command(&["INFO", "commandstats"]);
        let calls = statistics.split_once("cmdstat_evalsha:calls=").unwrap().1;
        calls.split_once(',').unwrap().0.parse::<u32>().unwrap()
    };
    let before = scripts();
    let begun = Instant::now();
    eventually("the waiter polls", async || scripts() >= before + 6).await;
    let took = begun.elapsed();
    guard.release().await.unwrap();
    let next = waiter.await.unwrap().unwrap();

    assert_eq!(subscribers(&server), 0);
    server.expect_ok(&["ACL", "SETUSER", "default", "+subscribe"]);
    eventually("both clients have subscribed", async || subscribers(&server) == 2).await;
    next.release().await.unwrap();
    // A subscribed waiter would ask every five seconds.
    assert!(took < Duration::from_secs(10), "[delay] six polls took {took:?}");
}
