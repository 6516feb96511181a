//! On PostgreSQL, the benchmark compares dlock with the advisory lock, and with a bare row lock.

use super::sql_pool::{self, Pool};
use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::plain_url;
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, RunningCount, Subject};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgPool, Row};
use std::sync::Arc;
use tokio::sync::Mutex;

const USUAL_LOCK: Rival =
    Rival::rust("advisory lock", |url, _| Box::new(lock_on_one_connection(plain_url(url).to_owned())));

/// The client has no pool, which would add a ping to each use and a second connection.
fn lock_on_one_connection(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let connection = Arc::new(Mutex::new(PgConnection::connect(&url).await?));
            Ok(move |key: String| {
                let connection = connection.clone();
                async move {
                    let mut connection = connection.lock_owned().await;
                    sqlx::query("SELECT pg_advisory_lock(hashtext($1))").bind(&key).execute(&mut *connection).await?;
                    Ok(async move {
                        sqlx::query("SELECT pg_advisory_unlock(hashtext($1))")
                            .bind(&key)
                            .execute(&mut *connection)
                            .await?;
                        Ok(())
                    })
                }
            })
        }
    })
}

const POOLED_LOCK: Rival =
    Rival::rust(USUAL_LOCK.name, |url, tasks| Box::new(lock_in_a_pool(plain_url(url).to_owned(), tasks)));
const ROW_LOCK: Rival = Rival::rust("bare row lock", |url, _| Box::new(bare_row_lock(plain_url(url).to_owned())));

pub(crate) const RIVALS: Rivals = Rivals {
    store: "PostgreSQL",
    one_key: &[USUAL_LOCK],
    many_keys: &[POOLED_LOCK, ROW_LOCK],
    short_holds: &[POOLED_LOCK],
    in_overview: 1,
};

const ROWS: &str = "CREATE TABLE IF NOT EXISTS bench_rows (key text PRIMARY KEY, until timestamptz NOT NULL)";
const INSERT: &str = "INSERT INTO bench_rows VALUES ($1, now() + interval '30 s') ON CONFLICT DO NOTHING";
const DELETE: &str = "DELETE FROM bench_rows WHERE key = $1";

/// Inserts a row to acquire a lock, and deletes it to release the lock.
fn bare_row_lock(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            sqlx::query(ROWS).execute(&mut PgConnection::connect(&url).await?).await?;
            let pool = Pool::<PgConnection>::connect(&url, sql_pool::SMALL).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    loop {
                        let mut connection = pool.take().await?;
                        let inserted = sqlx::query(INSERT).bind(&key).execute(&mut connection).await;
                        pool.put(connection);
                        if inserted?.rows_affected() == 1 {
                            break;
                        }
                        tokio::time::sleep(sql_pool::PAUSE).await;
                    }
                    Ok(async move {
                        let mut connection = pool.take().await?;
                        sqlx::query(DELETE).bind(&key).execute(&mut connection).await?;
                        pool.put(connection);
                        Ok(())
                    })
                }
            })
        }
    })
}

/// The lock belongs to a connection, so each task needs one.
fn lock_in_a_pool(url: String, tasks: u32) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let pool = Pool::<PgConnection>::connect(&url, tasks as usize).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    let mut connection = pool.take().await?;
                    sqlx::query("SELECT pg_advisory_lock(hashtextextended($1, 0))")
                        .bind(&key)
                        .execute(&mut connection)
                        .await?;
                    Ok(async move {
                        sqlx::query("SELECT pg_advisory_unlock(hashtextextended($1, 0))")
                            .bind(&key)
                            .execute(&mut connection)
                            .await?;
                        pool.put(connection);
                        Ok(())
                    })
                }
            })
        }
    })
}

/// Counts statements with the `pg_stat_statements` extension.
pub(super) struct Statements(pub(super) String);
/// A connection pool, and the server's statement count at the start of the measurement.
struct StatementsBefore(PgPool, i64);

async fn count(pool: &PgPool) -> Result<i64> {
    Ok(sqlx::query("SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements").fetch_one(pool).await?.get(0))
}

#[async_trait]
impl RequestCounter for Statements {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let pool = PgPoolOptions::new().max_connections(1).connect(&self.0).await?;
        sqlx::query("CREATE EXTENSION IF NOT EXISTS pg_stat_statements").execute(&pool).await?;
        let before = count(&pool).await?;
        Ok(Box::new(StatementsBefore(pool, before)))
    }
}

#[async_trait]
impl RunningCount for StatementsBefore {
    async fn stop(self: Box<Self>) -> Result<u64> {
        Ok(u64::try_from(count(&self.0).await? - self.1)?.saturating_sub(1))
    }
}
