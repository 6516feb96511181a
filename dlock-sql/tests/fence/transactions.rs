//! Tests frozen holders, the body's own errors, readers, and the removal of rows.

use crate::common::{Server, connect};
use dlock_core::fence::Gate;
use dlock_core::{Effect, Error, ErrorKind, FencingToken, Held};
use dlock_fixtures::PausedHolder;
use dlock_fixtures::seeds::random_below;
use dlock_sql::SqlDatabase;
use dlock_sql::fence::{self, Fence};
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Pool};
use std::time::{Duration, Instant};
use tokio::sync::Barrier;
use tokio::time::timeout;

/// Precedes the URL of a holder that stops inside its transaction.
pub(crate) const FREEZE: &str = "freeze ";
const SOON: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum Failure {
    Lock(Error),
    Database(sqlx::Error),
    Overdrawn,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lock(error)
    }
}

/// Returns the number of rows in the reply.
async fn execute<DB: SqlDatabase>(db: &mut DB::Connection, sql: &str) -> sqlx::Result<usize> {
    Ok(DB::send(db, AssertSqlSafe(sql.to_owned())).await?.rows.len())
}

async fn pass<DB: SqlDatabase>(fence: &Fence<DB>, held: &Held) -> Result<(), ErrorKind> {
    fence.run(held.key().as_str(), held, async |_| Ok(())).await.map_err(|error: Error| error.kind())
}

/// The full level waits for the default limits.
fn is_full() -> bool {
    std::env::var("DLOCK_TEST_FULL").is_ok_and(|full| full == "1")
}

pub(crate) async fn all<DB: SqlDatabase>(server: &Server) {
    server.sql("CREATE TABLE orders (id int PRIMARY KEY, amount int NOT NULL CHECK (amount > 0))");
    let pool = Pool::<DB>::connect(&server.url()).await.unwrap();
    permanent_errors_are_not_retryable(server, &pool).await;
    fence_decides_as_a_gate_does(server, &pool).await;
    readers_overlap_and_an_overtaken_one_is_refused(server, &pool).await;
    stale_holder_is_refused_after_a_purge(server, &pool).await;
    purge_beside_an_open_transaction_blocks_no_other(server, &pool).await;
    purge_skips_locked_rows_and_refuses_no_later_reader(server, &pool).await;
    session_keeps_its_settings::<DB>(server).await;
    frozen_holder_does_not_hang_its_successor(server, &pool).await;
}

pub(crate) async fn frozen_holder<DB: SqlDatabase>(argument: &str, has_limit: bool) {
    let (url, seconds) = argument.split_once(' ').unwrap();
    let pool = Pool::<DB>::connect(url).await.unwrap();
    let locks = connect(url).await.unwrap();
    let guard = locks.lock("frozen").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    let freeze = async |db: &mut DB::Connection| {
        execute::<DB>(db, "UPDATE orders SET amount = 50").await.unwrap();
        PausedHolder::pause_here();
    };
    let outcome = if has_limit {
        let fence = Fence::new(pool).time_limit(Duration::from_secs(seconds.parse().unwrap()));
        fence
            .run_with_token("frozen", guard.token(), async |db| {
                freeze(db).await;
                Ok(())
            })
            .await
    } else {
        fence::run(&pool, "frozen", guard.token(), async |db| {
            freeze(db).await;
            Ok(())
        })
        .await
    };
    PausedHolder::report(
        &outcome.map_or_else(|error: Error| format!("{:?}: {error}", error.effect()), |()| "written".into()),
    );
}

async fn frozen_holder_does_not_hang_its_successor<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let locks = connect(&server.url()).await.unwrap();
    for has_limit in [true, false].into_iter().filter(|has_limit| *has_limit || is_full()) {
        let first =
            PausedHolder::start(&format!("{FREEZE}{} {}", server.url(), if is_full() { 10 } else { 2 }), has_limit);
        let stopped = Instant::now();
        let guard = locks.lock("frozen").acquire().await.unwrap();
        let write = fence::run(pool, "frozen", guard.token(), async |db| {
            execute::<DB>(db, "UPDATE orders SET amount = 70").await
        });
        let outcome = timeout(SOON, write).await.expect("the successor hangs");
        println!(
            "fence: {:?} after the stop, the successor got {:?}",
            stopped.elapsed(),
            outcome.as_ref().map_err(Error::chain)
        );
        let report = first.resume();
        if has_limit {
            outcome.unwrap();
            assert!(report.starts_with("NotApplied") && report.contains("time limit"), "{report}");
            assert_eq!(server.sql("SELECT amount FROM orders"), "70");
        } else {
            let error = outcome.unwrap_err();
            assert!(error.is_retryable() && error.to_string().contains("earlier holder may be frozen"), "{error}");
            assert_eq!(report, "written");
        }
        guard.release().await.unwrap();
    }
}

