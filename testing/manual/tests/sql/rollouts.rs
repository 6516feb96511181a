//! Runs the examples that replace an advisory lock, on PostgreSQL, beside replicas that have only that lock.

use dlock_fixtures::PostgresServer;
use dlocks::Locks;
use sqlx::postgres::PgAdvisoryLock;
use sqlx::{Connection, PgConnection, PgPool};
use std::time::Duration;
use tokio::task::JoinHandle;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Includes an example as a module, and makes its function public as `run`.
macro_rules! example {
    ($name:ident, $function:ident) => {
        mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));

            pub(super) async fn run(locks: &Locks, pool: &sqlx::PgPool) -> Result<(), Error> {
                $function(locks, pool).await
            }
        }
    };
}

example!(beside_session_lock, book);
example!(beside_transaction_lock, book);
example!(without_old_lock, book_without_old_lock);

const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum OldLock {
    Session,
    Transaction,
}

#[derive(Clone, Copy, Debug)]
enum Version {
    Old(OldLock),
    Both(OldLock),
    New,
}

const EXAMPLES: [Version; 3] = [Version::Both(OldLock::Session), Version::Both(OldLock::Transaction), Version::New];

impl OldLock {
    /// Begins a transaction under this lock. A session's lock lasts until [`Self::commit`].
    async fn begin(self, db: &mut PgConnection) -> Result<(), Error> {
        if let Self::Session = self {
            PgAdvisoryLock::new("order").acquire(&mut *db).await?.leak();
        }
        sqlx::raw_sql("BEGIN").execute(&mut *db).await?;
        if let Self::Transaction = self {
            sqlx::raw_sql("SELECT pg_advisory_xact_lock(42)").execute(db).await?;
        }
        Ok(())
    }

    async fn commit(db: &mut PgConnection) -> Result<(), Error> {
        sqlx::raw_sql("COMMIT; SELECT pg_advisory_unlock_all()").execute(db).await?;
        Ok(())
    }
}

#[derive(Clone)]
struct Replica {
    locks: Locks,
    pool: PgPool,
}

impl Replica {
    async fn book(&self, version: Version) -> Result<(), Error> {
        let Self { locks, pool } = self;
        match version {
            Version::Old(old_lock) => {
                let mut db = pool.acquire().await?;
                old_lock.begin(&mut db).await?;
                let booked: i64 = sqlx::query_scalar("SELECT booked FROM flight").fetch_one(&mut *db).await?;
                sqlx::query("UPDATE flight SET booked = $1").bind(booked + 1).execute(&mut *db).await?;
                OldLock::commit(&mut db).await
            }
            Version::Both(OldLock::Session) => beside_session_lock::run(locks, pool).await,
            Version::Both(OldLock::Transaction) => beside_transaction_lock::run(locks, pool).await,
            Version::New => without_old_lock::run(locks, pool).await,
        }
    }

    fn spawn(&self, version: Version, bookings: usize) -> JoinHandle<Result<(), Error>> {
        let replica = self.clone();
        tokio::spawn(async move {
            for _ in 0..bookings {
                replica.book(version).await?;
            }
            Ok(())
        })
    }
}

/// The database, which has both the flight and the locks.
struct Airline(PostgresServer);

impl Airline {
    fn start() -> Self {
        let server = PostgresServer::start();
        server.sql("CREATE TABLE flight (booked bigint); INSERT INTO flight VALUES (0)");
        Self(server)
    }

    /// `parameters` are those of the replica's own pool, which connects at its first query.
    async fn replica(&self, parameters: &str) -> Result<Replica, Error> {
        let url = self.0.url();
        let locks = dlocks::connect(&format!("{url}?create=true&prefix=locks&op_timeout=30s")).await?;
        Ok(Replica { locks, pool: PgPool::connect_lazy(&format!("{url}?application_name=replica&{parameters}"))? })
    }

    fn booked(&self) -> String {
        self.0.sql("SELECT booked FROM flight")
    }

    fn old_locks(&self) -> String {
        let held = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE locktype = 'advisory'";
        self.0.sql(&format!("{held} AND application_name = 'replica'"))
    }

    /// Makes the commit of each booking wait, until the returned connection is closed.
    async fn delay_commits(&self) -> Result<PgConnection, Error> {
        self.0.sql(
            "CREATE OR REPLACE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS \
             'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END'; DROP TRIGGER IF EXISTS delay ON flight; \
             CREATE CONSTRAINT TRIGGER delay AFTER UPDATE ON flight INITIALLY DEFERRED FOR EACH ROW \
             EXECUTE FUNCTION delay()",
        );
        let mut blocker = PgConnection::connect(&self.0.url()).await?;
        sqlx::raw_sql("SELECT pg_advisory_lock(7)").execute(&mut blocker).await?;
        Ok(blocker)
    }

    async fn wait_until_blocked(&self, replicas: &str) -> Result<(), Error> {
        let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'replica' AND \
                     wait_event_type = 'Lock'";
        eventually("the replicas wait in the database", async || Ok(self.0.sql(count) == replicas)).await
    }
}

