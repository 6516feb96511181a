//! Counts the SQL statements that each request runs, and checks how large the table gets.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

mod common;

use common::{Server, connect, connect_backend};
use dlock_core::{Attempt, LockKey, Locks, Request};
use dlock_fixtures::{MariaDbServer, PostgresServer, Relay, wait_until};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A server that logs its statements.
struct Log {
    server: Server,
    path: PathBuf,
    /// A log line is an SQL statement if it contains one of these strings.
    words: [&'static str; 2],
}

impl Log {
    fn postgres() -> Self {
        let settings = ["log_statement=all", "logging_collector=on", "log_directory=log", "log_filename=all"];
        let server = PostgresServer::start_with(&settings, None);
        let path = server.folder().join("data/log/all");
        Self { server: Server::Postgres(server), path, words: ["LOG:  execute", "LOG:  statement:"] }
    }

    /// Writes a unique string to the log, and returns it.
    fn mark(&self) -> String {
        let mark = format!("mark {:016x}.", rand::random::<u64>());
        self.server.sql(&format!("SELECT '{mark}'"));
        wait_until("the mark is in the log", Duration::from_secs(30), || self.text().contains(&mark));
        mark
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.path).unwrap()
    }

    /// Returns the statements that clients have sent since `mark` was logged.
    fn since(&self, mark: &str) -> Vec<String> {
        let end = self.mark();
        let text = self.text();
        let between = &text[text.find(mark).unwrap()..text.find(&end).unwrap()];
        // These statements are not part of any client request. The last two set up a new connection to MariaDB.
        let others = [
            "SELECT '",
            "@@version",
            "SELECT current_setting('transaction_read_only')",
            "SET sql_mode=",
            "SET autocommit = 1",
        ];
        let is_statement = |line: &&str| {
            self.words.iter().any(|word| line.contains(word)) && !others.iter().any(|other| line.contains(other))
        };
        // `between` starts in the middle of a line, so skip the rest of that line.
        between.lines().skip(1).filter(is_statement).map(str::to_owned).collect()
    }
}

