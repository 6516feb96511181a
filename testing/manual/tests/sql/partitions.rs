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
    let has_continued =
        "SELECT bool_and(o.fence > e.fence AND o.next > e.next) FROM offsets o JOIN earlier e USING (shard)";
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
    let stale = tokio::spawn(consume(pool.clone(), 7, former.held()));
    wait_until(&pool, "SELECT count(*) > 0 FROM orders").await?;
    let later = locks.lock("b").await?;
    assert!(later.token() > former.token());
    let successor = tokio::spawn(consume(pool.clone(), 7, later.held()));

    assert_eq!(stale.await?.expect_err("the token is stale").to_string(), STALE);
    assert_eq!(consume(pool.clone(), 7, former.held()).await.expect_err("the token is stale").to_string(), STALE);
    assert!(sqlx::query_scalar::<_, bool>(IS_EXACT).fetch_one(&pool).await?);
    successor.abort();
    Ok(())
}
