//! Takes a lock, shows who holds it, and releases it: `cargo run --example quickstart`

use std::time::Duration;

type AppError = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), AppError> {
    // To use another store, enable its cargo feature and change this URL, for example to redis://127.0.0.1:6379.
    let locks = dlocks::connect("memory:").await?;

    // `acquire` waits until this task holds the lock. The client then renews the lock automatically.
    let guard = locks.lock("invoices/42").acquire().await?;
    println!("acquired with the fencing token {}, valid for {:?} without renewal", guard.token(), guard.remaining());

    // `try_acquire` does not wait.
    assert!(locks.lock("invoices/42").try_acquire().await?.is_none(), "the lock is held");
    println!("holders: {:?}", locks.inspect("invoices/42").await?.holders);

    // `wait_at_most` limits the wait.
    let late = locks.lock("invoices/42").wait_at_most(Duration::from_millis(50)).acquire().await;
    println!("{}", late.expect_err("the lock is held"));

    // `release` returns an error if the lock was lost before this call.
    guard.release().await?;

    println!("computed under the lock: {}", add(&locks, "40").await?);
    Ok(())
}

/// Acquires the lock, runs the closure, and releases the lock. If the lock is lost, the closure's future is dropped.
async fn add(locks: &dlocks::Locks, amount: &str) -> Result<u32, AppError> {
    locks.lock("invoices/42").run_fallible(async |_held| Ok(amount.parse::<u32>()? + 2)).await
}