async fn permanent_errors_are_not_retryable<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let token = FencingToken(1);
    let fence = Fence::new(pool.clone());
    server.sql("INSERT INTO orders VALUES (1, 1)");
    for values in ["(2, NULL)", "(2, 0)", "(2, 'x')", "(2, lastval())", "("] {
        let sql = format!("INSERT INTO orders VALUES {values}");
        let error = fence::run(pool, "o", token, async |db| execute::<DB>(db, &sql).await).await.unwrap_err();
        assert!(!error.is_retryable() && error.effect() == Effect::NotApplied, "{}", error.chain());
        let own =
            fence.run_with_token("o", token, async |db| execute::<DB>(db, &sql).await.map_err(Failure::Database)).await;
        assert!(matches!(own, Err(Failure::Database(sqlx::Error::Database(_)))), "{own:?}");
    }
    let insert = async |db: &mut DB::Connection| execute::<DB>(db, "INSERT INTO orders VALUES (2, 1)").await.unwrap();
    let own = fence
        .run_with_token("o", token, async |db| {
            insert(db).await;
            Err::<(), _>(Failure::Overdrawn)
        })
        .await;
    assert!(matches!(own, Err(Failure::Overdrawn)), "{own:?}");
    if let Server::Postgres(_) = server {
        let swallowed = fence
            .run_with_token("o", token, async |db| {
                insert(db).await;
                Ok(execute::<DB>(db, "SELECT 1 / 0").await)
            })
            .await;
        assert!(matches!(&swallowed, Err(Failure::Lock(error)) if !error.is_retryable()), "{swallowed:?}");
        let swallowed = fence::run(pool, "o", token, async |db| Ok(execute::<DB>(db, "SELECT 1 / 0").await)).await;
        assert!(swallowed.is_err_and(|error| !error.is_retryable()));
    }
    assert_eq!(server.sql("SELECT count(*) FROM orders"), "1");
}

async fn fence_decides_as_a_gate_does<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let long = "x".repeat(254);
    let mut gates = [format!("{long}a"), format!("{long}b"), r"é'\; $1 ?".to_owned()].map(|name| (name, Gate::new()));
    for step in 0..300_u64 {
        let (resource, gate) = &mut gates[usize::try_from(random_below(3)).unwrap()];
        let token = FencingToken(step / 12 + random_below(4));
        let is_shared = random_below(10) < 6;
        let mut transaction = pool.begin().await.unwrap();
        let outcome = match is_shared {
            true => fence::admit_shared(&mut transaction, resource, token).await,
            false => fence::admit(&mut transaction, resource, token).await,
        };
        // A gate remembers a refused writer, but a transaction is rolled back. The refusal of token 0 shows which token
        // a writer needs.
        let expected = match is_shared {
            true => gate.admit_shared(token).is_ok(),
            false => {
                gate.admit(FencingToken(0)).err().is_none_or(|stale| stale.highest <= token)
                    && gate.admit(token).is_ok()
            }
        };
        let is_stale = outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::LeaseLost);
        assert_eq!(
            (outcome.is_ok(), is_stale),
            (expected, !expected),
            "{token}, shared: {is_shared}, {gate:?}, {outcome:?}"
        );
        if expected {
            transaction.commit().await.unwrap();
        }
    }
    // A stored fence may have only the resource's own row.
    let mut transaction = pool.begin().await.unwrap();
    fence::admit_shared(&mut transaction, "layout", FencingToken(7)).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(server.sql("SELECT token FROM dlock_fences WHERE resource = 'layout' AND changed > '3000-01-01'"), "8");
    assert_eq!(server.sql("SELECT token FROM dlock_fences WHERE resource LIKE 'layout\u{1f}%'"), "0");
}

async fn readers_overlap_and_an_overtaken_one_is_refused<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let fence = Fence::new(pool.clone());
    let locks = connect(&server.url()).await.unwrap();
    let write = async |token| fence.run_with_token("shared", token, async |_| Ok::<_, Error>(())).await;
    let stale = locks.lock("shared").run(async |held| held.token()).await.unwrap();
    let reader = async || locks.lock("shared").shared().acquire().await.unwrap();
    let readers = [reader().await, reader().await];
    let both = Barrier::new(2);
    let read = |index: usize| fence.run("shared", &readers[index], async |_| Ok::<_, Error>(both.wait().await));
    timeout(SOON, futures_util::future::try_join(read(1), read(0))).await.expect("the readers take turns").unwrap();
    assert_eq!(write(stale).await.unwrap_err().kind(), ErrorKind::LeaseLost);
    let overtaken = fence.run("shared", &readers[0], async |db| {
        execute::<DB>(db, "SELECT 1 FROM orders").await.unwrap();
        write(FencingToken(readers[1].token().0 + 1)).await.unwrap();
        Ok::<_, Error>(())
    });
    assert_eq!(overtaken.await.unwrap_err().kind(), ErrorKind::LeaseLost);
    assert_eq!(pass(&fence, &readers[1]).await, Err(ErrorKind::LeaseLost));
}

