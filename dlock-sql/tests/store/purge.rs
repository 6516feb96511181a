//! Tests that purging deletes only the rows of locks that have not been used for a long time.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

use crate::common::{Server, connect};
use dlock_core::backend::record::{Purge, RecordStore};
use dlock_core::{Clock, ErrorKind, LockKey, Locks};
use dlock_fixtures::{Relay, wait_until};
use dlock_sql::fence::Fence;
use dlock_sql::{MySqlBackend, MySqlStore, PostgresBackend, PostgresStore, SqlDatabase, SqlStore};
use futures_util::{StreamExt, stream};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Makes a row look as if it had been unused for years.
fn age(server: &Server, key: &str) {
    server.sql(&format!("UPDATE dlock_locks SET changed = '2020-01-01' WHERE dlock_locks.key = '{key}'"));
}

fn insert(server: &Server, key: &str, record: &str) {
    server.sql(&format!("INSERT INTO dlock_locks VALUES ('{key}', 1, '{record}', '', NULL, 0, '2020-01-01')"));
}

fn keys(server: &Server) -> Vec<String> {
    let keys = server.sql(
        "SELECT dlock_locks.key FROM dlock_locks WHERE dlock_locks.key NOT LIKE '_primary' ORDER BY dlock_locks.key",
    );
    keys.lines().map(str::to_owned).collect()
}

