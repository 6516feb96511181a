//! Tests how clients wait: at the gate or in the record's queue, and with how many connections.
#![allow(clippy::unwrap_used)]

mod common;

use common::{Server, connect};
use dlock_core::__private::gate::LONGEST_HOLD;
use dlock_core::backend::record::Record;
use dlock_core::{ErrorKind, LockGuard, Locks, Result};
use dlock_fixtures::{Relay, wait_until, warnings};
use futures_util::future::join_all;
use sqlx::{Connection, MySqlConnection, PgConnection};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, JoinSet, block_in_place};

const SOON: Duration = Duration::from_secs(30);
/// A client that has not reached the server yet is rightly overtaken. With this round trip, five grants take longer
/// than a busy machine delays a client.
const ROUND_TRIP: Duration = Duration::from_millis(50);

async fn queue_up(locks: &Locks) -> JoinHandle<Result<LockGuard>> {
    let waiters = async || locks.inspect("k").await.unwrap().waiters.unwrap().len();
    let before = waiters().await;
    let waiting = tokio::spawn(locks.lock("k").acquire());
    while waiters().await == before {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    waiting
}

async fn granted(waiting: JoinHandle<Result<LockGuard>>) -> LockGuard {
    tokio::time::timeout(SOON, waiting).await.unwrap().unwrap().unwrap()
}

fn wait_for(server: &Server, query: &str, expected: &str) {
    block_in_place(|| wait_until(query, SOON, || server.sql(query) == expected));
}

/// Counts the sessions that wait at a gate.
fn at_gate(server: &Server) -> &'static str {
    match server {
        Server::Postgres(_) => "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted",
        Server::MariaDb(_) => "SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'User lock'",
    }
}

/// Counts the sessions of the user `app`.
fn sessions(server: &Server) -> &'static str {
    match server {
        Server::Postgres(_) => "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'",
        Server::MariaDb(_) => "SELECT COUNT(*) FROM information_schema.processlist WHERE user = 'app'",
    }
}

/// Creates the table, and returns the URL of a user who may have `limit` connections.
async fn limited_user(server: &Server, limit: u32) -> String {
    connect(&format!("{}?create=true", server.url())).await.unwrap().close().await.unwrap();
    server.sql(&match server {
        Server::Postgres(_) => {
            format!("CREATE ROLE app LOGIN CONNECTION LIMIT {limit}; GRANT ALL ON dlock_locks TO app")
        }
        Server::MariaDb(_) => format!("CREATE USER app WITH MAX_USER_CONNECTIONS {limit}; GRANT ALL ON test.* TO app"),
    });
    server.url_as("app")
}

/// Takes the gate of the key `k` in a session of its own, as a client does, but keeps it until the returned value is
/// dropped.
async fn close_gate(server: &Server) -> Box<dyn Send> {
    match server {
        Server::Postgres(_) => {
            let mut session = PgConnection::connect(&server.url()).await.unwrap();
            let lock = "SELECT pg_advisory_lock(hashtextextended('k', 'dlock_locks'::regclass::oid::bigint))";
            sqlx::raw_sql(lock).execute(&mut session).await.unwrap();
            Box::new(session)
        }
        Server::MariaDb(_) => {
            let mut session = MySqlConnection::connect(&server.url()).await.unwrap();
            let lock = "DO GET_LOCK(CONCAT('dlock:', SHA2('test.dlock_locks/k', 224)), 30)";
            sqlx::raw_sql(lock).execute(&mut session).await.unwrap();
            Box::new(session)
        }
    }
}

