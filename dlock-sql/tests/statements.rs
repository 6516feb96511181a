//! Counts the SQL statements that each request runs, and checks how large the table gets.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

mod common;

use common::{Server, connect, connect_backend};
use dlock_core::backend::{Attempt, Request};
use dlock_core::{LockKey, Locks};
use dlock_fixtures::{MariaDbServer, MeteredRelay, PostgresServer, wait_until};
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
        let others = ["SELECT '", "@@version", "SET sql_mode=", "SET autocommit = 1"];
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
        let relay = MeteredRelay::new(Duration::ZERO);
        let url = relay.url(&server.url(), server.port());
        let locks = connect(&format!("{url}?create=true&tls=disable&pool=2")).await.unwrap();
        assert!(relay.round_trips() <= 6, "connecting took {} round trips", relay.round_trips());
        let count = async |key: &str| {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let before = relay.round_trips();
            locks.lock(key).acquire().await.unwrap().release().await.unwrap();
            relay.round_trips() - before
        };
        // A hold that a busy machine has delayed opens its gate with a request of its own, so the best of several
        // counts.
        let mut least = [usize::MAX; 3];
        for round in 0..8 {
            let key = format!("k{round}");
            least[0] = least[0].min(count(&key).await);
            least[1] = least[1].min(count(&key).await);
            other.lock(&key).acquire().await.unwrap().release().await.unwrap();
            least[2] = least[2].min(count(&key).await);
        }
        assert_eq!(least, [2; 3], "a new key, the same key, and a key that another client has used last");
    }
}

/// In each round, every client makes one attempt to acquire the lock, and one client succeeds. Afterwards, all clients
/// queue for the lock.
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
#[ignore = "full: takes more than ten seconds"]
async fn crowd_of_scopes_costs_few_more_statements_than_plain_locks() {
    let log = Log::postgres();
    let mut counts = Vec::new();
    let mut seconds = 0;
    for has_scope in [false, true] {
        // What a client has learned about the store decides how many requests it combines.
        let locks = connect(&format!("{}?create=true", log.server.url())).await.unwrap();
        let hot = locks.lock("hot").wait_at_most(Duration::from_secs(30));
        let before = log.mark();
        let began = Instant::now();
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
        seconds = usize::try_from(began.elapsed().as_secs()).unwrap();
        counts.push(log.since(&before).len());
    }
    println!("statements of plain locks and of scopes: {counts:?}; the scopes took {seconds} s");
    // Scopes don't pass a lock among themselves, so each one queues, reads and releases. The searches repeat for as
    // long as the scopes wait. If each scope read for itself, they would add a thousand statements per second.
    assert!(counts[1] <= counts[0] + 2_000 + 50 * seconds, "{counts:?} in {seconds} s");
}
