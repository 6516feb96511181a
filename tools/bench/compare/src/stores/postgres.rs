//! On PostgreSQL, the benchmark compares dlock with raw statements and with the advisory lock of sqlx.

use super::sql_pool::{self, Pool};
use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::{Setup, plain_url};
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, Role, RunningCount, Subject};
use sqlx::postgres::{PgAdvisoryLock, PgPoolOptions};
use sqlx::{Connection, PgConnection, PgPool, Row};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The number of connections in dlock's pool, excluding the connection that listens for notifications.
const POOL: u32 = 4;
/// The number of connections for advisory locks. Up to 256 tasks can wait at the same time, and each one needs a connection.
const BLOCKING_POOL: u32 = 300;

async fn pool(url: &str, connections: u32) -> Result<PgPool> {
    let options = PgPoolOptions::new().max_connections(connections).acquire_timeout(Duration::from_secs(60));
    Ok(options.connect(url).await?)
}

pub(crate) fn add_subjects(setup: &mut Setup) -> Result<()> {
    let url = setup.plain_url().to_owned();
    let note = "uses 4 connections; an upsert and an update of one row, each in its own transaction";
    setup.add_pair_baselines("raw upsert + update", note, || pairs(url.clone()));
    sqlx_lock(setup);
    setup.request_counter = Some(Arc::new(Statements(setup.plain_url().to_owned())));
    Ok(())
}

const TABLE: &str = "CREATE TABLE IF NOT EXISTS bench_raw \
    (key text PRIMARY KEY, holder text, until timestamptz, token bigint NOT NULL) WITH (fillfactor = 50)";
const ACQUIRE: &str = "INSERT INTO bench_raw AS l (key, holder, until, token) \
    VALUES ($1, $2, clock_timestamp() + interval '30 s', 1) \
    ON CONFLICT (key) DO UPDATE SET holder = $2, until = clock_timestamp() + interval '30 s', token = l.token + 1 \
    WHERE l.holder IS NULL OR l.until < clock_timestamp() RETURNING token";
const RELEASE: &str = "UPDATE bench_raw SET holder = NULL WHERE key = $1 AND holder = $2";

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
                    let row = sqlx::query(ACQUIRE).bind(&key).bind(&id).fetch_optional(&pool).await?;
                    let _token: i64 = row.ok_or("another holder has the lock")?.get(0);
                    Ok(async move {
                        let done = sqlx::query(RELEASE).bind(&key).bind(&id).execute(&pool).await?;
                        if done.rows_affected() == 1 { Ok(()) } else { Err("the lock was lost".into()) }
                    })
                }
            })
        }
    })
}

fn sqlx_lock(setup: &mut Setup) {
    let url = setup.plain_url().to_owned();
    let peer = subject(move || {
        let url = url.clone();
        async move {
            let pool = pool(&url, BLOCKING_POOL).await?;
            Ok(move |key: String| {
                let pool = pool.clone();
                async move {
                    let guard = PgAdvisoryLock::new(&key).acquire(pool.acquire().await?).await?;
                    Ok(async move {
                        guard.release_now().await?;
                        Ok(())
                    })
                }
            })
        }
    });
    let note = "blocks a connection for each waiting task; writes nothing to disk; has no TTL and no fencing token; does not work behind a pooler";
    setup.add("sqlx PgAdvisoryLock", Role::Peer, note, peer);
}

const USUAL_LOCK: Rival =
    Rival::rust("advisory lock", |url| Box::new(lock_on_one_connection(plain_url(url).to_owned())));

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

const POOLED_LOCK: Rival = Rival::rust(USUAL_LOCK.name, |url| Box::new(lock_in_a_pool(plain_url(url).to_owned())));
const ROW_LOCK: Rival = Rival::rust("bare row lock", |url| Box::new(bare_row_lock(plain_url(url).to_owned())));

pub(crate) const RIVALS: Rivals =
    Rivals { store: "PostgreSQL", one_key: &[USUAL_LOCK], many_keys: &[POOLED_LOCK, ROW_LOCK], in_overview: 1 };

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

fn lock_in_a_pool(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let pool = Pool::<PgConnection>::connect(&url, sql_pool::LARGE).await?;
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
struct Statements(String);
/// A connection pool, and the server's statement count at the start of the measurement.
struct StatementsBefore(PgPool, i64);

async fn count(pool: &PgPool) -> Result<i64> {
    Ok(sqlx::query("SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements").fetch_one(pool).await?.get(0))
}

#[async_trait]
impl RequestCounter for Statements {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let pool = pool(&self.0, 1).await?;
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