async fn stale_holder_is_refused_after_a_purge<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let fence = Fence::new(pool.clone());
    let locks = connect(&server.url()).await.unwrap();
    let stale = locks.lock("purged").run(async |held| held).await.unwrap();
    let current = locks.lock("purged").acquire().await.unwrap();
    pass(&fence, &current).await.unwrap();
    assert_eq!(fence.purge_unused(Duration::ZERO).await.unwrap(), 0);
    server.sql("UPDATE dlock_fences SET changed = changed - INTERVAL '61' MINUTE");
    assert_eq!(fence.purge_unused(Duration::MAX).await.unwrap(), 0);
    assert!(fence.purge_unused(Duration::ZERO).await.unwrap() > 0);
    assert_eq!(server.sql("SELECT count(*) FROM dlock_fences"), "0");
    assert_eq!([pass(&fence, &stale).await, pass(&fence, &current).await], [Err(ErrorKind::LeaseLost), Ok(())]);
}

async fn purge_beside_an_open_transaction_blocks_no_other<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let fence = Fence::new(pool.clone());
    let visit = async |resource| fence.run_with_token(resource, FencingToken(1), async |_| Ok::<_, Error>(())).await;
    visit("a").await.unwrap();
    visit("z").await.unwrap();
    server.sql("UPDATE dlock_fences SET changed = changed - INTERVAL '61' MINUTE WHERE resource = 'z'");
    let mut open = pool.begin().await.unwrap();
    fence::admit(&mut open, "z", FencingToken(1)).await.unwrap();
    let beside = async {
        for _ in 0..20 {
            visit("a").await.unwrap();
        }
        open.commit().await.unwrap();
    };
    assert_eq!(tokio::join!(fence.purge_unused(Duration::ZERO), beside).0.unwrap(), 0);
}

async fn purge_skips_locked_rows_and_refuses_no_later_reader<DB: SqlDatabase>(server: &Server, pool: &Pool<DB>) {
    let read = async |resource| {
        let mut transaction = pool.begin().await.unwrap();
        fence::admit_shared(&mut transaction, resource, FencingToken(5)).await.unwrap();
        transaction.commit().await.unwrap();
    };
    let schema = server.sql(match server {
        Server::Postgres(_) => "SELECT current_schema()",
        Server::MariaDb(_) => "SELECT DATABASE()",
    });
    for table in ["dlock_fences".to_owned(), format!("{schema}.dlock_fences")] {
        server.sql("DELETE FROM dlock_fences");
        read("locked").await;
        read("unused").await;
        server.sql("UPDATE dlock_fences SET changed = changed - INTERVAL '61' MINUTE");
        let mut open = pool.begin().await.unwrap();
        for resource in ["locked", "new"] {
            fence::admit(&mut open, resource, FencingToken(6)).await.unwrap();
        }
        let fence = Fence::new(pool.clone()).table(&table).unwrap();
        let deleted = timeout(SOON, fence.purge_unused(Duration::ZERO)).await.expect("the purge waits for a row");
        assert_eq!(deleted.unwrap(), 3);
        open.rollback().await.unwrap();
        assert_eq!(server.sql("SELECT resource FROM dlock_fences"), "locked");
        read("locked").await;
    }
}

async fn session_keeps_its_settings<DB: SqlDatabase>(server: &Server) {
    let pool = PoolOptions::<DB>::new().max_connections(1).connect(&server.url()).await.unwrap();
    let [waits, pauses] = match server {
        Server::Postgres(_) => ["lock_timeout", "idle_in_transaction_session_timeout"]
            .map(|name| format!("SELECT WHERE current_setting('{name}') = '0'")),
        Server::MariaDb(_) => ["innodb_lock_wait_timeout", "wait_timeout"]
            .map(|name| format!("SELECT 1 FROM DUAL WHERE @@{name} = @@global.{name}")),
    };
    let is_restored =
        async || execute::<DB>(&mut pool.acquire().await.unwrap(), &format!("{waits}; {pauses}")).await.unwrap() == 2;
    let fence = Fence::new(pool.clone());
    let missing = fence.clone().table("missing").unwrap();
    for (fence, token, expected) in [(&fence, 2, Some(1)), (&fence, 1, None), (&missing, 2, None)] {
        let body = async |db: &mut DB::Connection| execute::<DB>(db, &waits).await.map_err(Failure::Database);
        assert_eq!(fence.run_with_token("s", FencingToken(token), body).await.ok(), expected);
        assert!(is_restored().await);
    }
    let (has_begun, begun) = tokio::sync::oneshot::channel();
    let endless = fence.run_with_token("s", FencingToken(3), async |_| {
        has_begun.send(()).unwrap();
        std::future::pending::<Result<(), Error>>().await
    });
    drop(futures_util::future::select(Box::pin(endless), begun).await);
    assert!(is_restored().await);
    assert_eq!(server.sql("SELECT token FROM dlock_fences WHERE resource = 's' FOR UPDATE"), "2");
}
