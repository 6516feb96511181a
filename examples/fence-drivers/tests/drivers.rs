//! Runs both examples against one fence in PostgreSQL.

use dlock_fence_drivers::{begin_with_sqlx, begin_with_tokio_postgres};
use dlock_fixtures::PostgresServer;
use dlocks::fence::{SqlFence, StaleToken};
use std::time::Duration;

#[tokio::test]
async fn each_driver_overtakes_a_paused_holder_and_refuses_a_stale_one() {
    let server = PostgresServer::start();
    server.sql(
        "CREATE TABLE dlock_fences (resource text PRIMARY KEY, token bigint NOT NULL, changed timestamptz NOT NULL); \
         CREATE TABLE writes (holder int)",
    );
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    let connect = async || {
        let (client, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    };
    let locks = dlocks::connect("memory:").await.unwrap();
    let fence = SqlFence::postgres();
    let short = fence.clone().time_limit(Duration::from_secs(3));
    let acquire = async || locks.lock("it's/7").acquire().await.unwrap();

    let mut client = connect().await;
    let paused = begin_with_tokio_postgres(&mut client, &short, &*acquire().await).await.unwrap();
    paused.batch_execute("INSERT INTO writes VALUES (1)").await.unwrap();
    let mut successor = begin_with_sqlx(&pool, &fence, &*acquire().await).await.unwrap();
    sqlx::query("INSERT INTO writes VALUES (2)").execute(&mut *successor).await.unwrap();
    successor.commit().await.unwrap();
    assert!(paused.commit().await.is_err());

    let mut client = connect().await;
    let guard = acquire().await;
    let stale = guard.held();
    let mut paused = begin_with_sqlx(&pool, &short, &guard).await.unwrap();
    sqlx::query("INSERT INTO writes VALUES (3)").execute(&mut *paused).await.unwrap();
    drop(guard);
    let successor = begin_with_tokio_postgres(&mut client, &fence, &*acquire().await).await.unwrap();
    successor.batch_execute("INSERT INTO writes VALUES (4)").await.unwrap();
    successor.commit().await.unwrap();
    assert!(paused.commit().await.is_err());

    assert!(begin_with_sqlx(&pool, &fence, &stale).await.is_err_and(|error| error.is::<StaleToken>()));
    assert!(begin_with_tokio_postgres(&mut client, &fence, &stale).await.is_err_and(|error| error.is::<StaleToken>()));
    assert_eq!(server.sql("SELECT holder FROM writes ORDER BY holder"), "2\n4");
}