async fn each_request_is_one_statement(log: &Log, parameters: &str) {
    let backend = connect_backend(&format!("{}?{parameters}", log.server.url())).await.unwrap();
    let clock = backend.clock();
    let patience = Duration::from_secs(30);
    for round in 0..4 {
        let before = log.mark();
        let request = Request::new(LockKey::new("k").unwrap());
        let Attempt::Acquired(lease) = backend.try_acquire(&request).await.unwrap() else { panic!("held") };
        let acquired = log.since(&before);
        // The first acquisition also reads the server's time.
        assert_eq!(acquired.len(), if round == 0 { 2 } else { 1 }, "round {round}: an acquire is {acquired:#?}");
        for _ in 0..2 {
            let before = log.mark();
            lease.renew(clock.now() + patience).await.unwrap();
            let renewed = log.since(&before);
            assert_eq!(renewed.len(), 1, "round {round}: a renewal is {renewed:#?}");
        }
        let before = log.mark();
        lease.release(clock.now() + patience).await.unwrap();
        let released = log.since(&before);
        assert_eq!(released.len(), 1, "round {round}: a release is {released:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_one_statement_in_postgres() {
    let log = Log::postgres();
    each_request_is_one_statement(&log, "create=true&pool=2").await;
    each_request_is_one_statement(&log, "pool=2&pooler=true").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_one_statement_in_mariadb() {
    let server = MariaDbServer::start_with(&["--general-log=1", "--general-log-file=all.log"], None);
    let path = server.folder().join("data/all.log");
    let log = Log { server: Server::MariaDb(server), path, words: [" Execute\t", " Query\t"] };
    each_request_is_one_statement(&log, "create=true&pool=2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_client_rarely_pings_the_server() {
    let server = MariaDbServer::start();
    let pings = || {
        let row = server.sql("SHOW GLOBAL STATUS LIKE 'Com_admin_commands'");
        row.split_whitespace().last().unwrap().parse::<u128>().unwrap()
    };
    let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
    let before = pings();
    let begun = Instant::now();
    for _ in 0..500 {
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    }
    let sent = pings() - before;
    // Only idle connections get a ping.
    assert!(sent <= 5 + begun.elapsed().as_millis() / 2_000, "{sent} pings in {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn free_lock_takes_few_round_trips() {
    for server in Server::both() {
        let other = connect(&format!("{}?create=true", server.url())).await.unwrap();
        // With two connections, a holder on MySQL takes no named lock in the background.
        let relay = Relay::to(server.port());
        let locks = connect(&format!("{}?create=true&tls=disable&pool=2", relay.url(&server.url()))).await.unwrap();
        assert!(relay.round_trips() <= 5, "connecting took {} round trips", relay.round_trips());
        let count = async |key: &str, silence| {
            relay.take_round_trips();
            tokio::time::sleep(silence).await;
            let guard = locks.lock(key).acquire().await.unwrap();
            tokio::time::sleep(silence).await;
            guard.release().await.unwrap();
            relay.take_round_trips()
        };
        assert_eq!(count("k", Duration::ZERO).await, 3, "the first call also reads the clock");
        assert_eq!(count("k", Duration::ZERO).await, 2);
        assert_eq!(count("new", Duration::from_millis(1_300)).await, 2);
        for key in ["k", "unknown"] {
            other.lock(key).acquire().await.unwrap().release().await.unwrap();
            assert_eq!(count(key, Duration::ZERO).await, 3, "another client has used {key} last");
        }
        assert_eq!(relay.connections(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_without_conflicts_sends_no_read_with_its_writes() {
    for server in Server::both() {
        let relay = Relay::recording(server.port());
        // PostgreSQL would get the text of a prepared statement only once.
        let has_pooler = matches!(server, Server::Postgres(_));
        let url = format!("{}?create=true&tls=disable&ttl=10m&pooler={has_pooler}", relay.url(&server.url()));
        let locks = connect(&url).await.unwrap();
        let use_lock = async |locks: &Locks| {
            let guard = locks.lock("k").try_acquire().await.unwrap().expect("the lock is free");
            let token = guard.token();
            guard.release().await.unwrap();
            token
        };
        let reads = || String::from_utf8_lossy(&relay.sent()).matches("version <> ").count();
        for _ in 0..60 {
            use_lock(&locks).await;
        }
        let before = reads();
        let token = use_lock(&locks).await;
        assert_eq!(reads(), before);
        let other = use_lock(&connect(&server.url()).await.unwrap()).await;
        assert!(token < other && other < use_lock(&locks).await);
        assert!(reads() > before, "after a conflict, the next one is likely");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_that_listens_learns_of_a_waiter_and_releases_without_a_conflict() {
    let log = Log::postgres();
    let url = format!("{}?create=true&ttl=10m", log.server.url());
    let [one, two] = [connect(&url).await.unwrap(), connect(&url).await.unwrap()];
    let first = two.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(one.lock("k").acquire());
    wait_until("the waiter listens", Duration::from_secs(30), || log.text().contains("'test "));
    first.release().await.unwrap();
    let guard = waiting.await.unwrap().unwrap();
    let waiting = tokio::spawn(two.lock("k").acquire());
    wait_until("the next waiter listens", Duration::from_secs(30), || log.text().matches("'test ").count() == 2);
    let before = log.mark();
    guard.release().await.unwrap();
    let _next = waiting.await.unwrap().unwrap();
    let sent = log.since(&before);
    assert_eq!(sent.iter().filter(|line| line.contains("UPDATE")).count(), 1, "[delay] {sent:#?}");
}

/// In each round, every client makes one attempt to acquire the lock, and one client succeeds. Afterwards, all clients queue for the
/// lock.
async fn tokens_of_64_clients_grow(server: Server) {
    const CLIENTS: usize = 64;
    const ROUNDS: usize = 2;
    // A long timeout lets the test succeed on a busy machine.
    let url = format!("{}?create=true&op_timeout=2m", server.url());
    drop(connect(&url).await.unwrap());
    let clients = futures_util::future::join_all((0..CLIENTS).map(|_| connect(&url))).await;
    let clients: Vec<Locks> = clients.into_iter().map(Result::unwrap).collect();
    let mut tokens = Vec::new();
    for round in 0..ROUNDS {
        let tries = clients.iter().map(|locks| locks.lock("one").try_acquire());
        let tried = futures_util::future::join_all(tries.map(tokio::spawn)).await;
        let mut acquired: Vec<_> = tried.into_iter().filter_map(|tried| tried.unwrap().unwrap()).collect();
        assert_eq!(acquired.len(), 1, "round {round}");
        let guard = acquired.remove(0);
        tokens.push(guard.token());
        guard.release().await.unwrap();
    }
    let holders = Arc::new(Mutex::new((false, Vec::new())));
    let queued = clients.iter().map(|locks| {
        let locks = locks.clone();
        let holders = holders.clone();
        tokio::spawn(async move {
            for _ in 0..ROUNDS {
                let guard = locks.lock("one").acquire().await.unwrap();
                {
                    let mut holders = holders.lock().unwrap();
                    assert!(!std::mem::replace(&mut holders.0, true), "two clients hold the lock");
                    holders.1.push(guard.token());
                }
                tokio::task::yield_now().await;
                holders.lock().unwrap().0 = false;
                guard.release().await.unwrap();
            }
        })
    });
    for done in futures_util::future::join_all(queued).await {
        done.unwrap();
    }
    tokens.extend(holders.lock().unwrap().1.iter().copied());
    assert_eq!(tokens.len(), ROUNDS + CLIENTS * ROUNDS);
    assert!(tokens.is_sorted_by(|a, b| a < b), "a token did not grow");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn tokens_of_64_clients_grow_in_postgres() {
    tokens_of_64_clients_grow(Server::Postgres(PostgresServer::start_with(&["max_connections=400"], None))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn tokens_of_64_clients_grow_in_mariadb() {
    tokens_of_64_clients_grow(Server::MariaDb(MariaDbServer::start_with(&["--max-connections=400"], None))).await;
}

/// Simulates six hours of renewals for a lease with a 30 s TTL.
async fn renewals_do_not_grow_the_table(server: Server, size: impl Fn(&Server) -> String) {
    const RENEWALS: usize = 6 * 60 * 60 / 10;
    let backend = connect_backend(&format!("{}?create=true", server.url())).await.unwrap();
    let request = Request::new(LockKey::new("long").unwrap()).with_label("a long job");
    let Attempt::Acquired(lease) = backend.try_acquire(&request).await.unwrap() else { panic!("held") };
    let mut largest = 0;
    for renewal in 1..=RENEWALS {
        lease.renew(backend.clock().now() + Duration::from_secs(30)).await.unwrap();
        if renewal % 1_000 == 0 || renewal == RENEWALS {
            largest = largest.max(size(&server).parse::<u64>().unwrap());
        }
    }
    println!("{}: {RENEWALS} renewals, the table had at most {largest} bytes", backend.name());
    assert!(largest <= 128 * 1024, "{largest} bytes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn renewals_do_not_grow_the_table_in_postgres() {
    let size = |server: &Server| server.sql("SELECT pg_table_size('dlock_locks')");
    renewals_do_not_grow_the_table(Server::postgres(), size).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes more than ten seconds"]
async fn renewals_do_not_grow_the_table_in_mariadb() {
    let size = |server: &Server| {
        server.sql("ANALYZE TABLE dlock_locks");
        server.sql("SELECT data_length + index_length FROM information_schema.tables WHERE table_name = 'dlock_locks'")
    };
    renewals_do_not_grow_the_table(Server::mariadb(), size).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds, and its counts grow on a busy machine"]
async fn crowd_of_scopes_costs_at_most_twice_the_statements_of_plain_locks() {
    let log = Log::postgres();
    let mut counts = Vec::new();
    for has_scope in [false, true] {
        // What a client has learned about the store decides how many requests it combines.
        let locks = connect(&format!("{}?create=true", log.server.url())).await.unwrap();
        let hot = locks.lock("hot").wait_at_most(Duration::from_secs(30));
        let before = log.mark();
        // The crowd waits long enough for its searches to begin.
        let first = locks.scope().acquire("hot").await.unwrap();
        let requests: tokio::task::JoinSet<_> = (0..1_000)
            .map(|number| {
                let own = locks.lock(format!("{has_scope}/{number}"));
                let hot = hot.clone();
                let scope = locks.scope();
                let work = async |_| tokio::time::sleep(Duration::from_millis(2)).await;
                async move {
                    match has_scope {
                        true => scope.run(own, |_| scope.run(hot, work)).await?,
                        false => own.run(|_| hot.run(work)).await?,
                    }
                }
            })
            .collect();
        tokio::time::sleep(Duration::from_secs(3)).await;
        first.release().await.unwrap();
        requests.join_all().await.into_iter().for_each(Result::unwrap);
        counts.push(log.since(&before).len());
    }
    println!("statements of plain locks and of scopes: {counts:?}");
    assert!(counts[1] <= 2 * counts[0], "{counts:?}");
}
