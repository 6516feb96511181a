//! Several machines start the same job at about the same time, and only one of them runs it: `cargo run --example scheduled_job`

use dlocks::{Held, Locks, memory::Memory};
use std::time::Duration;

/// Longer than the machines' timers differ, and shorter than the interval between two runs.
const AT_LEAST: Duration = Duration::from_secs(300);

/// Each machine calls this function at the scheduled time, and may exit afterwards. Returns whether this machine has done the job.
async fn run_nightly(locks: Locks, job: Result<(), &str>) -> dlocks::Result<bool> {
    // After a failure, the lock is free at once, so that another machine tries.
    let job = async |held: Held| job.inspect_err(|_| held.cancel_at_least());
    let result = locks.lock("nightly-report").at_least(AT_LEAST).try_run(job).await?;
    println!(
        "{}",
        result.map_or("another machine runs the job, or has run it".to_owned(), |result| format!(
            "the job gave {result:?}"
        ))
    );
    locks.close().await?;
    Ok(result == Some(Ok(())))
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    let store = Memory::new();
    let machine = || Locks::new(store.another_client());
    assert!(!run_nightly(machine()?, Err("the disk is full")).await?);
    assert!(run_nightly(machine()?, Ok(())).await?);
    assert!(!run_nightly(machine()?, Ok(())).await?);
    Ok(())
}
