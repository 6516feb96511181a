//! Tests that one statement renews many leases, and that a failed renewal does not affect the others.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect, connect_backend, lock_row};
use dlock_core::backend::{Attempt, Lease, LockBackend, Request};
use dlock_core::{Clock, ErrorKind, LockGuard, LockKey, LostCause, Ttl};
use dlock_fixtures::{PostgresServer, Relay};
use futures_util::StreamExt;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const TTL: Duration = Duration::from_secs(30);

/// Characters that are special in SQL or JSON.
const LABEL: &str = "it's a \"label\" \\ é";

const DELETE_TENTH: &str = "DELETE FROM dlock_locks WHERE holders <> '' AND dlock_locks.key LIKE 'k/%0'";

/// A PostgreSQL server that counts statements.
fn postgres() -> Server {
    let server = PostgresServer::start_with(&["shared_preload_libraries=pg_stat_statements"], None);
    server.sql("CREATE EXTENSION pg_stat_statements");
    Server::Postgres(server)
}

/// The number of statements that the clients have sent.
fn statements(server: &Server) -> u64 {
    let count = match server {
        Server::Postgres(server) => {
            server.sql("SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query LIKE '%dlock_locks%'")
        }
        Server::MariaDb(server) => server.sql("SHOW GLOBAL STATUS LIKE 'Questions'"),
    };
    count.split_whitespace().last().unwrap().parse().unwrap()
}

async fn acquire(backend: &Arc<dyn LockBackend>, key: &str) -> Arc<dyn Lease> {
    let request = Request::new(LockKey::new(key).unwrap()).with_ttl(Ttl::new(TTL).unwrap()).with_label(LABEL);
    match backend.acquire(&request.with_op_timeout(Duration::from_secs(30))).await.unwrap() {
        Attempt::Acquired(lease) => lease,
        Attempt::Held(info) => panic!("{info:?}"),
    }
}

