//! Tests how the table is created and updated, and which privileges users need.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

use crate::common::{Server, connect};
use dlock_core::backend::{LockBackend, Wake};
use dlock_core::{Clock, ErrorKind, Locks, Registry};
use dlock_fixtures::seeds::random_below;
use dlock_sql::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore, SqlOptions};
use std::time::Duration;

#[tokio::test]
async fn the_error_for_a_missing_table_shows_the_sql() {
    for server in Server::both() {
        let url = server.url();
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        for words in ["CREATE TABLE", "create=true", "dlock init"] {
            assert!(error.to_string().contains(words), "{error}");
        }
        let locks = connect(&format!("{url}?create=true&table=other_locks")).await.unwrap();
        locks.lock("k").acquire().await.unwrap().release().await.unwrap();
        connect(&format!("{url}?table=other_locks")).await.unwrap();
        assert_eq!(server.sql("SELECT other_locks.key FROM other_locks WHERE last_token > 0"), "k");
    }
}

#[tokio::test]
async fn errors_in_a_url_are_explained() {
    for (url, words) in [
        ("postgres://h", "does not name a database"),
        ("postgres://h1,h2/d", "one host"),
        ("mysql://h/d?table=a;b", "not a valid table name"),
        ("mysql://h/d?pool=1", "2 to 1000"),
        ("mysql://h/d?pooler=maybe", "pooler"),
        ("postgres://h/d?tls=maybe", "verify-full"),
        ("postgres://h/d?tabel=x", "tabel"),
        ("postgres://h/d?purge_after=5m", "1h or more"),
        ("postgres://h/d?clock_margin=2h", "up to 1h"),
        ("postgres://h/d?tls_ca=/ca.pem", "verify-full"),
    ] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
        assert!(error.to_string().contains(words), "{error}");
    }
    let error = connect("postgres://127.0.0.1:1/d?op_timeout=1s").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test]
