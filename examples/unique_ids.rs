//! Unique and growing ids from fencing tokens: `cargo run --example unique_ids`
//!
//! The ids have gaps. They keep growing after a loss of data only in the stores for which docs/SAFETY.md says so.

use dlocks::Locks;

async fn next_id(locks: &Locks) -> dlocks::Result<u64> {
    locks.lock("order-ids").run(async |held| held.token().0).await
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    let locks = dlocks::connect("memory:").await?;
    let first = next_id(&locks).await?;
    let second = next_id(&locks).await?;
    println!("the orders have the ids {first} and {second}");
    assert!(first < second);
    Ok(())
}
