//! On MariaDB and MySQL, the benchmark compares dlock with raw statements and with `GET_LOCK`.

use super::sql_pool::{self, Pool};
use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::{Setup, plain_url};
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, Role, RunningCount, Subject};
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{Connection, MySqlConnection, MySqlPool, Row};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The number of connections in dlock's pool.
const POOL: u32 = 5;
/// The number of connections for `GET_LOCK`. Up to 256 tasks can wait at the same time, and each one needs a connection.
const BLOCKING_POOL: u32 = 300;

async fn pool(url: &str, connections: u32) -> Result<MySqlPool> {
    let options = MySqlPoolOptions::new().max_connections(connections).acquire_timeout(Duration::from_secs(60));
    Ok(options.connect(url).await?)
}

pub(crate) fn add_subjects(setup: &mut Setup) -> Result<()> {
    let url = setup.plain_url().to_owned();
    let note = "uses 5 connections; two updates of one row, each in its own transaction";
    setup.add_pair_baselines("raw update + update", note, || pairs(url.clone()));
    get_lock(setup);
    setup.request_counter = Some(Arc::new(Questions(setup.plain_url().to_owned())));
    Ok(())
}

const TABLE: &str = "CREATE TABLE IF NOT EXISTS bench_raw (name varbinary(255) PRIMARY KEY, holder varbinary(64), \
    until datetime(6), token bigint NOT NULL) ENGINE = InnoDB";
const MAKE: &str = "INSERT IGNORE INTO bench_raw VALUES (?, NULL, NULL, 0)";
const ACQUIRE: &str = "UPDATE bench_raw SET holder = ?, until = UTC_TIMESTAMP(6) + INTERVAL 30 SECOND, token = token + 1 \
    WHERE name = ? AND (holder IS NULL OR until < UTC_TIMESTAMP(6))";
const RELEASE: &str = "UPDATE bench_raw SET holder = NULL WHERE name = ? AND holder = ?";

/// One statement acquires the lock, and another one releases it.
fn pairs(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let pool = pool(&url, POOL).await?;
            sqlx::query(TABLE).execute(&pool).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    let id = uuid::Uuid::new_v4().simple().to_string();
                    let acquire = || sqlx::query(ACQUIRE).bind(&id).bind(&key).execute(&pool);
                    if acquire().await?.rows_affected() == 0 {
                        // The key has no row yet, or another client holds the lock.
                        sqlx::query(MAKE).bind(&key).execute(&pool).await?;
                        if acquire().await?.rows_affected() == 0 {
                            return Err("another holder has the lock".into());
                        }
                    }
                    Ok(async move {
                        let done = sqlx::query(RELEASE).bind(&key).bind(&id).execute(&pool).await?;
                        if done.rows_affected() == 1 { Ok(()) } else { Err("the lock was lost".into()) }
                    })
                }
            })
        }
    })
}

async fn wait_for_lock(connection: &mut MySqlConnection, key: &str) -> Result<()> {
    let lock = sqlx::query("SELECT GET_LOCK(?, 60)").bind(key).fetch_one(connection).await?;
    if lock.get::<Option<i64>, _>(0) == Some(1) { Ok(()) } else { Err("GET_LOCK timed out".into()) }
}

fn get_lock(setup: &mut Setup) {
    let url = setup.plain_url().to_owned();
    let peer = subject(move || {
        let url = url.clone();
        async move {
            let pool = pool(&url, BLOCKING_POOL).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    let mut connection = pool.acquire().await?;
                    wait_for_lock(&mut connection, &key).await?;
                    Ok(async move {
                        sqlx::query("DO RELEASE_LOCK(?)").bind(&key).execute(&mut *connection).await?;
                        Ok(())
                    })
                }
            })
        }
    });
    let note = "blocks a connection for each waiting task; writes nothing to disk; has no TTL and no fencing token; does not work behind a pooler";
    setup.add("GET_LOCK, blocking", Role::Peer, note, peer);
}

const USUAL_LOCK: Rival = Rival::rust("GET_LOCK", |url| Box::new(lock_on_one_connection(plain_url(url).to_owned())));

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

const POOLED_LOCK: Rival = Rival::rust(USUAL_LOCK.name, |url| Box::new(lock_in_a_pool(plain_url(url).to_owned())));
const ROW_LOCK: Rival = Rival::rust("bare row lock", |url| Box::new(bare_row_lock(plain_url(url).to_owned())));

pub(crate) const RIVALS: Rivals =
    Rivals { store: "MariaDB", one_key: &[USUAL_LOCK], many_keys: &[POOLED_LOCK, ROW_LOCK], in_overview: 1 };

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

fn lock_in_a_pool(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let pool = Pool::<MySqlConnection>::connect(&url, sql_pool::LARGE).await?;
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
struct Questions(String);
/// A connection pool, and the value of `Questions` at the start of the measurement.
struct QuestionsBefore(MySqlPool, u64);

async fn count(pool: &MySqlPool) -> Result<u64> {
    let row = sqlx::query("SHOW GLOBAL STATUS LIKE 'Questions'").fetch_one(pool).await?;
    Ok(row.get::<String, _>(1).parse()?)
}

#[async_trait]
impl RequestCounter for Questions {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let pool = pool(&self.0, 1).await?;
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