async fn only_unused_rows_are_purged<F: Future<Output = u64>>(server: &Server, locks: Locks, purge: impl Fn() -> F) {
    let used = locks.lock("a-used").acquire().await.unwrap();
    let before = used.token();
    used.release().await.unwrap();
    age(server, "a-used");
    let held = locks.lock("b-held").acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("b-held").acquire());
    while locks.inspect("b-held").await.unwrap().waiters.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    age(server, "b-held");
    locks.lock("c-recent").acquire().await.unwrap().release().await.unwrap();
    // If this row were deleted, the next token would be smaller than the row's last token.
    insert(server, "d-ahead", r#"{"v":1,"last_token":9000000000000000,"last_exclusive":0}"#);
    insert(server, "e-broken", "{ no record");
    // The client that held this lock crashed long ago.
    let entry = r#""id":"0123456789abcdef0123456789abcdef","mode":"exclusive","ttl_ms":500,"label":"x","since":1"#;
    let holder = format!(r#"{{{entry},"token":7,"floor":0,"expires":1000}}"#);
    insert(server, "f-dead", &format!(r#"{{"v":1,"last_token":7,"last_exclusive":7,"holders":[{holder}]}}"#));
    assert!(locks.inspect("f-dead").await.is_ok_and(|info| !info.is_held()), "the record is valid");
    assert_eq!(purge().await, 1);
    let rest = ["b-held", "c-recent", "d-ahead", "e-broken", "f-dead"];
    assert_eq!(keys(server), rest);
    // The crashed client's row is deleted once it has been unchanged for longer than that client's TTL.
    Clock::system().sleep(Duration::from_millis(800)).await;
    assert_eq!(purge().await, 1);
    assert_eq!(keys(server), rest[..4]);
    assert_eq!(purge().await, 0);
    // The next token is larger, although the row was deleted.
    assert!(locks.lock("a-used").acquire().await.unwrap().token() > before);
    assert_eq!(locks.lock("d-ahead").acquire().await.unwrap().token().0, 9_000_000_000_000_001);
    assert!(held.is_valid());
    held.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unused_rows_are_purged_from_postgres() {
    let server = Server::postgres();
    let store = PostgresStore::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    let locks = Locks::new(PostgresBackend::with_store(store.clone())).unwrap();
    only_unused_rows_are_purged(&server, locks, || async { store.purge_unused(HOUR).await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unused_rows_are_purged_from_mariadb() {
    let server = Server::mariadb();
    let store = MySqlStore::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    let locks = Locks::new(MySqlBackend::with_store(store.clone())).unwrap();
    only_unused_rows_are_purged(&server, locks, || async { store.purge_unused(HOUR).await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_purge_after_purges_in_the_background() {
    for server in Server::both() {
        let locks = connect(&format!("{}?create=true", server.url())).await.unwrap();
        let token = locks.lock("k").acquire().await.unwrap().token();
        locks.close().await.unwrap();
        age(&server, "k");
        let purging = connect(&format!("{}?purge_after=1h", server.url())).await.unwrap();
        tokio::task::block_in_place(|| {
            wait_until("the row is deleted", Duration::from_secs(20), || keys(&server).is_empty());
        });
        assert!(purging.lock("k").acquire().await.unwrap().token() > token);
        purging.close().await.unwrap();
    }
}

async fn purge_deletes_in_batches<DB: SqlDatabase>(server: Server) {
    let relay = Relay::to(server.port());
    let url = format!("{}?create=true&tls=disable&op_timeout=1m", relay.url(&server.url()));
    let store = SqlStore::<DB>::connect(&url.parse().unwrap()).await.unwrap();
    server.sql(
        r#"INSERT INTO dlock_locks WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 899)
           SELECT CONCAT('k', n), n, '{"v":1,"last_token":7,"last_exclusive":7}', '', NULL, 7, '2020-01-01' FROM s"#,
    );
    relay.take_exchanges();
    assert_eq!((store.purge_unused(HOUR).await.unwrap(), keys(&server).len()), (900, 0));
    assert!(relay.exchanges() <= 15, "{} exchanges", relay.exchanges());

    insert(&server, "same", "");
    insert(&server, "written", "");
    let rows = [("same", 1), ("written", 2), ("missing", 1)].map(|(key, version)| {
        Ok((LockKey::new(key).unwrap(), dlock_core::backend::record::WithInbox::written(version, None)))
    });
    assert_eq!(store.delete_all(stream::iter(rows).boxed()).await.unwrap(), 1);
    assert_eq!(keys(&server), ["written"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_deletes_in_batches_and_compares_each_version() {
    purge_deletes_in_batches::<sqlx::Postgres>(Server::postgres()).await;
    purge_deletes_in_batches::<sqlx::MySql>(Server::mariadb()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_for_a_user_who_may_not_purge() {
    let server = Server::postgres();
    drop(connect(&format!("{}?create=true", server.url())).await.unwrap());
    server.sql("CREATE ROLE worker LOGIN; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO worker");
    insert(&server, "k", r#"{"v":1,"last_token":7,"last_exclusive":7}"#);
    let url = format!("{}?purge_after=1h", server.url_as("worker"));
    let store = PostgresStore::connect(&url.parse().unwrap()).await.unwrap();
    let refused = store.purge_unused(HOUR).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unauthorized, "{}", refused.chain());
    let locks = Locks::new(PostgresBackend::with_store(store)).unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(keys(&server), ["k"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds of CPU time"]
async fn keys_that_were_used_once_leave_no_locks_and_no_fences() {
    let server = Server::postgres();
    let url = format!("{}?create=true&op_timeout=1m", server.url());
    let store = PostgresStore::connect(&url.parse().unwrap()).await.unwrap();
    let locks = connect(&url).await.unwrap();
    let fence = Fence::new(sqlx::PgPool::connect(&server.url()).await.unwrap());
    let use_once = async |number: usize| {
        let key = format!("orders/{number}");
        let guard = locks.lock(&*key).acquire().await.unwrap();
        fence.run(&key, &guard, async |_| dlock_core::Result::<()>::Ok(())).await.unwrap();
        let token = guard.token();
        guard.release().await.unwrap();
        token
    };
    let tokens: Vec<_> = stream::iter(0..2_000).map(&use_once).buffered(8).collect().await;
    let held = locks.lock("held").acquire().await.unwrap();
    let purge = async || (store.purge_unused(HOUR).await.unwrap(), fence.purge_unused(HOUR).await.unwrap());
    assert_eq!(purge().await, (0, 0));
    server.sql("UPDATE dlock_locks SET changed = '2020-01-01'; UPDATE dlock_fences SET changed = '2020-01-01'");
    assert_eq!(purge().await, (2_000, 2_000));
    assert_eq!(keys(&server), ["held"]);
    assert_eq!(server.sql("SELECT count(*) FROM dlock_fences"), "0");
    held.release().await.unwrap();
    for number in (0..2_000).step_by(100) {
        assert!(use_once(number).await > tokens[number]);
    }
}

async fn note_is_a_marked_row_that_stays<DB: SqlDatabase>(server: &Server) {
    let store = SqlStore::<DB>::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    let name = LockKey::new("shop/report").unwrap();
    // The row stays even if its text looks like the record of an unused lock.
    let text = r#"{"v":1,"last_token":7,"last_exclusive":7}"#;
    assert!(store.notes().unwrap().swap_note(&name, None, text).await.unwrap());
    age(server, "shop/report\u{1f}note");
    assert_eq!((store.purge_unused(HOUR).await.unwrap(), store.scan("").count().await), (0, 0));
    assert_eq!(keys(server), ["shop/report\u{1f}note"]);
    assert_eq!(
        server.sql(
            "SELECT record FROM dlock_locks WHERE holders = '' AND expires IS NULL AND last_token = 0 AND \
             dlock_locks.key NOT LIKE '_primary'"
        ),
        text
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_keep_their_layout_and_need_only_the_rights_of_their_prefix() {
    let [postgres, maria] = Server::both();
    note_is_a_marked_row_that_stays::<sqlx::Postgres>(&postgres).await;
    note_is_a_marked_row_that_stays::<sqlx::MySql>(&maria).await;
    postgres.sql(
        "CREATE ROLE team LOGIN; GRANT SELECT, INSERT, UPDATE ON dlock_locks TO team; ALTER TABLE dlock_locks ENABLE \
         ROW LEVEL SECURITY; CREATE POLICY own ON dlock_locks USING (key LIKE 'team/%')",
    );
    let store = PostgresStore::connect(&postgres.url_as("team").parse().unwrap()).await.unwrap();
    let notes = store.notes().unwrap();
    assert!(notes.swap_note(&LockKey::new("team/report").unwrap(), None, "done").await.unwrap());
    assert_eq!(notes.list_notes("").map(|note| note.unwrap().1).collect::<Vec<_>>().await, ["done"]);
}
