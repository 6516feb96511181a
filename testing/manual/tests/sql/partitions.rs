//! Runs the recipe "Consume partitions" on PostgreSQL.

include!(concat!(env!("OUT_DIR"), "/partitions.rs"));

use dlock_fixtures::PostgresServer;
use dlocks::memory::Memory;
use std::time::{Duration, Instant};

const GUIDE: &str = include_str!("../../../../docs/guides/recipes.md");
const LIMIT: Duration = Duration::from_secs(120);

async fn database() -> Result<(PostgresServer, PgPool), Error> {
    let server = PostgresServer::start();
    server.sql(GUIDE.split("```sql").nth(1).and_then(|rest| rest.split("```").next()).ok_or("no tables")?);
    dlocks::connect(&format!("{}?create=true&op_timeout=30s", server.url())).await?.close().await?;
    let pool = sqlx::postgres::PgPoolOptions::new().acquire_timeout(LIMIT).connect(&server.url()).await?;
    Ok((server, pool))
}

async fn wait_until(pool: &PgPool, condition: &'static str) -> Result<(), Error> {
    let began = Instant::now();
    while !sqlx::query_scalar(condition).fetch_one(pool).await? {
        assert!(began.elapsed() < LIMIT, "{condition}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Each offset before the stored ones has exactly one order.
const IS_EXACT: &str = "SELECT array(SELECT body FROM orders ORDER BY 1)
    = array(SELECT shard || '/' || generate_series(0, next - 1) FROM offsets ORDER BY 1)";

#[tokio::test]
async fn successor_continues_where_a_dropped_replica_has_stopped() -> Result<(), Error> {
    let (_server, pool) = database().await?;
    let store = Memory::new();
    let first = start(&Locks::new(store.another_client())?, "a", pool.clone());
    wait_until(&pool, "SELECT count(*) = 64 FROM offsets WHERE next >= 1").await?;
    first.resign().await?;
    sqlx::query("CREATE TABLE earlier AS SELECT * FROM offsets").execute(&pool).await?;

    let second = start(&Locks::new(store)?, "b", pool.clone());
    let has_continued = "SELECT bool_and(o.next > e.next + 1) FROM offsets o JOIN earlier e USING (shard)";
    wait_until(&pool, has_continued).await?;
    second.resign_within(LIMIT).await?;

    assert!(sqlx::query_scalar::<_, bool>(IS_EXACT).fetch_one(&pool).await?);
    Ok(())
}

#[tokio::test]
async fn former_owner_can_neither_commit_nor_claim() -> Result<(), Error> {
    let (_server, pool) = database().await?;
    let locks = dlocks::connect("memory:?ttl=1h").await?;
    // Both locks stay valid, as that of a paused owner does between its check and its write.
    let former = locks.lock("a").await?;
    let stale = tokio::spawn(consume(Fence::new(pool.clone()), 7, former.held()));
    wait_until(&pool, "SELECT count(*) > 0 FROM orders").await?;
    let later = locks.lock("b").await?;
    assert!(later.token() > former.token());
    let successor = tokio::spawn(consume(Fence::new(pool.clone()), 7, later.held()));

    for refused in [stale.await?, consume(Fence::new(pool.clone()), 7, former.held()).await] {
        let error = refused.expect_err("the token is stale").downcast::<dlocks::Error>()?;
        assert_eq!(error.kind(), dlocks::ErrorKind::LeaseLost);
    }
    assert!(sqlx::query_scalar::<_, bool>(IS_EXACT).fetch_one(&pool).await?);
    successor.abort();
    Ok(())
}

#[tokio::test]
#[ignore = "full: waits for the fence's time limit"]
async fn owner_that_is_paused_within_a_batch_does_not_block_its_successor() -> Result<(), Error> {
    let (_server, pool) = database().await?;
    let locks = dlocks::connect("memory:?ttl=1h").await?;
    let former = locks.lock("paused").await?;
    // The owner's first batch waits for this transaction. Its future is then no longer polled, but stays alive.
    let mut obstacle = pool.begin().await?;
    sqlx::query("LOCK TABLE orders").execute(&mut *obstacle).await?;
    let mut paused = Box::pin(consume(Fence::new(pool.clone()), 7, former.held()));
    tokio::select! {
        ended = &mut paused => panic!("{ended:?}"),
        waits = wait_until(&pool, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted") => waits?,
    }
    obstacle.rollback().await?;

    let later = locks.lock("successor").await?;
    let successor = tokio::spawn(consume(Fence::new(pool.clone()), 7, later.held()));
    wait_until(&pool, "SELECT count(*) > 2 FROM orders").await?;
    assert!(paused.await.is_err());
    assert!(sqlx::query_scalar::<_, bool>(IS_EXACT).fetch_one(&pool).await?);
    successor.abort();
    Ok(())
}
