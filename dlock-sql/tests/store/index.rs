//! Tests the index for listings: which tables get it, how `init` builds it, and that it disturbs no lock.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

use crate::common::{Server, connect};
use dlock_core::{Finding, LockKey, Locks, Registry, Severity};
use dlock_fixtures::{MariaDbServer, PgBouncer, PostgresServer, Relay, wait_until, warnings};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const ADDED: &str = "added its index for listings";

fn patient(url: &str) -> String {
    format!("{url}?op_timeout=1m")
}

async fn init(url: String) -> String {
    let registry = Registry::new().with(dlock_sql::driver());
    let url = patient(&url).parse().unwrap();
    tokio::time::timeout(2 * LIMIT, Box::pin(registry.init(&url))).await.unwrap().unwrap().unwrap()
}

/// Creates the table, with this many thousands of unused locks.
pub(crate) async fn fill(server: &Server, thousands: u32) {
    init(server.url()).await;
    let idle = r#"1, '{"v":1,"last_token":7,"last_exclusive":7}', '', NULL, 7, '2020-01-01'"#;
    server.sql(&match server {
        Server::Postgres(_) => {
            format!("INSERT INTO dlock_locks SELECT 'a/' || n, {idle} FROM generate_series(1, {thousands} * 1000) n")
        }
        Server::MariaDb(_) => format!(
            "INSERT INTO dlock_locks WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 999) \
             SELECT CONCAT('a/', a.n * 1000 + b.n), {idle} FROM s a, s b WHERE a.n < {thousands}"
        ),
    });
}

/// Adds the index for listings, which a small table may have too.
fn add_released_index(server: &Server) {
    server.sql(match server {
        Server::Postgres(_) => {
            r#"CREATE INDEX dlock_locks_in_use ON dlock_locks (expires)
               WHERE (record NOT LIKE '{"v":1,"last_token":%}' OR record LIKE '%]}') OR key LIKE '%note'"#
        }
        Server::MariaDb(_) => "CREATE INDEX in_use ON dlock_locks (expires, last_token)",
    });
}

/// Runs a query on PostgreSQL's statistics. A session reports its counts when it ends.
fn counted(server: &Server, query: &str) -> u64 {
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'dlock'";
    wait_until("the clients have gone", LIMIT, || server.sql(sessions) == "0");
    server.sql(query).parse().unwrap()
}

/// How many rows the server has read so far.
fn rows_read(server: &Server) -> u64 {
    if let Server::Postgres(_) = server {
        return counted(server, "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_user_tables");
    }
    let counts = server.sql("SHOW GLOBAL STATUS LIKE 'Handler_read%next'");
    counts.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).sum()
}

async fn finding(url: &str, topic: &str) -> Option<Finding> {
    let locks = connect(&patient(url)).await.unwrap();
    let findings = locks.backend().diagnose().await.unwrap().findings;
    locks.close().await.unwrap();
    findings.into_iter().find(|finding| finding.topic == topic)
}

/// Runs the statement with which a finding ends.
fn follow(server: &Server, finding: &Finding) {
    server.sql(finding.message.rsplit_once(" run ").unwrap().1);
}

async fn use_keys(locks: &Locks, prefix: &str, count: usize) {
    let keys = (0..count).map(|key| locks.lock(format!("{prefix}/{key}")).try_acquire());
    let releases = join_all(keys).await.into_iter().map(|guard| guard.unwrap().unwrap().release());
    join_all(releases).await.into_iter().for_each(Result::unwrap);
}

/// Stands for a report or a backup. Returns the transaction, and its process in the server.
async fn old_snapshot(server: &Server) -> (sqlx::PgTransaction<'static>, i32) {
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    let mut transaction = pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    let process = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut *transaction).await.unwrap();
    (transaction, process)
}

