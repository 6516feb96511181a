//! A seeded load. `DLOCK_SERVICE_SECONDS` sets its duration, and `DLOCK_SIMULATION_SEED` repeats the handlers' choices.

use super::{Database, all_connections, cancel_after, client, pool_of};
use crate::common::Server;
use dlock_core::{Error, Locks};
use dlock_fixtures::PgBouncer;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sqlx::{Connection, MySql, Pool, Postgres};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// On a busy machine, the load continues until this many locks and jobs are done.
const AT_LEAST: usize = 20;

struct Service<DB: Database> {
    pool: Pool<DB>,
    end: Instant,
    last_write: Cell<i64>,
    /// The writes that must be stored in the end. Their ids are even, and all others are rolled back.
    kept_writes: RefCell<BTreeSet<i64>>,
    done_jobs: RefCell<BTreeSet<u64>>,
    is_held: [Cell<bool>; 2],
    last_token: [Cell<u64>; 2],
    grants: Cell<usize>,
}

impl<DB: Database> Service<DB> {
    fn is_running(&self) -> bool {
        assert!(self.end.elapsed() < Duration::from_secs(60), "the clients make no progress");
        Instant::now() < self.end || self.grants.get().min(self.done_jobs.borrow().len()) < AT_LEAST
    }

    fn write(&self, is_kept: bool) -> String {
        self.last_write.set(self.last_write.get() + 2);
        let id = self.last_write.get() + i64::from(!is_kept);
        self.kept_writes.borrow_mut().extend(is_kept.then_some(id));
        format!("INSERT INTO {}.writes VALUES ({id}, 1)", DB::home())
    }

    /// Ends the transaction that an earlier handler has left. Only this session can see its open write.
    async fn settle(connection: &mut DB::Connection) {
        let home = DB::home();
        let end = match DB::execute(connection, &format!("SELECT id FROM {home}.writes WHERE is_open = 1"))
            .await
            .as_deref()
        {
            Ok([id]) if id % 2 == 0 => format!("UPDATE {home}.writes SET is_open = 0 WHERE id = {id}; COMMIT"),
            _ => "ROLLBACK".to_owned(),
        };
        let reset = if DB::IS_POSTGRES { "" } else { "; SET autocommit = 1" };
        DB::execute(connection, &(end + reset)).await.unwrap();
    }

    async fn handle_requests(&self, mut random: StdRng) {
        while self.is_running() {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..20))).await;
            let mut connection = self.pool.acquire().await.unwrap();
            Self::settle(&mut connection).await;
            let sql = match random.random_range(0..8) {
                0 | 1 => format!("BEGIN; {}", self.write(random.random())),
                2 if DB::IS_POSTGRES => {
                    DB::execute(&mut connection, "BEGIN; SELECT 1 / 0").await.unwrap_err();
                    continue;
                }
                2 => format!("SET autocommit = 0; {}", self.write(random.random())),
                3 | 4 => {
                    let handler = async {
                        let mut transaction = Connection::begin(&mut *connection).await.unwrap();
                        DB::execute(&mut transaction, &self.write(false)).await.unwrap();
                        transaction.rollback().await.unwrap();
                    };
                    cancel_after(random.random_range(1..5), handler).await;
                    continue;
                }
                5 => DB::switch_to("tenant"),
                _ => DB::switch_to(DB::home()),
            };
            DB::execute(&mut connection, &sql).await.unwrap();
        }
    }

    async fn take_locks(&self, locks: &Locks, key: usize) {
        while self.is_running() {
            let Some(guard) = unless_unavailable(locks.lock(format!("lock/{key}")).acquire().await) else { continue };
            assert!(!self.is_held[key].replace(true), "two clients hold lock/{key}");
            assert!(self.last_token[key].replace(guard.token().0) < guard.token().0, "a token has not grown");
            tokio::time::sleep(Duration::from_millis(20)).await;
            self.is_held[key].set(false);
            self.grants.set(self.grants.get() + 1);
            unless_unavailable(guard.release().await);
        }
    }

    async fn run_jobs(&self, locks: &Locks) {
        let mut number = 0;
        while self.is_running() {
            let job = locks.job(format!("job/{number}")).once_for("only").wait();
            let run = job.run(async |_| {
                assert!(self.done_jobs.borrow_mut().insert(number), "job/{number} has run twice");
                tokio::time::sleep(Duration::from_millis(20)).await;
                Ok::<_, Error>(())
            });
            if unless_unavailable(Box::pin(run).await).is_some() {
                assert!(self.done_jobs.borrow().contains(&number), "job/{number} was skipped");
                number += 1;
            }
        }
    }
}

/// At times, all connections are in a transaction.
fn unless_unavailable<T>(result: Result<T, Error>) -> Option<T> {
    result.inspect_err(|error| assert!(error.is_retryable(), "{}", error.chain())).ok()
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

async fn serve<DB: Database>(server: &Server, url: &str) {
    let seed = dlock_fixtures::seeds::random_seed();
    server.sql("CREATE SCHEMA tenant; CREATE TABLE writes (id bigint PRIMARY KEY, is_open int)");
    server.sql("CREATE INDEX open_writes ON writes (is_open)");
    let pool = pool_of::<DB>(url, 8);
    let clients = [client(&pool, "").await.unwrap(), client(&pool, "pooler=true").await.unwrap()];
    client(&pool, "table=tenant.dlock_locks&pooler=true").await.unwrap();
    let service = Service {
        pool,
        end: Instant::now() + Duration::from_secs(variable("DLOCK_SERVICE_SECONDS").unwrap_or(3)),
        last_write: Cell::default(),
        kept_writes: RefCell::default(),
        done_jobs: RefCell::default(),
        is_held: Default::default(),
        last_token: Default::default(),
        grants: Cell::default(),
    };
    let handlers = async {
        join_all((0..3).map(|handler| service.handle_requests(StdRng::seed_from_u64(seed ^ handler)))).await;
        for mut connection in all_connections(&service.pool).await {
            Service::<DB>::settle(&mut connection).await;
        }
    };
    tokio::join!(
        handlers,
        join_all((0..4).map(|task| service.take_locks(&clients[task % 2], task / 2))),
        join_all(clients.iter().map(|locks| service.run_jobs(locks))),
    );
    let stored: BTreeSet<i64> = server.sql("SELECT id FROM writes").lines().map(|id| id.parse().unwrap()).collect();
    let wrong = &stored ^ &service.kept_writes.take();
    assert!(wrong.is_empty(), "these writes were lost (even) or committed (odd): {wrong:?}");
    assert_eq!(server.sql("SELECT count(*) FROM tenant.dlock_locks AS own WHERE own.key NOT LIKE '_primary'"), "0");
    println!("{} grants, {} jobs, {} writes", service.grants.get(), service.done_jobs.take().len(), stored.len());
}

#[tokio::test]
async fn service_keeps_its_locks_jobs_and_writes_in_postgres() {
    let server = Server::postgres();
    Box::pin(serve::<Postgres>(&server, &server.url())).await;
}

#[tokio::test]
async fn service_keeps_its_locks_jobs_and_writes_in_mariadb() {
    let server = Server::mariadb();
    Box::pin(serve::<MySql>(&server, &server.url())).await;
}

#[tokio::test]
#[ignore = "full: repeats the load behind a pooler"]
async fn service_keeps_its_locks_jobs_and_writes_behind_pgbouncer() {
    let server = Server::postgres();
    let pooler = PgBouncer::start(server.port(), 10);
    Box::pin(serve::<Postgres>(&server, &pooler.url())).await;
}
