//! Tests that the database rejects reads and writes from a holder that has lost its lock.
#![allow(clippy::unwrap_used, clippy::future_not_send, reason = "each test has its own runtime")]

#[path = "../common/mod.rs"]
mod common;
mod transactions;

use common::{Server, connect};
use dlock_core::fence::StaleToken;
use dlock_core::{ErrorKind, FencingToken, Result};
use dlock_fixtures::PausedHolder;
use dlock_sql::SqlDatabase;
use dlock_sql::fence::{self, admit, admit_in};
use sqlx::{Database, Executor, IntoArguments, MySql, MySqlPool, PgConnection, PgPool, Pool, Postgres};
use std::time::Duration;

async fn write<DB: SqlDatabase>(pool: &Pool<DB>, token: FencingToken, balance: i64) -> Result<()>
where
    for<'c> &'c mut <DB as Database>::Connection: Executor<'c, Database = DB>,
    <DB as Database>::Arguments: IntoArguments<DB>,
{
    let mut transaction = pool.begin().await.unwrap();
    admit(&mut transaction, "account/7", token).await?;
    let sql = sqlx::AssertSqlSafe(format!("UPDATE account SET balance = {balance} WHERE id = 7"));
    sqlx::raw_sql(sql).execute(&mut *transaction).await.unwrap();
    transaction.commit().await.unwrap();
    Ok(())
}

async fn write_fenced(url: &str, token: FencingToken, balance: i64) -> Result<()> {
    if url.starts_with("postgres") {
        write(&PgPool::connect(url).await.unwrap(), token, balance).await
    } else {
        write(&MySqlPool::connect(url).await.unwrap(), token, balance).await
    }
}

async fn write_unfenced(url: &str, balance: i64) {
    let sql = sqlx::AssertSqlSafe(format!("UPDATE account SET balance = {balance} WHERE id = 7"));
    if url.starts_with("postgres") {
        sqlx::raw_sql(sql).execute(&PgPool::connect(url).await.unwrap()).await.unwrap();
    } else {
        sqlx::raw_sql(sql).execute(&MySqlPool::connect(url).await.unwrap()).await.unwrap();
    }
}

/// The holder is paused until its lease has expired, and then writes.
async fn holder(url: &str, fenced: bool) {
    let locks = connect(url).await.unwrap();
    let guard = locks.lock("account/7").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    PausedHolder::pause_here();
    if !fenced {
        write_unfenced(url, 101).await;
        return PausedHolder::report("written");
    }
    let error = write_fenced(url, guard.token(), 101).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::LeaseLost, "{}", error.chain());
    let stale = std::error::Error::source(&error).unwrap().downcast_ref::<StaleToken>().unwrap();
    assert!(stale.token == guard.token() && stale.highest > guard.token(), "{stale}");
    PausedHolder::report("refused");
}

/// Without the fence, the late write of a paused holder overwrites newer data.
async fn late_writes_are_refused(server: &Server) {
    let url = &server.url();
    drop(connect(&format!("{url}?create=true")).await.unwrap());
    server.sql("CREATE TABLE account (id int PRIMARY KEY, balance int); INSERT INTO account VALUES (7, 100)");
    for (is_fenced, answer, balance) in [(true, "refused", "250"), (false, "written", "101")] {
        let first = PausedHolder::start(url, is_fenced);
        let guard = connect(url).await.unwrap().lock("account/7").acquire().await.unwrap();
        write_fenced(url, guard.token(), 250).await.unwrap();
        assert_eq!(first.resume(), answer);
        assert_eq!(server.sql("SELECT balance FROM account"), balance);
        // The current holder can still write.
        write_fenced(url, guard.token(), 300).await.unwrap();
        assert_eq!(server.sql("SELECT balance FROM account"), "300");
        guard.release().await.unwrap();
    }
}

/// Two lock holders each add 1 to an account balance. The first holder writes after the second holder's read. Returns
/// the final balance and the number of accepted writes. This is a macro because `sqlx` has no common type for the
/// queries of two databases.
macro_rules! add_twice {
    ($pool:expr, $with_fenced_reads:expr) => {{
        let pool = &$pool;
        let holders = [FencingToken(1), FencingToken(2)];
        sqlx::raw_sql("UPDATE account SET balance = 0; DELETE FROM dlock_fences").execute(pool).await.unwrap();
        let balance = || sqlx::query_scalar::<_, i32>("SELECT balance FROM account WHERE id = 7");
        let mut seen = Vec::new();
        for token in holders {
            seen.push(match $with_fenced_reads {
                true => fence::run(pool, "account/7", token, async |db| balance().fetch_one(db).await).await.unwrap(),
                false => balance().fetch_one(pool).await.unwrap(),
            });
        }
        let mut accepted = 0;
        for (token, seen) in holders.into_iter().zip(seen) {
            let sql = sqlx::AssertSqlSafe(format!("UPDATE account SET balance = {} WHERE id = 7", seen + 1));
            let written = fence::run(pool, "account/7", token, async |db| sqlx::raw_sql(sql).execute(db).await).await;
            accepted += i32::from(written.is_ok());
        }
        (balance().fetch_one(pool).await.unwrap(), accepted)
    }};
}

