//! PostgreSQL promotes a standby, which may lack the newest locks.
#![allow(clippy::unwrap_used)]

use crate::common::connect;
use dlock_core::{Clock, ErrorKind, LockGuard, Locks, LostCause, Registry, Result};
use dlock_fixtures::{PgBouncer, PostgresServer, Relay, wait_until};
use futures_util::FutureExt;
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

    /// A planned switchover, which loses nothing.
    fn switch_over(&mut self) {
        self.stop_replication();
        self.fail_over();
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

#[track_caller]
fn assert_paused<T>(call: &str, result: Result<T>) {
    let Err(error) = result else { panic!("{call} has succeeded during the pause") };
    assert!(error.kind() == ErrorKind::Unavailable && error.chain().contains("promoted"), "{call}: {error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_that_ends_in_the_pause_reports_no_holder() {
    let wait = Duration::from_secs(2);
    let mut pair = Pair::start().await;
    let guard = pair.holder("").await.lock("parked").acquire().await.unwrap();
    let ticket = guard.into_ticket(10 * LIMIT).await.unwrap();
    pair.switch_over();
    let locks = connect(&pair.url("ttl=60s&lazy=true")).await.unwrap();
    locks.inspect("k").await.unwrap();
    let lock = |key: &str| locks.lock(key).wait_at_most(wait);
    let scope = locks.scope();
    let job = locks.job(lock("job")).once_for("1");
    let calls = [
        ("acquire", lock("k").acquire().map(|result| result.map(drop)).boxed_local()),
        ("a second task", lock("k").acquire().map(|result| result.map(drop)).boxed_local()),
        ("run", lock("run").run(async |_| ()).boxed_local()),
        ("a permit", lock("permit").permits(2).run(async |_| ()).boxed_local()),
        ("a reader", lock("reader").shared().run(async |_| ()).boxed_local()),
        ("all", locks.all([lock("a"), lock("b")]).run(async |_| ()).boxed_local()),
        ("any", locks.any([lock("c"), lock("d")]).run(async |_| ()).boxed_local()),
        ("a scope", scope.run(lock("scope"), async |_| ()).boxed_local()),
        ("a job", job.begin().map(|result| result.map(drop)).boxed_local()),
        ("a job that waits", job.clone().wait().begin().map(|result| result.map(drop)).boxed_local()),
        ("a step", locks.borrow_ticket(&ticket, Some(wait)).map(|result| result.map(drop)).boxed_local()),
        ("a ticket's release", locks.release_ticket(&ticket, Some(wait)).boxed_local()),
    ];
    join_all(calls.map(|(call, result)| result.map(move |result| assert_paused(call, result)))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_wait_outlasts_the_pause() {
    let mut pair = Pair::start().await;
    pair.switch_over();
    // The pause is longer than each limit for an outage.
    let url = format!("{}?ttl=6s&op_timeout=4s&outage=1s&lazy=true", pair.standby.url());
    let locks = connect(&url).await.unwrap();
    let scope = locks.scope();
    let job = locks.job("job").once_for("1").wait();
    let calls = [
        locks.lock("k").run(async |_| ()).boxed_local(),
        locks.all(["a", "b"]).run(async |_| ()).boxed_local(),
        locks.all(["c", "d"]).wait_at_most(LIMIT).run(async |_| ()).boxed_local(),
        locks.any(["e", "f"]).run(async |_| ()).boxed_local(),
        scope.run("scope", async |_| ()).boxed_local(),
        job.begin().map(|result| result.map(drop)).boxed_local(),
        locks.election("leader").run("here", async |_| ()).boxed_local(),
    ];
    let results = tokio::time::timeout(2 * LIMIT, join_all(calls)).await.unwrap();
    assert!(results.iter().all(Result::is_ok), "{results:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_of_a_move_blocks_nobody_in_the_old_store_during_the_pause() {
    let mut pair = Pair::start().await;
    pair.switch_over();
    let paused = pair.url("ttl=60s&lazy=true");
    let healthy = format!("{}?table=others&create=true&allow_two_holders=failover&ttl=60s", pair.standby.url());
    for (old, new) in [(&healthy, &paused), (&paused, &healthy)] {
        let replica = async || {
            let locks = connect(&format!("move:{old}|{new}&token_offset=1000000000000000000")).await.unwrap();
            locks.inspect("k").await.unwrap();
            locks.lock("k").wait_at_most(Duration::from_secs(4)).acquire().await
        };
        let (first, second) = join(replica(), replica()).await;
        assert_paused("the first replica", first);
        assert_paused("the second replica", second);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn later_checkpoint_does_not_make_an_old_promotion_look_new() {
    const TTL: Duration = Duration::from_secs(4);
    let mut pair = Pair::start().await;
    pair.primary.sql("CREATE USER app; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO app; CREATE TABLE orders ()");
    pair.switch_over();
    let marker =
        "SELECT format('version = %s, record = %L', version, record) FROM dlock_locks WHERE key LIKE '_primary'";
    let before = pair.standby.sql(marker);
    let first_lock = async |standby: &PostgresServer, user| {
        let url = format!("{}?ttl=4s&op_timeout=2s&lazy=true", standby.url().replace("postgres@", user));
        let mut errors = Vec::new();
        // A client trusts the checkpoint if one reply takes 0.4 s, so there are several tries, each with a new one.
        for key in ["a", "b", "c"] {
            // Each client is the first one since the promotion.
            standby.sql(&format!("UPDATE dlock_locks SET {before} WHERE key LIKE '_primary'"));
            standby.sql("CHECKPOINT");
            let locks = connect(&url).await.unwrap();
            match locks.lock(key).try_run(async |_| ()).await {
                Ok(ran) => return assert!(ran.is_some(), "the lock is held"),
                Err(error) => errors.push(error.chain()),
            }
        }
        panic!("{errors:#?}");
    };
    tokio::time::sleep(TTL).await;
    first_lock(&pair.standby, "postgres@").await;
    // An ordinary user does not see when the server's processes have started.
    pair.standby.sql("ANALYZE orders");
    tokio::time::sleep(TTL).await;
    first_lock(&pair.standby, "app@").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: the pause lasts 20 s"]
async fn holder_with_a_long_ttl_learns_of_its_loss_before_the_pause_ends() {
    let mut pair = Pair::start().await;
    let bouncer = block_in_place(|| PgBouncer::start(pair.address.port(), 4));
    let pool = sqlx::PgPool::connect(&pair.address.url(&pair.primary.url())).await.unwrap();
    // The machine behind this address loses its power, so it closes no connection.
    let silent = Relay::to(pair.primary.port());
    let holders = [
        connect(&pair.url("ttl=5m")).await.unwrap(),
        connect(&format!("{}?ttl=5m&op_timeout=30s", silent.url(&pair.primary.url()))).await.unwrap(),
        connect(&format!("{}?ttl=5m&pooler=true", bouncer.url())).await.unwrap(),
        Registry::new().with(dlock_sql::driver_with(pool)).connect("postgres://?ttl=5m").await.unwrap(),
    ];
    let acquire = async |name: &str| {
        let calls = holders.iter().enumerate().map(|(number, locks)| locks.lock(format!("{name}/{number}")).acquire());
        join_all(calls).await.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    };
    let kept = acquire("kept").await;
    pair.stop_replication();
    let lost = acquire("lost").await;
    silent.forget_connections();
    // PgBouncer would otherwise wait 15 s after a failed login.
    for address in [&silent, &pair.address] {
        address.lead_to(pair.standby.port());
    }
    pair.crash_and_promote();
    let next = connect(&pair.url("ttl=20s&lazy=true")).await.unwrap();
    let contend = async |first: &LockGuard| {
        let second = next.lock(first.key().as_str()).wait_at_most(2 * LIMIT).acquire().await.unwrap();
        assert_begins_after(&second, first);
        assert_eq!(first.lost().await, LostCause::Revoked);
    };
    join_all(lost.iter().map(contend)).await;
    for guard in kept {
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: counts the requests of 25 s"]
async fn only_a_holder_asks_for_its_server_and_once_for_all_its_locks() {
    let server = PostgresServer::start();
    connect(&format!("{}?create=true", server.url())).await.unwrap().close().await.unwrap();
    let count = async |held: usize| {
        let relay = Relay::recording(server.port());
        let locks = connect(&format!("{}?ttl=5m&prefix={held}", relay.url(&server.url()))).await.unwrap();
        use_once(&locks).await;
        let guards = join_all((0..held).map(|number| locks.lock(number.to_string()).acquire())).await;
        assert!(guards.iter().all(Result::is_ok));
        let before = relay.sent().len();
        tokio::time::sleep(Duration::from_secs(25)).await;
        String::from_utf8_lossy(&relay.sent()[before..]).matches("pg_postmaster_start_time").count()
    };
    let counts = join_all([0, 1, 200].map(count)).await;
    assert!(matches!(counts[..], [0, 1..=2, 1..=2]), "{counts:?}");
}
