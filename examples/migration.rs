//! Every instance of a service starts with the migration, and it runs once: `cargo run --example migration`

use dlocks::Locks;
use std::sync::atomic::{AtomicU32, Ordering};

/// Stands for the version that the database stores.
static SCHEMA: AtomicU32 = AtomicU32::new(1);

/// Returns whether this instance has migrated. The others wait, so that none starts with the old schema.
async fn migrate(locks: &Locks) -> dlocks::Result<bool> {
    let migrate = async |_| {
        // The lock keeps two migrations apart. Only the database knows whether one has already run, so ask it under the lock.
        let is_old = SCHEMA.load(Ordering::SeqCst) < 2;
        if is_old {
            println!("migrating to version 2");
            SCHEMA.store(2, Ordering::SeqCst);
        }
        is_old
    };
    locks.lock("migration").run(migrate).await
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    let locks = dlocks::connect("memory:").await?;
    let (one, two) = tokio::try_join!(migrate(&locks), migrate(&locks))?;
    assert!(one != two);
    locks.close().await
}
