//! Many requests miss a cache simultaneously, and only one computes the value: `cargo run --example warm_cache`

use dlocks::Locks;
use std::sync::OnceLock;
use std::time::Duration;

/// Stands for a cache that all processes share.
static CACHE: OnceLock<u64> = OnceLock::new();

async fn price(locks: &Locks) -> dlocks::Result<u64> {
    if let Some(price) = CACHE.get() {
        return Ok(*price);
    }
    let lock = locks.lock("cache/price").wait_at_most(Duration::from_secs(30));
    if let Some(price) = lock.try_run(|_| fill()).await? {
        return Ok(price);
    }
    // Another request is computing. Shared locks are granted together, so its waiters don't pass one by one.
    if let Some(price) = lock.clone().shared().run(async |_| CACHE.get()).await? {
        return Ok(*price);
    }
    // That request has failed or crashed. Trying again could meet other readers indefinitely, so wait in the queue.
    lock.run(|_| fill()).await
}

async fn fill() -> u64 {
    // Another request may have filled the cache since this one looked.
    if let Some(price) = CACHE.get() {
        return *price;
    }
    println!("computing the price");
    tokio::time::sleep(Duration::from_millis(50)).await;
    CACHE.set(42).expect("only one request computes the price");
    42
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    let locks = dlocks::connect("memory:").await?;
    let prices = futures_util::future::try_join_all((0..100).map(|_| price(&locks))).await?;
    assert_eq!(prices, [42; 100]);
    Ok(())
}
