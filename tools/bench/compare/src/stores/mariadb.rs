//! On MariaDB and MySQL, the benchmark compares dlock with `GET_LOCK`, and with a bare row lock.

use super::sql_pool::{self, Pool};
use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::plain_url;
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, RunningCount, Subject};
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{Connection, MySqlConnection, MySqlPool, Row};
use std::sync::Arc;
use tokio::sync::Mutex;

async fn wait_for_lock(connection: &mut MySqlConnection, key: &str) -> Result<()> {
    let lock = sqlx::query("SELECT GET_LOCK(?, 60)").bind(key).fetch_one(connection).await?;
    if lock.get::<Option<i64>, _>(0) == Some(1) { Ok(()) } else { Err("GET_LOCK timed out".into()) }
}

const USUAL_LOCK: Rival = Rival::rust("GET_LOCK", |url, _| Box::new(lock_on_one_connection(plain_url(url).to_owned())));

/// The client has no pool, which would add a ping to each use and a second connection.
fn lock_on_one_connection(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let connection = Arc::new(Mutex::new(MySqlConnection::connect(&url).await?));
            Ok(move |key: String| {
                let connection = connection.clone();
                async move {
                    let mut connection = connection.lock_owned().await;
                    wait_for_lock(&mut connection, &key).await?;
                    Ok(async move {
                        sqlx::query("DO RELEASE_LOCK(?)").bind(&key).execute(&mut *connection).await?;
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
    store: "MariaDB",
    one_key: &[USUAL_LOCK],
    many_keys: &[POOLED_LOCK, ROW_LOCK],
    short_holds: &[POOLED_LOCK],
    in_overview: 1,
};

const ROWS: &str =
    "CREATE TABLE IF NOT EXISTS bench_rows (name varbinary(255) PRIMARY KEY, until datetime(6) NOT NULL)";
const INSERT: &str = "INSERT IGNORE INTO bench_rows VALUES (?, UTC_TIMESTAMP(6) + INTERVAL 30 SECOND)";
const DELETE: &str = "DELETE FROM bench_rows WHERE name = ?";

/// Inserts a row to acquire a lock, and deletes it to release the lock.
fn bare_row_lock(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            sqlx::query(ROWS).execute(&mut MySqlConnection::connect(&url).await?).await?;
            let pool = Pool::<MySqlConnection>::connect(&url, sql_pool::SMALL).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    loop {
                        let mut connection = pool.take().await?;
                        let inserted = sqlx::query(INSERT).bind(&key).execute(&mut connection).await;
                        pool.put(connection);
                        if !is_deadlock(&inserted) && inserted?.rows_affected() == 1 {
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

/// Insertions that wait for the same deleted row can deadlock.
fn is_deadlock<T>(result: &sqlx::Result<T>) -> bool {
    matches!(result, Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some("40001"))
}

/// The lock belongs to a connection, so each task needs one.
fn lock_in_a_pool(url: String, tasks: u32) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let pool = Pool::<MySqlConnection>::connect(&url, tasks as usize).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    let mut connection = pool.take().await?;
                    wait_for_lock(&mut connection, &key).await?;
                    Ok(async move {
                        sqlx::query("DO RELEASE_LOCK(?)").bind(&key).execute(&mut connection).await?;
                        pool.put(connection);
                        Ok(())
                    })
                }
            })
        }
    })
}

/// Counts statements with the status variable `Questions`.
pub(super) struct Questions(pub(super) String);
/// A connection pool, and the value of `Questions` at the start of the measurement.
struct QuestionsBefore(MySqlPool, u64);

async fn count(pool: &MySqlPool) -> Result<u64> {
    let row = sqlx::query("SHOW GLOBAL STATUS LIKE 'Questions'").fetch_one(pool).await?;
    Ok(row.get::<String, _>(1).parse()?)
}

#[async_trait]
impl RequestCounter for Questions {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let pool = MySqlPoolOptions::new().max_connections(1).connect(&self.0).await?;
        let before = count(&pool).await?;
        Ok(Box::new(QuestionsBefore(pool, before)))
    }
}

#[async_trait]
impl RunningCount for QuestionsBefore {
    async fn stop(self: Box<Self>) -> Result<u64> {
        Ok((count(&self.0).await? - self.1).saturating_sub(1))
    }
}