async fn bad_rows_fail_only_their_own_renewals(server: Server) {
    const LEASES: usize = 1_000;
    let backend = connect_backend(&format!("{}?create=true&op_timeout=30s", server.url())).await.unwrap();
    let clock = Clock::system();
    let limit = Duration::from_secs(6);
    let keys: Vec<_> = (0..LEASES).map(|number| format!("k/{number}")).collect();
    let leases = join_all(keys.iter().map(|key| acquire(&backend, key))).await;
    let renew_all = async || {
        let answer_by = clock.now() + limit;
        join_all(leases.iter().map(|lease| lease.renew(answer_by))).await
    };
    let before = statements(&server);
    for renewed in renew_all().await {
        renewed.unwrap();
    }
    let sent = statements(&server) - before;
    assert!(sent <= LEASES as u64 / 10, "{LEASES} renewals took {sent} statements");
    server.sql(DELETE_TENTH);
    server.sql("UPDATE dlock_locks SET record = '{ no record', version = 1 WHERE dlock_locks.key = 'k/5'");
    let locked = lock_row(&server).await;
    let begun = clock.now();
    for (number, renewed) in renew_all().await.into_iter().enumerate() {
        let expected = match number {
            5 => Some(ErrorKind::Corrupt),
            7 => Some(ErrorKind::Unavailable),
            _ if number % 10 == 0 => Some(ErrorKind::LeaseLost),
            _ => None,
        };
        assert_eq!(renewed.as_ref().err().map(dlock_core::Error::kind), expected, "{number}: {renewed:?}");
        if expected.is_none() {
            assert!(leases[number].deadline().at() > begun + TTL * 9 / 10, "{number} was not extended");
        }
    }
    drop(locked);
    leases[7].renew(clock.now() + limit).await.unwrap();
    let info = backend.inspect(&LockKey::new("k/7").unwrap()).await.unwrap();
    assert_eq!(info.holders[0].label.as_deref(), Some(LABEL));
    backend.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_rows_fail_only_their_own_renewals_in_postgres() {
    bad_rows_fail_only_their_own_renewals(postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_rows_fail_only_their_own_renewals_in_mariadb() {
    bad_rows_fail_only_their_own_renewals(Server::mariadb()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_overtakes_the_statements_that_wait_for_a_connection() {
    const READS: usize = 500;
    for server in Server::both() {
        let relay = Relay::slow(server.port(), Duration::from_millis(50));
        let url = format!("{}?create=true&op_timeout=1m&pooler=true", relay.url(&server.url()));
        let backend = connect_backend(&url).await.unwrap();
        let lease = acquire(&backend, "k").await;
        // Other reads would share a few statements.
        let read = async |backend: Arc<dyn LockBackend>| assert!(backend.list("unused").next().await.is_none());
        let mut reads: JoinSet<_> = (0..READS).map(|_| read(backend.clone())).collect();
        reads.join_next().await.unwrap().unwrap();
        lease.renew(backend.clock().now() + TTL).await.unwrap();
        let earlier = std::iter::from_fn(|| reads.try_join_next()).count();
        assert!(earlier < READS / 2, "the renewal has waited for {earlier} reads");
        assert!(relay.peak_connections() <= 5, "{} connections", relay.peak_connections());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_hang_leave_a_connection_to_renewals() {
    for server in Server::both() {
        let backend = connect_backend(&format!("{}?create=true&pooler=true", server.url())).await.unwrap();
        let lease = acquire(&backend, "k").await;
        let (hang, hanging) = match server {
            Server::Postgres(_) => (
                "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); END'; \
                 CREATE TRIGGER hang BEFORE INSERT ON dlock_locks EXECUTE FUNCTION hang()",
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
            ),
            Server::MariaDb(_) => (
                "CREATE TRIGGER hang BEFORE INSERT ON dlock_locks FOR EACH ROW DO SLEEP(600)",
                "SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'User sleep'",
            ),
        };
        server.sql(hang);
        let mut writes = JoinSet::new();
        for number in 1..=8 {
            let backend = backend.clone();
            let request = Request::new(LockKey::new(format!("k/{number}")).unwrap()).with_op_timeout(4 * TTL);
            writes.spawn(async move { backend.try_acquire(&request).await.map(drop) });
            let hangs = || server.sql(hanging).parse::<u32>().unwrap() >= number.min(4);
            tokio::task::block_in_place(|| dlock_fixtures::wait_until("the write hangs", TTL, hangs));
        }
        lease.renew(backend.clock().now() + TTL).await.unwrap();
        assert!(writes.try_join_next().is_none(), "the renewal has waited for the end of a write");
    }
}

/// Waits until every guard's lease has been renewed one more time.
async fn all_renewed(guards: &[LockGuard]) {
    let renewed = guards.iter().map(|guard| async {
        tokio::select! {
            _ = guard.renewed(guard.valid_until()) => assert!(guard.is_valid(), "{} was lost", guard.key()),
            cause = guard.lost() => panic!("{} was lost: {cause}", guard.key()),
        }
    });
    join_all(renewed).await;
}

/// The client renews each lease after a third of its TTL.
async fn ten_thousand_leases_take_few_statements(server: Server) {
    const LEASES: usize = 10_000;
    const MOST_PER_SECOND: f64 = 100.0;
    // Ten thousand leases keep a core busy, so only one database is tested at a time.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = TURN.lock().await;
    let locks = connect(&format!("{}?create=true&op_timeout=1m", server.url())).await.unwrap();
    let keys: Vec<_> = (0..LEASES).map(|number| format!("k/{number}")).collect();
    let mut guards = Vec::new();
    for keys in keys.chunks(500) {
        let acquired = join_all(keys.iter().map(|key| locks.lock(&**key).ttl(TTL).acquire())).await;
        guards.extend(acquired.into_iter().map(Result::unwrap));
    }
    all_renewed(&guards).await;
    let clock = Clock::system();
    let before = statements(&server);
    let begun = clock.now();
    all_renewed(&guards).await;
    let sent = statements(&server) - before;
    let seconds = clock.now().since(begun).as_secs_f64();
    println!("{}: {sent} statements in {seconds:.1} s", locks.backend().name());
    assert!(sent as f64 <= MOST_PER_SECOND * seconds, "{sent} statements in {seconds:.1} s");
    server.sql(DELETE_TENTH);
    let (deleted, rest): (Vec<_>, Vec<_>) = guards.into_iter().partition(|guard| guard.key().as_str().ends_with('0'));
    for _ in 0..2 {
        all_renewed(&rest).await;
    }
    let lost = join_all(deleted.iter().map(|guard| guard.lost()));
    for cause in tokio::time::timeout(TTL, lost).await.expect("the holders of deleted locks notice it") {
        assert_eq!(cause, LostCause::Revoked);
    }
    let lost: Vec<_> = rest.iter().filter(|guard| !guard.is_valid()).map(|guard| guard.key()).collect();
    assert!(lost.is_empty(), "locks that were not deleted are lost: {lost:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn ten_thousand_leases_take_few_statements_in_postgres() {
    ten_thousand_leases_take_few_statements(postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn ten_thousand_leases_take_few_statements_in_mariadb() {
    ten_thousand_leases_take_few_statements(Server::mariadb()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_connection_costs_no_lease() {
    const TTL: Duration = Duration::from_secs(9);
    let server = Server::postgres();
    let locks = connect(&format!("{}?create=true&pool=3", server.url())).await.unwrap();
    let acquire = |number| locks.lock(format!("k/{number}")).ttl(TTL).acquire();
    let guards = join_all((0..300).map(acquire)).await;
    let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    let pooled = server.sql("SELECT pid FROM pg_stat_activity WHERE application_name = 'dlock' ORDER BY pid");
    let stopped = Pid::from_raw(pooled.lines().next().unwrap().parse().unwrap()).unwrap();
    kill_process(stopped, Signal::STOP).unwrap();
    for _ in 0..3 {
        tokio::time::timeout(TTL, all_renewed(&guards)).await.expect("each lease is renewed before it ends");
    }
    kill_process(stopped, Signal::CONT).unwrap();
}