/// The resource's row stays locked until the transaction ends, and a rollback restores the old token.
async fn admission_is_part_of_the_transaction<DB: SqlDatabase>(pool: Pool<DB>) {
    let mut early = pool.begin().await.unwrap();
    admit(&mut early, "r", FencingToken(5)).await.unwrap();
    let later = tokio::spawn({
        let pool = pool.clone();
        async move {
            let mut later = pool.begin().await.unwrap();
            admit(&mut later, "r", FencingToken(6)).await.unwrap();
            later.commit().await.unwrap();
        }
    });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!later.is_finished(), "a later holder did not wait for a write in flight");
    early.commit().await.unwrap();
    later.await.unwrap();
    let mut undone = pool.begin().await.unwrap();
    admit(&mut undone, "r", FencingToken(9)).await.unwrap();
    undone.rollback().await.unwrap();
    let mut next = pool.begin().await.unwrap();
    admit(&mut next, "r", FencingToken(7)).await.unwrap();
    let stale = admit(&mut next, "r", FencingToken(6)).await.unwrap_err();
    assert_eq!(stale.kind(), ErrorKind::LeaseLost, "{}", stale.chain());
    next.rollback().await.unwrap();
    // Names that differ only in case, accents or trailing spaces refer to different resources.
    let mut others = pool.begin().await.unwrap();
    for resource in ["R", "r ", "ŕ"] {
        admit(&mut others, resource, FencingToken(1)).await.unwrap();
    }
    let missing = admit_in(&mut others, "no_fences", "r", FencingToken(1)).await.unwrap_err();
    assert!(missing.to_string().contains("CREATE TABLE IF NOT EXISTS no_fences"), "{missing}");
}

#[tokio::main]
async fn main() {
    if let Some((url, fenced)) = PausedHolder::arguments() {
        return match url.strip_prefix(transactions::FREEZE) {
            Some(url) if url.starts_with("postgres") => transactions::frozen_holder::<Postgres>(url, fenced).await,
            Some(url) => transactions::frozen_holder::<MySql>(url, fenced).await,
            None => holder(&url, fenced).await,
        };
    }
    let postgres = Server::postgres();
    late_writes_are_refused(&postgres).await;
    let pool = PgPool::connect(&postgres.url()).await.unwrap();
    assert_eq!(add_twice!(pool, false), (1, 2), "two writes were accepted, and one was lost");
    assert_eq!(add_twice!(pool, true), (1, 1));
    // The future that `run` returns is `Send`.
    let spawned = pool.clone();
    let spawned = tokio::spawn(async move {
        let delete = async |db: &mut PgConnection| sqlx::query("DELETE FROM account").execute(&mut *db).await;
        fence::run(&spawned, "account/7", FencingToken(1), delete).await
    });
    assert_eq!(spawned.await.unwrap().unwrap_err().kind(), ErrorKind::LeaseLost);
    admission_is_part_of_the_transaction(pool).await;
    transactions::all::<Postgres>(&postgres).await;
    println!("fence: late requests are refused on PostgreSQL");
    let maria = Server::mariadb();
    late_writes_are_refused(&maria).await;
    let pool = MySqlPool::connect(&maria.url()).await.unwrap();
    assert_eq!(add_twice!(pool, false), (1, 2), "two writes were accepted, and one was lost");
    assert_eq!(add_twice!(pool, true), (1, 1));
    let duplicate = sqlx::query("INSERT INTO account VALUES (7, 1)");
    let error = fence::run(&pool, "d", FencingToken(1), async |db| duplicate.execute(db).await).await.unwrap_err();
    assert!(!error.is_retryable() && error.chain().contains("Duplicate"), "{}", error.chain());
    admission_is_part_of_the_transaction(pool).await;
    transactions::all::<MySql>(&maria).await;
    println!("fence: late requests are refused on MariaDB");
}
