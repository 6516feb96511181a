//! Every instance of a service starts with the migration, and it succeeds once: `cargo run --example migration`

use dlocks::{JobOutcome, Locks};
use std::time::Duration;

type AppError = Box<dyn std::error::Error + Send + Sync>;

/// The other instances wait, so that none starts with the old schema. If this one fails, the next one takes over.
async fn migrate(locks: &Locks) -> Result<JobOutcome<()>, AppError> {
    let migrate = async |_| {
        // A crash just before the record repeats this, so write `IF NOT EXISTS`.
        println!("migrating to version 42");
        Ok(())
    };
    locks.job("migration").once_for("schema-42").wait_at_most(Duration::from_secs(3_600)).run(migrate).await
}

#[tokio::main]
async fn main() -> Result<(), AppError> {
    let locks = dlocks::connect("memory:").await?;
    let (one, two) = tokio::try_join!(migrate(&locks), migrate(&locks))?;
    assert!((one == JobOutcome::Ran(())) != (two == JobOutcome::Ran(())));
    Ok(())
}
