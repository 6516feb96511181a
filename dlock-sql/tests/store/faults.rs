//! Tests server restarts, broken connections and connection poolers.
#![allow(clippy::unwrap_used)]

use crate::common::{self, Server, connect};
use dlock_core::backend::{LockBackend, Wake};
use dlock_core::{Clock, Locks};
use dlock_fixtures::{PgBouncer, wait_until};
use dlock_sql::{PostgresBackend, PostgresStore};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(30);

/// Restarts the server while one client holds ten locks and another client is waiting for them.
async fn holders_and_waiters_survive_a_restart(mut server: Server) {
    let url = format!("{}?create=true", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let mut held = Vec::new();
    let mut waiting = Vec::new();
    for number in 0..10 {
        let key = format!("k/{number}");
        held.push(one.lock(&*key).acquire().await.unwrap());
        waiting.push(tokio::spawn(two.lock(&*key).acquire()));
        while one.inspect(&key).await.unwrap().waiters.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    }
    let restarted = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    });
    let _server = restarted.await.unwrap();
    for guard in held {
        assert!(guard.is_valid());
        let token = guard.token();
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()), "a waiter got a lock that is held");
        guard.release().await.unwrap();
        let next = tokio::time::timeout(SOON, waiting.remove(0)).await.unwrap().unwrap().unwrap();
        assert!(next.token() > token);
        next.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_and_waiters_survive_a_restart_of_postgres() {
    holders_and_waiters_survive_a_restart(Server::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_and_waiters_survive_a_restart_of_mariadb() {
    holders_and_waiters_survive_a_restart(Server::mariadb()).await;
}

/// Returns how long the waiter takes to get the lock after a release.
async fn hand_over(one: &Locks, two: &Locks, before_release: impl FnOnce()) -> Duration {
    let guard = one.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(two.lock("k").acquire());
    while one.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    before_release();
    let begun = Clock::system().now();
    guard.release().await.unwrap();
    let next = tokio::time::timeout(SOON, waiting).await.unwrap().unwrap().unwrap();
    let took = Clock::system().now().since(begun);
    next.release().await.unwrap();
    took
}

/// Returns the PIDs of the server processes that notify clients.
fn listeners(server: &Server) -> Vec<i32> {
    let pids = server.sql("SELECT pid FROM pg_stat_activity WHERE application_name = 'dlock-listener' ORDER BY pid");
    pids.lines().map(|pid| pid.parse().unwrap()).collect()
}

/// A client listens while it waits. Both wait for another lock until the returned value is dropped.
async fn make_both_listen(server: &Server, one: &Locks, two: &Locks) -> impl Sized + use<> {
    assert!(listeners(server).is_empty(), "a client listens before it has waited");
    let holder = connect(&server.url()).await.unwrap().lock("other").acquire().await.unwrap();
    let waiters: tokio::task::JoinSet<_> = [one, two].map(|locks| locks.lock("other").acquire()).into_iter().collect();
    let sql =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'dlock-listener' AND query LIKE '%is_primary%'";
    tokio::task::block_in_place(|| wait_until("both clients listen", SOON, || server.sql(sql) == "2"));
    (waiters, holder)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_connection_for_notifications_is_replaced() {
    let server = Server::postgres();
    let url = format!("{}?create=true", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let _waiting = make_both_listen(&server, &one, &two).await;
    let cut = || {
        server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'dlock-listener'")
    };
    for _ in 0..3 {
        let before = listeners(&server);
        assert_eq!(before.len(), 2, "each client listens on one connection");
        cut();
        wait_until("both clients listen again", SOON, || {
            let now = listeners(&server);
            now.len() == 2 && now.iter().all(|pid| !before.contains(pid))
        });
        // Without a notification, the waiter would read the lock again after five seconds.
        let took = hand_over(&one, &two, || {}).await;
        assert!(took < Duration::from_secs(3), "[delay] the hand-over took {took:?}");
    }
    // The connections break before each release, so the notifications are lost. After reconnecting, the waiter reads
    // the lock again.
    for _ in 0..5 {
        let took = hand_over(&one, &two, || drop(cut())).await;
        assert!(took < Duration::from_secs(4), "[delay] the hand-over took {took:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_connection_for_notifications_is_replaced() {
    let server = Server::postgres();
    let url = format!("{}?create=true&op_timeout=3s", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let _waiting = make_both_listen(&server, &one, &two).await;
    let stopped = listeners(&server);
    assert_eq!(stopped.len(), 2);
    let signal = |signal| stopped.iter().for_each(|pid| kill_process(Pid::from_raw(*pid).unwrap(), signal).unwrap());
    // A stopped process keeps its connection open, and never replies.
    signal(Signal::STOP);
    wait_until("both clients listen on another connection", SOON, || listeners(&server).len() == 4);
    let took = hand_over(&one, &two, || {}).await;
    assert!(took < Duration::from_secs(3), "[delay] the hand-over took {took:?}");
    signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_is_detected_and_may_restart() {
    let server = Server::postgres();
    let mut pooler = PgBouncer::start(server.port(), 2);
    let backend =
        async |url: String| PostgresBackend::with_store(PostgresStore::connect(&url.parse().unwrap()).await.unwrap());
    assert_eq!(backend(format!("{}?create=true", server.url())).await.capabilities().wake, Wake::Event);
    let begun = Clock::system().now();
    let pooled = backend(pooler.url()).await;
    assert!(matches!(pooled.capabilities().wake, Wake::Poll(_)));
    let took = Clock::system().now().since(begun);
    assert!(took < Duration::from_secs(4), "[delay] the pooler was detected after {took:?}");
    let locks = Locks::new(pooled).unwrap();
    let other = connect(&format!("{}?pooler=true", pooler.url())).await.unwrap();
    // These characters are special in SQL.
    for key in [r"it's", r"\'; DROP TABLE dlock_locks; --", "$1 $2", "E'\\x41'", "%s{}"] {
        let guard = locks.lock(key).label(key).acquire().await.unwrap();
        assert_eq!(other.inspect(key).await.unwrap().holders[0].label.as_deref(), Some(key));
        assert!(other.lock(key).try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
    }
    let guard = locks.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(other.lock("k").acquire());
    let port: u16 = pooler.url().rsplit_once(':').unwrap().1.split('/').next().unwrap().parse().unwrap();
    let ready = move || std::net::TcpStream::connect((std::net::Ipv4Addr::LOCALHOST, port)).is_ok();
    tokio::task::block_in_place(|| pooler.server().restart(ready));
    assert!(guard.is_valid());
    guard.release().await.unwrap();
    tokio::time::timeout(SOON, waiting).await.unwrap().unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_that_resembles_a_direct_connection_keeps_its_sessions_as_they_are() {
    let server = Server::postgres();
    let like_driver = "timezone=UTC datestyle=ISO";
    for (settings, is_detected) in [(like_driver, true), (&format!("{like_driver} application_name=dlock"), false)] {
        let pooler = PgBouncer::start_with(server.port(), 1, settings);
        let application = sqlx::postgres::PgConnectOptions::new_without_pgpass().extra_float_digits(None);
        let port = pooler.url().rsplit_once(':').unwrap().1.trim_end_matches("/test").parse().unwrap();
        let application = application.host("127.0.0.1").port(port).username("postgres").database("test");
        let application = sqlx::PgPool::connect_lazy_with(application);
        let own = "PREPARE own AS SELECT 1; SELECT pg_advisory_lock_shared(7)";
        sqlx::raw_sql(own).execute(&application).await.unwrap();

        let locks = connect(&format!("{}?create=true", pooler.url())).await.unwrap();
        assert_eq!(locks.capabilities().wake != Wake::Event, is_detected, "{settings}");
        let guard = locks.lock("k").acquire().await.unwrap();
        let waiting = tokio::spawn(locks.lock("k").ttl(SOON * 2).acquire());
        while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
        guard.release().await.unwrap();
        waiting.await.unwrap().unwrap().release().await.unwrap();
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();

        // This comes before `close`, which cuts off a statement in flight. The pooler then replaces the session.
        let state = "SELECT concat_ws(' ', current_setting('plan_cache_mode'), current_setting('enable_seqscan'), \
                     (SELECT name FROM pg_prepared_statements WHERE name = 'own'), pg_advisory_unlock_shared(7))";
        let state = sqlx::raw_sql(state).fetch_one(&application).await.unwrap();
        assert_eq!(sqlx::Row::get::<String, _>(&state, 0), "auto on own t", "{settings}");
        locks.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn election_outlasts_a_database_that_accepts_no_connections() {
    use futures_util::StreamExt;
    let server = Server::postgres();
    server.sql("CREATE DATABASE app");
    let url = format!("{}/app?create=true&ttl=2s", server.url().rsplit_once('/').unwrap().0);
    let (terms, mut elected) = tokio::sync::mpsc::unbounded_channel();
    let mut candidates = tokio::task::JoinSet::new();
    for address in ["one", "two"] {
        let terms = terms.clone();
        let lead = move |held| {
            terms.send(held).unwrap();
            std::future::pending::<()>()
        };
        candidates.spawn(common::connect(&url).await.unwrap().election("leader").run(address, lead));
    }
    let first: dlock_core::Held = elected.recv().await.unwrap();
    let mut changes = common::connect(&url).await.unwrap().election("leader").changes();
    assert!(changes.next().await.unwrap().unwrap().is_some());
    server.sql("ALTER DATABASE app ALLOW_CONNECTIONS false");
    server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'app'");
    first.lost().await;
    while changes.next().await.unwrap().is_ok() {}
    tokio::time::sleep(Duration::from_secs(2)).await;
    server.sql("ALTER DATABASE app ALLOW_CONNECTIONS true");
    while !matches!(
        changes.next().await.expect("the observer goes on"),
        Ok(Some(leader)) if leader.token > Some(first.token())
    ) {}
    assert!(candidates.try_join_next().is_none(), "a candidate has given up");
}

#[tokio::test(flavor = "multi_thread")]
async fn first_call_succeeds_after_the_server_has_closed_the_idle_connection() {
    use futures_util::TryStreamExt;
    for server in Server::both() {
        let locks = connect(&format!("{}?create=true&pooler=true", server.url())).await.unwrap();
        let close = || match server {
            Server::Postgres(_) => {
                server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'dlock'")
            }
            Server::MariaDb(_) => server.sql(&server.sql(
                "SELECT CONCAT('KILL ', id, ';') FROM information_schema.processlist WHERE db = 'test' AND command = \
                 'Sleep'",
            )),
        };
        locks.inspect("k").await.unwrap();
        close();
        let guard = locks.lock("k").try_acquire().await.unwrap().unwrap();
        close();
        assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        close();
        guard.release().await.unwrap();
        assert!(!locks.inspect("k").await.unwrap().is_held());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the client checks an idle connection only after twelve seconds"]
async fn idle_connection_is_kept_alive_and_a_forgotten_one_is_replaced() {
    let server = Server::postgres();
    let gateways = [(); 2].map(|()| dlock_fixtures::Relay::to(server.port()));
    let client =
        async |index: usize| connect(&format!("{}?create=true", gateways[index].url(&server.url()))).await.unwrap();
    client(0).await.close().await.unwrap();
    let clients = [client(0).await, client(1).await];
    gateways[0].forget_connections();
    gateways[1].take_exchanges();
    tokio::time::sleep(Duration::from_secs(21)).await;
    assert_eq!(gateways[1].take_exchanges(), 1, "one ping in the background");
    clients[1].inspect("k").await.unwrap();
    assert_eq!(gateways[1].take_exchanges(), 1);
    clients[0].lock("k").try_acquire().await.unwrap().unwrap().release().await.unwrap();
}
