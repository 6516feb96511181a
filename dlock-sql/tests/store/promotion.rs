//! PostgreSQL promotes a standby, which may lack the newest locks.
#![allow(clippy::unwrap_used)]

use crate::common::connect;
use dlock_core::{Clock, ErrorKind, LockGuard, Locks, Registry};
use dlock_fixtures::{PgBouncer, PostgresServer, Relay, wait_until};
use futures_util::future::{join, join_all};
use std::time::Duration;
use tokio::task::block_in_place;

const LIMIT: Duration = Duration::from_secs(30);

/// A primary and its standby behind one address.
struct Pair {
    primary: PostgresServer,
    standby: PostgresServer,
    replication: Relay,
    address: Relay,
}

impl Pair {
    async fn start() -> Self {
        let primary = block_in_place(PostgresServer::start);
        connect(&format!("{}?create=true", primary.url())).await.unwrap().close().await.unwrap();
        let replication = Relay::to(primary.port());
        let standby = block_in_place(|| primary.start_replica_through(replication.port()));
        Self { address: Relay::to(primary.port()), primary, standby, replication }
    }

    fn url(&self, parameters: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/test?op_timeout=10s&{parameters}", self.address.port())
    }

    /// Lets the standby catch up, and then keeps all further writes from it.
    fn stop_replication(&self) {
        let has_all =
            format!("SELECT pg_last_wal_replay_lsn() >= '{}'", self.primary.sql("SELECT pg_current_wal_flush_lsn()"));
        block_in_place(|| wait_until("the standby has caught up", LIMIT, || self.standby.sql(&has_all) == "t"));
        self.replication.cut();
    }

    fn crash_and_promote(&mut self) {
        block_in_place(|| {
            self.primary.kill();
            assert_eq!(self.standby.sql("SELECT pg_promote()"), "t");
        });
    }

    fn fail_over(&mut self) {
        self.crash_and_promote();
        self.address.lead_to(self.standby.port());
    }

    /// This client's address leads nowhere after the failover, so it can't learn of its loss.
    async fn holder(&self, parameters: &str) -> Locks {
        connect(&format!("{}?op_timeout=10s&{parameters}", self.primary.url())).await.unwrap()
    }
}

async fn use_once(locks: &Locks) {
    locks.lock("free").wait_at_most(LIMIT).run(async |_| ()).await.unwrap();
}