async fn few_privileges_are_enough() {
    let [postgres, maria] = Server::both();
    for server in [&postgres, &maria] {
        drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    }
    postgres.sql(
        "CREATE ROLE worker LOGIN; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO worker; CREATE ROLE reader LOGIN; \
         GRANT SELECT ON dlock_locks TO reader; CREATE ROLE stranger LOGIN",
    );
    maria.sql(
        "CREATE USER worker; GRANT SELECT, INSERT, UPDATE ON test.dlock_locks TO worker; CREATE USER reader; GRANT \
         SELECT ON test.dlock_locks TO reader; CREATE USER stranger; CREATE DATABASE other; GRANT ALL ON other.* TO \
         stranger",
    );
    for server in [&postgres, &maria] {
        let worker = connect(&format!("{}?create=true", server.url_as("worker"))).await.unwrap();
        let guard = worker.lock("k").label("a worker").acquire().await.unwrap();
        // A user with only the `SELECT` privilege can list locks.
        let reader = connect(&format!("{}?create=true", server.url_as("reader"))).await.unwrap();
        assert_eq!(reader.inspect("k").await.unwrap().holders[0].label.as_deref(), Some("a worker"));
        let error = reader.lock("other").acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        assert!(error.to_string().contains("GRANT SELECT, INSERT, UPDATE ON dlock_locks"), "{error}");
        guard.release().await.unwrap();
        let error = connect(&server.url_as("stranger")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        assert!(error.to_string().contains("GRANT SELECT"), "{error}");
    }
}

#[tokio::test]
async fn the_table_shows_holders_to_people() {
    let [postgres, maria] = Server::both();
    let in_postgres = "SELECT key, holders, last_token, expires - now() BETWEEN '15 s' AND '30 s' FROM dlock_locks \
                       WHERE last_token > 0";
    let in_maria = "SELECT CONCAT_WS('|', `key`, holders, last_token, TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(6), \
                    expires) BETWEEN 15 AND 30) FROM dlock_locks";
    for (server, sql, yes) in [(postgres, in_postgres, "t"), (maria, in_maria, "1")] {
        let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
        let guard = locks.lock("jobs/7").label("the nightly job").acquire().await.unwrap();
        let token = guard.token();
        assert_eq!(server.sql(sql), format!("jobs/7|the nightly job|{token}|{yes}"));
        guard.release().await.unwrap();
        let unused = server.sql(sql);
        assert!(unused.starts_with(&format!("jobs/7||{token}")), "{unused}");
    }
}

/// The SQL that created the tables of schema version 1.
const POSTGRES_1: &str = "CREATE TABLE dlock_locks (key text COLLATE \"C\" PRIMARY KEY, version bigint NOT NULL, \
                          record text NOT NULL, holders text NOT NULL, changed timestamptz NOT NULL) WITH (fillfactor \
                          = 50)";
const MARIA_1: &str = "CREATE TABLE dlock_locks (`key` varbinary(255) PRIMARY KEY, version bigint NOT NULL, record \
                       mediumtext CHARACTER SET utf8mb4 NOT NULL, holders text CHARACTER SET utf8mb4 NOT NULL, \
                       changed datetime(6) NOT NULL) ENGINE = InnoDB";

#[tokio::test]
async fn older_tables_are_updated_and_newer_ones_are_left_alone() {
    let registry = Registry::new().with(dlock_sql::driver());
    let [postgres, maria] = Server::both();
    let newer_postgres = "COMMENT ON TABLE dlock_locks IS 'dlock schema 9'";
    let newer_maria = "ALTER TABLE dlock_locks COMMENT = 'dlock schema 9'";
    for (server, create, newer) in [(postgres, POSTGRES_1, newer_postgres), (maria, MARIA_1, newer_maria)] {
        server.sql(create);
        server.sql(
            "INSERT INTO dlock_locks VALUES ('old', 5, \
             '{\"v\":1,\"last_token\":9000000000000000,\"last_exclusive\":7}', '', now()), ('broken', 6, '{ no \
             record', '', now())",
        );
        let url = server.url();
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        assert!(error.to_string().contains("schema 1") && error.to_string().contains("dlock init"), "{error}");
        let parsed = url.parse().unwrap();
        assert!(registry.init(&parsed).await.unwrap().unwrap().contains("from schema 1 to 2"));
        assert!(registry.init(&parsed).await.unwrap().unwrap().contains("up to date"));
        let tokens =
            server.sql("SELECT last_token FROM dlock_locks WHERE dlock_locks.key NOT LIKE '_primary' ORDER BY version");
        assert_eq!(tokens.split_whitespace().collect::<Vec<_>>(), ["9000000000000000", "0"]);
        let locks = connect(&url).await.unwrap();
        // The next token is larger than the token in the old row.
        assert_eq!(locks.lock("old").acquire().await.unwrap().token().0, 9_000_000_000_000_001);
        server.sql(newer);
        let created = connect(&format!("{url}?create=true")).await.map(drop);
        for outcome in [created, registry.init(&parsed).await.map(drop)] {
            let error = outcome.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{}", error.chain());
            assert!(error.to_string().contains("schema 9"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_later_release_can_add_columns_and_indexes() {
    for server in Server::both() {
        let url = format!("{}?create=true", server.url());
        let before = connect(&url).await.unwrap();
        let guard = before.lock("k").acquire().await.unwrap();
        server.sql("ALTER TABLE dlock_locks ADD COLUMN later bigint NOT NULL DEFAULT 7");
        server.sql("CREATE INDEX dlock_later ON dlock_locks (later)");
        server.sql("UPDATE dlock_locks SET later = 8");
        let after = connect(&url).await.unwrap();
        assert!(after.lock("k").try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
        for (locks, key) in [(&after, "k"), (&before, "new")] {
            locks.lock(key).acquire().await.unwrap().release().await.unwrap();
        }
        let later = server.sql("SELECT later FROM dlock_locks WHERE last_token > 0 ORDER BY later");
        assert_eq!(later.split_whitespace().collect::<Vec<_>>(), ["7", "8"]);
    }
}

#[tokio::test]
async fn dlock_init_repairs_a_table_with_a_changed_comment() {
    for server in Server::both() {
        let url = format!("{}?create=true", server.url());
        drop(connect(&url).await.unwrap());
        match &server {
            Server::Postgres(server) => server.sql("COMMENT ON TABLE dlock_locks IS 'locks of the shop'"),
            Server::MariaDb(server) => server.sql("ALTER TABLE dlock_locks COMMENT = 'locks of the shop'"),
        };
        let error = connect(&server.url()).await.unwrap_err();
        assert!(error.to_string().contains("dlock init"), "{error}");
        drop(connect(&url).await.unwrap());
        connect(&server.url()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_can_create_the_table_at_the_same_time() {
    for server in Server::both() {
        for table in ["fresh", "fresh2"] {
            let url = format!("{}?create=true&pool=2&table={table}", server.url());
            let all = (0..12).map(|_| connect(&url));
            for locks in futures_util::future::join_all(all).await {
                locks.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_pool_of_the_application_is_used_and_stays_open() {
    let [postgres, maria] = Server::both();
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(1).connect(&postgres.url()).await.unwrap();
    let store = PostgresStore::from_pool(pool.clone(), SqlOptions::new().create(true)).await.unwrap();
    let backend = PostgresBackend::with_store(store);
    assert_eq!(backend.capabilities().wake, Wake::Event);
    let locks = Locks::new(backend).unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    let count: (i64,) =
        sqlx::query_as("SELECT count(*) FROM dlock_locks WHERE last_token > 0").fetch_one(&pool).await.unwrap();
    assert_eq!(count.0, 1);
    let pool = sqlx::mysql::MySqlPoolOptions::new().max_connections(1).connect(&maria.url()).await.unwrap();
    let options = SqlOptions::new().create(true).table("test.own_locks").unwrap();
    let locks =
        Locks::new(MySqlBackend::with_store(MySqlStore::from_pool(pool.clone(), options).await.unwrap())).unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    let count: (i64,) = sqlx::query_as("SELECT count(*) FROM own_locks").fetch_one(&pool).await.unwrap();
    assert_eq!(count.0, 1);
}

async fn pool_serves_only_its_own_database<DB: dlock_sql::SqlDatabase>(server: Server) {
    server.sql("CREATE DATABASE other");
    let url = server.url();
    let other = format!("{}/other", url.rsplit_once('/').unwrap().0);
    let without_server = format!("{}://", url.split_once(':').unwrap().0);
    for (given, place) in [(&url, &url), (&without_server, &url), (&other, &other)] {
        let pool = sqlx::Pool::<DB>::connect(&url).await.unwrap();
        let registry = Registry::new().with(dlock_sql::driver_with(pool.clone()));
        let locks = registry.connect(&format!("{given}?prefix=shop&create=true&lazy=true")).await.unwrap();
        let guard = locks.lock("k").acquire().await.unwrap();
        let plain = connect(&format!("{place}?prefix=shop")).await.unwrap();
        assert!(plain.lock("k").try_acquire().await.unwrap().is_none(), "{given}");
        guard.release().await.unwrap();
        pool.close().await;
        assert_eq!(locks.inspect("k").await.is_err(), *place == url, "{given}");
    }
}

#[tokio::test]
async fn driver_with_a_pool_obeys_the_url() {
    pool_serves_only_its_own_database::<sqlx::Postgres>(Server::postgres()).await;
    pool_serves_only_its_own_database::<sqlx::MySql>(Server::mariadb()).await;
}

async fn cancelled_acquisitions_leave_nothing_behind(server: Server) {
    let url = format!("{}?create=true", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let clock = Clock::system();
    let mut cancelled = 0;
    for round in 0..1_000_u64 {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(random_below(3_000));
        let acquired = clock.timeout_at(moment, one.lock("k").acquire()).await;
        cancelled += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        let guard = two.lock("k").wait_at_most(Duration::from_secs(10)).acquire().await.expect("the lock is free");
        guard.release().await.unwrap();
    }
    assert!(cancelled > 300, "only {cancelled} acquisitions were cancelled");
    let in_use = "SELECT count(*) FROM dlock_locks WHERE record LIKE '%\"holders\"%' OR record LIKE '%\"queue\"%'";
    dlock_fixtures::wait_until("no row is in use", Duration::from_secs(10), || server.sql(in_use) == "0");
    assert_eq!(server.sql("SELECT count(*) FROM dlock_locks WHERE last_token > 0"), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_acquisitions_leave_nothing_behind_in_postgres() {
    cancelled_acquisitions_leave_nothing_behind(Server::postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds of CPU time"]
async fn cancelled_acquisitions_leave_nothing_behind_in_mariadb() {
    cancelled_acquisitions_leave_nothing_behind(Server::mariadb()).await;
}