#[tokio::test(flavor = "multi_thread")]
async fn table_with_few_keys_gets_no_index_and_doctor_says_how_to_drop_one() {
    for server in Server::both() {
        fill(&server, 1).await;
        assert!(!init(server.url()).await.contains("index"));
        add_released_index(&server);
        let needless = finding(&server.url(), "index").await.unwrap();
        assert_eq!(needless.severity, Severity::Ok, "an upgrade must not change the exit status of `dlock doctor`");
        follow(&server, &needless);
        let index = finding(&server.url(), "index").await.unwrap();
        assert!(index.severity == Severity::Ok && index.message.contains("need no index"), "{index:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_long_query_init_ends_and_updates_stay_heap_only() {
    let server = Server::postgres();
    fill(&server, 0).await;
    let _report = old_snapshot(&server).await;
    init(server.url()).await;
    let locks = connect(&patient(&server.url())).await.unwrap();
    for _ in 0..100 {
        use_keys(&locks, "k", 1).await;
    }
    locks.close().await.unwrap();
    let heap_only = counted(&server, "SELECT sum(n_tup_hot_upd) FROM pg_stat_user_tables");
    assert!(heap_only >= 180, "{heap_only} of 199 updates");
}

#[tokio::test(flavor = "multi_thread")]
async fn init_adds_the_index_and_listings_then_read_only_what_is_in_use() {
    let is_full = dlock_fixtures::is_full();
    for server in Server::both() {
        fill(&server, if is_full { 100 } else { 10 }).await;
        let warns = async |topic| finding(&server.url(), topic).await.unwrap().severity == Severity::Warning;
        assert!(warns("index").await);
        assert_eq!(warns("rows").await, is_full);
        let locks = connect(&patient(&server.url())).await.unwrap();
        assert!(
            locks.backend().notes().unwrap().swap_note(&LockKey::new("a/job").unwrap(), None, "done").await.unwrap()
        );
        locks.lock("a/held").at_least(Duration::from_secs(600)).run(async |_| {}).await.unwrap();
        locks.close().await.unwrap();
        server.sql("CREATE USER worker; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO worker");
        if let Server::Postgres(_) = server {
            server.sql(
                "ALTER TABLE dlock_locks ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON dlock_locks USING (key LIKE \
                 'a/%')",
            );
        }
        let worker = patient(&server.url_as("worker"));
        let cost_of_listings = async |url: &str| {
            let before = rows_read(&server);
            let locks = connect(url).await.unwrap();
            for prefix in ["", "a/"] {
                assert_eq!(locks.list(prefix).try_collect::<Vec<_>>().await.unwrap().len(), 1);
                let notes = locks.backend().notes().unwrap().list_notes(prefix);
                assert_eq!(notes.try_collect::<Vec<_>>().await.unwrap().len(), 1);
            }
            locks.close().await.unwrap();
            rows_read(&server) - before
        };
        assert!(cost_of_listings(&worker).await >= 10_000);

        let refused = init(server.url_as("worker")).await;
        assert!(refused.contains("is missing") && refused.contains("in_use"), "{refused}");
        let replicas = join_all([(); 3].map(|()| init(server.url()))).await;
        assert!(
            replicas.iter().any(|done| done.ends_with(ADDED)) && !replicas.concat().contains("missing"),
            "{replicas:?}"
        );
        let again = init(server.url()).await;
        assert!(again.contains("is up to date") && !again.contains("index"), "{again}");
        assert!(!warns("index").await);
        for url in [&patient(&server.url()), &worker, &format!("{worker}&pooler=true")] {
            let read = cost_of_listings(url).await;
            assert!(read < 5_000, "the listings of {url} have read {read} rows");
        }
    }
}

#[tokio::test]
async fn build_says_what_it_waits_for_and_other_clients_leave_it_alone() {
    let server = Server::postgres();
    fill(&server, 10).await;
    let pooler = PgBouncer::start(server.port(), 4);
    let (report, process) = old_snapshot(&server).await;
    warnings::take();
    let first = tokio::spawn(init(pooler.url()));
    let is_named = async {
        while !warnings::take().contains(&format!("process {process} ")) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LIMIT, is_named).await.unwrap();
    use_keys(&connect(&patient(&server.url())).await.unwrap(), "k", 1).await;
    server.sql("CREATE USER worker; GRANT SELECT ON dlock_locks TO worker");
    for url in [server.url(), server.url_as("worker")] {
        let second = init(url).await;
        assert!(second.starts_with("another session is building") && !second.contains(ADDED), "{second}");
    }
    assert_eq!(finding(&server.url(), "index").await.unwrap().severity, Severity::Unknown);

    server.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX%'");
    let interrupted = first.await.unwrap();
    assert!(interrupted.contains("index for listings is missing"), "{interrupted}");
    report.rollback().await.unwrap();
    let index = "indexrelid = 'dlock_locks_in_use'::regclass";
    let is_valid = || server.sql(&format!("SELECT indisvalid FROM pg_index WHERE {index}")) == "t";
    assert!(!is_valid());
    for statement in interrupted.lines().filter(|line| line.starts_with(' ')) {
        server.sql(statement);
    }
    assert!(is_valid());
    server.sql(&format!("UPDATE pg_index SET indisvalid = false WHERE {index}"));
    let replicas = join_all([(); 3].map(|()| init(server.url()))).await;
    assert!(is_valid() && !replicas.concat().contains("missing"), "{replicas:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn different_keys_never_conflict_if_serializable_is_the_default() {
    let settings = ["default_transaction_isolation=serializable", "logging_collector=on", "log_filename=all"];
    let server = PostgresServer::start_with(&settings, None);
    let log = server.folder().join("data/log/all");
    let server = Server::Postgres(server);
    fill(&server, 0).await;
    add_released_index(&server);
    // The pause stands for a slow commit.
    server.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.002); ASSERT \
         current_setting('transaction_isolation') = 'read committed'; RETURN NULL; END $$; CREATE TRIGGER slow AFTER \
         INSERT OR UPDATE ON dlock_locks EXECUTE FUNCTION slow()",
    );
    let client = async |number: usize| {
        let url = format!("{}&pooler={}", patient(&server.url()), number % 3 == 1);
        let locks = if number % 3 == 2 {
            let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
            Registry::new().with(dlock_sql::driver_with(pool)).connect(&url).await.unwrap()
        } else {
            connect(&url).await.unwrap()
        };
        for _ in 0..20 {
            use_keys(&locks, &number.to_string(), 4).await;
        }
    };
    join_all((0..8).map(client)).await;
    let log = std::fs::read_to_string(log).unwrap();
    assert!(!log.contains("could not serialize") && !log.contains("assertion failed"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_key_with_another_collation_and_batches_still_use_the_primary_key() {
    for server in Server::both() {
        if let Server::Postgres(_) = server {
            fill(&server, 20).await;
            server.sql("ALTER TABLE dlock_locks ALTER key TYPE text; ANALYZE dlock_locks");
            let before = rows_read(&server);
            for has_pooler in [false, true] {
                let locks = connect(&format!("{}&pooler={has_pooler}", patient(&server.url()))).await.unwrap();
                use_keys(&locks, "a", 120).await;
                locks.close().await.unwrap();
            }
            // The server may count the rows of `ALTER TABLE` late.
            let read = rows_read(&server) - before;
            assert!(read < 30_000, "{read} rows");
        } else {
            fill(&server, 0).await;
            server.sql("ALTER TABLE dlock_locks MODIFY `key` varchar(255)");
        }
        let collation = finding(&server.url(), "collation").await.unwrap();
        assert_eq!(collation.severity, Severity::Warning);
        follow(&server, &collation);
        assert!(finding(&server.url(), "collation").await.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_sends_no_further_batch_after_sql_safe_updates_has_refused_one() {
    let server = Server::mariadb();
    server.sql("SET GLOBAL sql_safe_updates = 1");
    init(server.url()).await;
    let relay = Relay::recording(server.port());
    let locks = connect(&format!("{}&tls=disable", patient(&relay.url(&server.url())))).await.unwrap();
    let batches = || String::from_utf8_lossy(&relay.sent()).matches("JSON_TABLE").count();
    use_keys(&locks, "k", 40).await;
    let before = batches();
    use_keys(&locks, "k", 40).await;
    // MySQL may accept the batches.
    assert!(before > 0 && (batches() == before || MariaDbServer::is_mysql()), "{before}, then {}", batches());
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_for_a_pooler_stay_below_16_kb() {
    let server = Server::postgres();
    fill(&server, 0).await;
    let relay = Relay::recording(server.port());
    let locks = connect(&format!("{}&pooler=true", patient(&relay.url(&server.url())))).await.unwrap();
    for _ in 0..2 {
        use_keys(&locks, &"long".repeat(40), 200).await;
    }
    // A query is the letter Q, its length and its text.
    let sent = relay.sent();
    let queries = sent.windows(8).filter(|start| start[0] == b'Q' && start.ends_with(b"DO "));
    let longest = queries.map(|start| u32::from_be_bytes(start[1..5].try_into().unwrap())).max().unwrap();
    assert!((4_000..16_000).contains(&longest), "{longest} bytes");
}