/// A try that begins late may outlast the pause.
async fn try_during_pause(locks: &Locks, first: &LockGuard) {
    let end = Clock::system().now() + LIMIT;
    loop {
        match locks.lock(first.key().as_str()).try_acquire().await {
            Ok(second) => return assert_begins_after(&second.unwrap(), first),
            Err(error) if error.to_string().contains("promoted") => {
                assert_eq!(error.kind(), ErrorKind::Unavailable);
                return assert!(error.to_string().contains("allow_two_holders=failover"), "{error}");
            }
            // The client has no connection to the new primary yet.
            Err(error) => assert!(error.is_retryable() && Clock::system().now() < end, "{}", error.chain()),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn assert_begins_after(second: &LockGuard, first: &LockGuard) {
    let overlap = first.valid_until().since(Clock::system().now());
    assert!(second.is_valid() && !first.is_valid(), "two clients hold {} for {overlap:?}", first.key());
    assert!(second.token() > first.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_of_an_asynchronous_standby_gives_no_second_holder() {
    const TTL: &str = "ttl=8s";
    let mut pair = Pair::start().await;
    let bouncer = block_in_place(|| PgBouncer::start(pair.address.port(), 4));
    let pool = sqlx::PgPool::connect(&pair.address.url(&pair.primary.url())).await.unwrap();
    let on_pool = Registry::new().with(dlock_sql::driver_with(pool));
    let mut clients = Vec::new();
    for _ in ["waits", "tries"] {
        clients.push(connect(&pair.url(TTL)).await.unwrap());
        clients.push(connect(&format!("{}?op_timeout=10s&pooler=true&{TTL}", bouncer.url())).await.unwrap());
        clients.push(on_pool.connect(&format!("postgres://?op_timeout=10s&{TTL}")).await.unwrap());
    }
    join_all(clients.iter().map(use_once)).await;
    let holder = pair.holder(TTL).await;
    pair.stop_replication();
    let mut held = Vec::new();
    for key in ["0", "1", "2", "3", "4", "5", "new", "control"] {
        held.push(holder.lock(key).acquire().await.unwrap());
    }
    pair.fail_over();
    let contend = async |(number, locks): (usize, &Locks)| {
        let key = number.to_string();
        if number >= 3 {
            try_during_pause(locks, &held[number]).await;
        }
        assert_begins_after(&locks.lock(key).wait_at_most(2 * LIMIT).acquire().await.unwrap(), &held[number]);
    };
    let new_client = async {
        let url = format!("{}?{TTL}&op_timeout=10s", pair.standby.url());
        let careless = connect(&format!("{url}&allow_two_holders=failover")).await.unwrap();
        assert!(careless.lock("control").try_acquire().await.unwrap().is_some(), "the standby has the lock");
        let second = connect(&url).await.unwrap().lock("new").try_acquire().await.expect("connect has waited");
        assert_begins_after(&second.unwrap(), &held[6]);
    };
    join(join_all(clients.iter().enumerate().map(contend)), new_client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_stops_adoptions_and_tries_but_no_holder_or_reader() {
    let mut pair = Pair::start().await;
    let locks = connect(&pair.url("ttl=60s")).await.unwrap();
    let kept = locks.lock("kept").acquire().await.unwrap();
    let ticket = locks.lock("parked").acquire().await.unwrap().into_ticket(10 * LIMIT).await.unwrap();
    let holder = pair.holder("").await;
    pair.stop_replication();
    let _adopted = holder.adopt(&ticket).await.unwrap();
    let lost = holder.lock("lost").ttl(2 * LIMIT).acquire().await.unwrap();
    pair.fail_over();
    try_during_pause(&locks, &lost).await;
    let lazy = connect(&pair.url("ttl=60s&lazy=true")).await.unwrap();
    try_during_pause(&lazy, &lost).await;
    let adoption = tokio::time::timeout(Duration::from_secs(1), locks.adopt(&ticket)).await;
    assert!(!matches!(adoption, Ok(Ok(_))), "two clients have adopted the ticket");
    let waited = locks.lock("free").wait_at_most(Duration::from_millis(300)).acquire().await.unwrap_err();
    assert_eq!(waited.kind(), ErrorKind::TimedOut, "{}", waited.chain());
    assert!(!locks.inspect("free").await.unwrap().is_held() && locks.inspect("parked").await.unwrap().is_held());
    kept.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn synchronous_failover_and_restart_lose_no_lock_and_pause_nothing() {
    let mut pair = Pair::start().await;
    let locks = connect(&pair.url("ttl=60s")).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    // The client connected while the primary was still asynchronous.
    pair.primary.sql("ALTER SYSTEM SET synchronous_standby_names = '*'");
    pair.primary.sql("SELECT pg_reload_conf()");
    let is_marked = || pair.standby.sql("SELECT version % 2 FROM dlock_locks WHERE key = E'\\x1fprimary'") == "1";
    let end = Clock::system().now() + LIMIT;
    while !block_in_place(is_marked) {
        assert!(Clock::system().now() < end, "the marker has not changed");
        use_once(&locks).await;
    }
    pair.fail_over();
    for _ in ["promoted", "restarted"] {
        // A pause would outlast this wait.
        use_once(&locks).await;
        let other = connect(&pair.url("ttl=60s&lazy=true")).await.unwrap();
        assert!(other.lock("k").try_acquire().await.unwrap().is_none() && guard.is_valid());
        assert!(other.lock("other").try_run(async |_| ()).await.unwrap().is_some());
        block_in_place(|| pair.standby.restart());
    }
    use_once(&locks).await;
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_if_the_server_hides_its_history_or_the_marker() {
    let server = PostgresServer::start();
    connect(&format!("{}?create=true&allow_two_holders=failover", server.url())).await.unwrap();
    server.sql("CREATE USER app; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO app");
    let url = server.url().replace("postgres@", "app@");
    for restriction in [
        "ALTER TABLE dlock_locks ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON dlock_locks USING (key LIKE 'app/%')",
        "REVOKE EXECUTE ON FUNCTION pg_control_checkpoint FROM PUBLIC",
        "REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time FROM PUBLIC",
    ] {
        server.sql(restriction);
        for has_pooler in [false, true] {
            let locks = connect(&format!("{url}?prefix=app&pooler={has_pooler}")).await.unwrap();
            assert!(locks.lock("k").try_run(async |_| ()).await.unwrap().is_some(), "{restriction}");
        }
    }
}