async fn clients(url: &str, count: usize) -> Vec<Locks> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(connect(url).await.unwrap());
    }
    clients
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_orders_the_waiters_and_each_needs_one_connection() {
    for server in Server::both() {
        let clients = clients(&limited_user(&server, 100).await, 4).await;
        let gate = close_gate(&server).await;
        let mut waiters = Vec::new();
        for (index, locks) in clients.iter().enumerate() {
            waiters.push(tokio::spawn(locks.lock("k").label(r#"it's "$1" \ é"#).acquire()));
            wait_for(&server, at_gate(&server), &(index + 1).to_string());
        }
        assert_eq!(server.sql(sessions(&server)), "4");
        drop(gate);
        let mut last = None;
        for waiting in waiters {
            let guard = granted(waiting).await;
            assert!(last.replace(guard.token()) < Some(guard.token()));
            assert_eq!(clients[0].inspect("k").await.unwrap().holders[0].label.as_deref(), Some(r#"it's "$1" \ é"#));
            guard.release().await.unwrap();
        }
    }
}

/// Lets each client take the lock `k` in a loop. Returns the most grants to others that one call has waited for.
async fn most_grants_during_a_wait(clients: &[Locks]) -> usize {
    let grants = AtomicUsize::new(0);
    let take_turns = async |locks: &Locks| {
        let mut most = 0;
        while grants.load(Ordering::SeqCst) < 20 {
            let before = grants.load(Ordering::SeqCst);
            let guard = locks.lock("k").acquire().await.unwrap();
            most = most.max(grants.fetch_add(1, Ordering::SeqCst) - before);
            guard.release().await.unwrap();
        }
        most
    };
    join_all(clients.iter().map(take_turns)).await.into_iter().max().unwrap()
}

#[tokio::test]
async fn two_looping_clients_keep_their_order_without_a_warning() {
    warnings::take();
    for server in Server::both() {
        let relay = Relay::slow(server.port(), ROUND_TRIP);
        let clients = clients(&format!("{}?create=true&tls=disable", relay.url(&server.url())), 2).await;
        let most = most_grants_during_a_wait(&clients).await;
        assert_eq!(warnings::take(), "");
        assert!(most <= 4, "a waiter was overtaken {most} times");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_cold_keys_take_no_gate_and_leave_the_hot_key_its_order() {
    for server in Server::both() {
        let relay = Relay::slow(server.port(), ROUND_TRIP);
        let clients = clients(&format!("{}?create=true&tls=disable", relay.url(&server.url())), 2).await;
        let use_cold_keys = async |locks: Locks, task: usize| {
            for round in 0.. {
                let hold = async |_| tokio::time::sleep(Duration::from_millis(100)).await;
                locks.lock(format!("cold/{task}/{}", round % 3)).run(hold).await.unwrap();
            }
        };
        let mut cold: JoinSet<_> = (0..12).map(|task| use_cold_keys(clients[task % 2].clone(), task)).collect();
        // A client that still opens its connections is late.
        most_grants_during_a_wait(&clients).await;
        let most = most_grants_during_a_wait(&clients).await;
        assert!(most <= 4, "a waiter was overtaken {most} times");
        assert!(cold.try_join_next().is_none());
    }
}

#[tokio::test]
async fn a_refused_gate_is_reported_once_with_its_cause() {
    warnings::take();
    let server = Server::postgres();
    let clients = clients(&limited_user(&server, 100).await, 1).await;
    server.sql("REVOKE ALL ON FUNCTION pg_try_advisory_lock(bigint), pg_try_advisory_xact_lock(bigint) FROM public");
    warnings::take();
    for _ in 0..3 {
        clients[0].lock("k").acquire().await.unwrap().release().await.unwrap();
    }
    let text = warnings::take();
    assert!(text.lines().count() == 1 && text.contains("rejected") && text.contains("permission denied"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_writes_the_same_text_as_a_client() {
    for server in Server::both() {
        let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
        for _ in 0..3 {
            let guard = locks.lock("k").label("a label").acquire().await.unwrap();
            let text = server.sql("SELECT record FROM dlock_locks WHERE last_token > 0");
            assert_eq!(Record::decode(text.as_bytes()).unwrap().encode(), text);
            assert_eq!(
                server.sql("SELECT CONCAT(holders, last_token) FROM dlock_locks WHERE last_token > 0"),
                format!("a label{}", guard.token())
            );
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_still_waits_at_the_gate_takes_nothing_after_its_withdrawal() {
    for server in Server::both() {
        let clients = clients(&format!("{}?create=true", server.url()), 2).await;
        for has_row in [false, true] {
            let gate = close_gate(&server).await;
            let version = || server.sql("SELECT version FROM dlock_locks WHERE dlock_locks.key = 'k'");
            let before = version();
            assert_eq!(!before.is_empty(), has_row);
            let waiting = tokio::spawn(clients[0].lock("k").acquire());
            wait_for(&server, at_gate(&server), "1");
            waiting.abort();
            block_in_place(|| wait_until("the withdrawal", SOON, || version() != before));
            let withdrawn = version();
            drop(gate);
            // This session passes the gate after the abandoned request.
            drop(close_gate(&server).await);
            assert_eq!(version(), withdrawn);
        }
        clients[1].lock("k").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_at_the_gate_holds_no_lock_on_the_table() {
    for server in Server::both() {
        let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
        let gate = close_gate(&server).await;
        let waiting = tokio::spawn(locks.lock("k").acquire());
        wait_for(&server, at_gate(&server), "1");
        server.sql(match server {
            Server::Postgres(_) => "VACUUM FULL dlock_locks",
            Server::MariaDb(_) => "ALTER TABLE dlock_locks FORCE",
        });
        assert_eq!(server.sql(at_gate(&server)), "1", "the administrator has waited for the waiter");
        drop(gate);
        granted(waiting).await.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vacuum_full_beside_a_crowd_fails_no_acquisition() {
    let server = Server::postgres();
    let clients = clients(&format!("{}?create=true", server.url()), 16).await;
    let is_done = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let take_turns = |locks: &Locks| {
        let (lock, is_done) = (locks.lock("k"), is_done.clone());
        async move {
            while !is_done.load(std::sync::atomic::Ordering::SeqCst) {
                lock.run(async |_| tokio::time::sleep(Duration::from_millis(5)).await).await?;
            }
            Ok(())
        }
    };
    let crowd: tokio::task::JoinSet<Result<()>> = clients.iter().map(take_turns).collect();
    for _ in 0..5 {
        wait_for(&server, &format!("SELECT ({}) > 3", at_gate(&server)), "t");
        block_in_place(|| server.sql("VACUUM FULL dlock_locks"));
    }
    is_done.store(true, std::sync::atomic::Ordering::SeqCst);
    crowd.join_all().await.into_iter().for_each(Result::unwrap);
    for locks in clients {
        locks.close().await.unwrap();
    }
    // A session reports its counts when it ends.
    wait_for(&server, "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'dlock'", "0");
    assert_eq!(server.sql("SELECT sum(deadlocks) FROM pg_stat_database"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_at_the_gate_ends_before_the_servers_time_limit() {
    let server = Server::postgres();
    let url = limited_user(&server, 100).await;
    server.sql("ALTER ROLE app SET statement_timeout = '4s'");
    let relay = Relay::to(server.port());
    let locks = connect(&relay.url(&url)).await.unwrap();
    let _gate = close_gate(&server).await;
    for _ in 0..2 {
        let waiting = tokio::spawn(locks.lock("k").acquire());
        wait_for(&server, at_gate(&server), "1");
        granted(waiting).await.release().await.unwrap();
    }
    assert_eq!(relay.connections(), 1, "a wait has failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_gate_never_grants_and_delays_only_for_a_while() {
    let check = async |server: Server| {
        let clients = clients(&format!("{}?create=true&ttl=3s", server.url()), 2).await;
        let holder = clients[0].lock("k").label("first").ttl(SOON).acquire().await.unwrap();
        let gate = close_gate(&server).await;
        // With this TTL, the call is still at the gate when its time is up.
        let error = clients[1].lock("k").ttl(SOON).wait_at_most(Duration::from_secs(3)).acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::TimedOut && error.to_string().contains("first"), "{error}");
        let waiting = queue_up(&clients[1]).await;
        drop(gate);
        assert!(holder.is_valid() && !waiting.is_finished());
        holder.release().await.unwrap();
        granted(waiting).await.release().await.unwrap();
    };
    join_all(Server::both().map(check)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_takes_the_gate_from_a_client_that_has_gone_silent() {
    for server in Server::both() {
        let relay = Relay::to(server.port());
        let locks = connect(&format!("{}?create=true", relay.url(&server.url()))).await.unwrap();
        let gate = close_gate(&server).await;
        let waiting = tokio::spawn(locks.lock("k").acquire());
        wait_for(&server, at_gate(&server), "1");
        drop(gate);
        let _guard = granted(waiting).await;
        relay.forget_connections();
        tokio::time::timeout(Duration::from_secs(20), close_gate(&server)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_whose_server_has_no_room_still_renews_its_other_lock() {
    for server in Server::both() {
        let locks = connect(&limited_user(&server, 1).await).await.unwrap();
        // A wait at the gate would take ten seconds.
        let other = locks.lock("other").ttl(Duration::from_secs(8)).try_acquire().await.unwrap().unwrap();
        let _gate = close_gate(&server).await;
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        assert!(other.is_valid(), "the wait has taken the only connection");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_waits_leave_a_third_of_the_connections_free_and_give_theirs_back() {
    for server in Server::both() {
        let clients = clients(&limited_user(&server, 20).await, 8).await;
        let holder = clients[0].lock("k").acquire().await.unwrap();
        let mut waiters = Vec::new();
        for locks in &clients[1..] {
            waiters.push(queue_up(locks).await);
        }
        let is_modest = || server.sql(sessions(&server)).parse::<u32>().unwrap() <= 13;
        block_in_place(|| wait_until("a third of the connections is free", SOON, is_modest));
        holder.release().await.unwrap();
        for waiting in waiters {
            granted(waiting).await.release().await.unwrap();
        }
        wait_for(&server, sessions(&server), "8");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_polls_calms_down_behind_a_long_hold() {
    let server = Server::mariadb();
    let holder = connect(&format!("{}?create=true&pooler=true", server.url())).await.unwrap();
    let guard = holder.lock("k").ttl(SOON * 10).acquire().await.unwrap();
    server.sql(r#"UPDATE dlock_locks SET record = REGEXP_REPLACE(record, '"since":[0-9]+', '"since":1')"#);
    let relay = Relay::to(server.port());
    let waiting = queue_up(&connect(&format!("{}?tls=disable", relay.url(&server.url()))).await.unwrap()).await;
    relay.take_exchanges();
    let begun = Instant::now();
    block_in_place(|| wait_until("the standby polls", SOON, || relay.exchanges() >= 8));
    assert!(begun.elapsed() > Duration::from_secs(3), "eight requests in {:?}", begun.elapsed());
    guard.release().await.unwrap();
    let released = Instant::now();
    let _guard = granted(waiting).await;
    assert!(released.elapsed() < Duration::from_millis(1_500), "[delay] {:?}", released.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_finds_no_room_opens_no_second_connection() {
    let server = Server::postgres();
    let url = limited_user(&server, 2).await;
    let holder = connect(&server.url()).await.unwrap().lock("k").acquire().await.unwrap();
    // Over a slow line, the waiter's polls and its search for room overlap.
    let relay = Relay::slow(server.port(), Duration::from_millis(40));
    let waiting = tokio::spawn(connect(&format!("{}?tls=disable", relay.url(&url))).await.unwrap().lock("k").acquire());
    block_in_place(|| wait_until("the waiter polls", SOON, || relay.exchanges() > 40));
    assert_eq!(relay.connections(), 1);
    holder.release().await.unwrap();
    granted(waiting).await.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loop_does_not_starve_a_distant_client_without_a_gate() {
    let server = Server::postgres();
    // The wait grows with the square of the ratio of the round trips (rule E12). Without a relay for the near client,
    // that ratio would depend on the speed of the CPU.
    let near_relay = Relay::slow(server.port(), Duration::from_millis(2));
    let near = connect(&format!("{}?create=true", near_relay.url(&server.url()))).await.unwrap();
    let relay = Relay::slow(server.port(), Duration::from_millis(5));
    let distant = connect(&format!("{}?pooler=true", relay.url(&server.url()))).await.unwrap();
    let busy = async {
        loop {
            near.lock("k").acquire().await.unwrap().release().await.unwrap();
        }
    };
    let turns = async {
        for _ in 0..3 {
            distant.lock("k").acquire().await.unwrap().release().await.unwrap();
        }
    };
    tokio::select! {
        _ = busy => {}
        done = tokio::time::timeout(SOON * 2, turns) => done.unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than two minutes"]
async fn an_idle_client_falls_silent() {
    let idle = async |server: Server| {
        let relay = Relay::to(server.port());
        let url = relay.url(&limited_user(&server, 20).await);
        let clients = clients(&url, 2).await;
        let holder = clients[0].lock("k").acquire().await.unwrap();
        let waiting = queue_up(&clients[1]).await;
        holder.release().await.unwrap();
        granted(waiting).await.release().await.unwrap();
        tokio::time::sleep(Duration::from_secs(120)).await;
        wait_for(&server, sessions(&server), "0");
        relay.take_exchanges();
        tokio::time::sleep(SOON).await;
        assert_eq!(relay.take_exchanges(), 0);
        clients[1].lock("k").acquire().await.unwrap().release().await.unwrap();
    };
    join_all(Server::both().map(idle)).await;
}

/// Lets the lock change hands for longer than the usual wait at the gate. Returns `false` if the waiter has rightly
/// left the gate, because a busy machine has let the lock stand still.
async fn stays_at_the_gate(server: &Server) -> bool {
    // With this TTL, the usual wait at the gate is two seconds.
    let url = format!("{}?create=true&ttl=3s", server.url());
    let (waiter, crowd) = (connect(&url).await.unwrap(), connect(&url).await.unwrap());
    let mut previous_try = Instant::now();
    crowd.lock("k").acquire().await.unwrap().release().await.unwrap();
    let gate = close_gate(server).await;
    let waiting = tokio::spawn(waiter.lock("k").acquire());
    wait_for(server, at_gate(server), "1");
    let mut longest_pause = Duration::ZERO;
    let mut has_stayed = true;
    let end = Instant::now() + Duration::from_secs(3);
    while has_stayed && Instant::now() < end {
        let begun = Instant::now();
        // A try needs no gate, so it stands in for the clients in front of the waiter.
        let guard = crowd.lock("k").try_acquire().await.unwrap();
        longest_pause = longest_pause.max(previous_try.elapsed());
        previous_try = begun;
        match guard {
            Some(guard) => guard.release().await.unwrap(),
            None => has_stayed = false,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(has_stayed || longest_pause >= 2 * LONGEST_HOLD, "the waiter has left the gate");
    drop(gate);
    let guard = granted(waiting).await;
    assert!(guard.is_valid());
    guard.release().await.unwrap();
    has_stayed
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_stays_at_the_gate_while_the_lock_changes_hands() {
    for server in Server::both() {
        let end = Instant::now() + SOON;
        while !stays_at_the_gate(&server).await {
            assert!(Instant::now() < end, "the waiter has left the gate in each round");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_that_has_seen_the_holder_times_out_even_if_it_is_not_queued_yet() {
    let server = Server::postgres();
    let clients = clients(&format!("{}?create=true&ttl=5m&op_timeout=30s", server.url()), 2).await;
    let _guard = clients[0].lock("k").acquire().await.unwrap();
    server.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(10); RETURN NEW; END';
         CREATE TRIGGER slow BEFORE UPDATE ON dlock_locks FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    let error = clients[1].lock("k").wait_at_most(Duration::from_secs(5)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
}