async fn eventually<F>(what: &str, is_true: impl Fn() -> F + Send) -> Result<(), Error>
where
    F: Future<Output = Result<bool, Error>> + Send,
{
    let poll = async move {
        while !is_true().await? {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    tokio::time::timeout(PATIENCE, poll).await.map_err(|_| format!("it never happened that {what}"))?
}

async fn count_through_both_rollouts(old_lock: OldLock) -> Result<(), Error> {
    let airline = Airline::start();
    let mut replicas = Vec::new();
    for _ in 0..4 {
        replicas.push(airline.replica("").await?);
    }
    let both = Version::Both(old_lock);
    for versions in [[Version::Old(old_lock), both], [both, Version::New], [Version::New; 2]] {
        airline.0.sql("UPDATE flight SET booked = 0");
        let pairs = replicas.iter().zip(versions.into_iter().cycle());
        let tasks: Vec<_> = pairs.map(|(replica, version)| replica.spawn(version, 50)).collect();
        for task in tasks {
            task.await??;
        }
        assert_eq!(airline.booked(), "200", "{versions:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_is_exact_through_both_rollouts_from_a_session_lock() -> Result<(), Error> {
    count_through_both_rollouts(OldLock::Session).await
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_is_exact_through_both_rollouts_from_a_transaction_lock() -> Result<(), Error> {
    count_through_both_rollouts(OldLock::Transaction).await
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_old_lock_books_nothing() -> Result<(), Error> {
    let airline = Airline::start();
    let replica = airline.replica("options=-c%20lock_timeout%3D100ms").await?;
    let mut old_replica = PgConnection::connect(&airline.0.url()).await?;
    for old_lock in [OldLock::Session, OldLock::Transaction] {
        old_lock.begin(&mut old_replica).await?;
        let error = replica.book(Version::Both(old_lock)).await.expect_err("the old lock is held");
        OldLock::commit(&mut old_replica).await?;

        assert!(error.to_string().contains("lock timeout"), "{old_lock:?}: {error}");
        assert_eq!(airline.booked(), "0", "{old_lock:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn both_locks_are_free_after_a_booking_and_after_a_failed_one() -> Result<(), Error> {
    let airline = Airline::start();
    airline.0.sql("ALTER TABLE flight ADD CHECK (booked <= 1)");
    let replica = airline.replica("").await?;
    for old_lock in [OldLock::Session, OldLock::Transaction] {
        airline.0.sql("UPDATE flight SET booked = 0");
        for has_seat in [true, false] {
            assert_eq!(replica.book(Version::Both(old_lock)).await.is_ok(), has_seat);
            assert!(!replica.locks.inspect("order").await?.is_held());
            // sqlx rolls a dropped transaction back in the background.
            eventually("the old lock is free", async || Ok(airline.old_locks() == "0")).await?;
        }
    }
    Ok(())
}

/// The fence keeps the counter exact even if the lock is inside the transaction, so this test watches the order.
#[tokio::test(flavor = "multi_thread")]
async fn lock_is_taken_before_the_transaction_and_held_until_the_commit() -> Result<(), Error> {
    let airline = Airline::start();
    let other = airline.replica("").await?.locks;
    for version in EXAMPLES {
        let replica = airline.replica("").await?;
        let blocker = airline.delay_commits().await?;
        let guard = other.lock("order").acquire().await?;
        let booking = replica.spawn(version, 1);
        let has_waiter = async || Ok(other.inspect("order").await?.waiters.is_some_and(|all| !all.is_empty()));
        eventually("the replica waits for dlock's lock", has_waiter).await?;
        assert_eq!(replica.pool.size(), 0, "{version:?} has used the database before it had the lock");

        guard.release().await?;
        airline.wait_until_blocked("1").await?;
        assert!(other.lock("order").try_acquire().await?.is_none(), "{version:?} has released before the commit");
        blocker.close().await?;
        booking.await??;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_that_is_lost_during_a_slow_commit_loses_no_booking() -> Result<(), Error> {
    let airline = Airline::start();
    for version in EXAMPLES {
        airline.0.sql("UPDATE flight SET booked = 0");
        let slow = airline.replica("").await?;
        let next = airline.replica("").await?;
        let blocker = airline.delay_commits().await?;
        let slow_booking = slow.spawn(version, 1);
        airline.wait_until_blocked("1").await?;

        let holder = next.locks.inspect("order").await?.holders.remove(0);
        assert!(next.locks.break_lock("order", &holder.id).await?);
        let next_booking = next.spawn(Version::New, 1);
        airline.wait_until_blocked("2").await?;
        blocker.close().await?;
        next_booking.await??;
        // This replica may or may not have noticed its loss yet. Its commit was sent either way.
        let _ = slow_booking.await?;

        assert_eq!(airline.booked(), "2", "{version:?}");
    }
    Ok(())
}
