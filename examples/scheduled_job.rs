//! Several machines start the same job, and it succeeds once a day: `cargo run --example scheduled_job`

use dlocks::{JobOutcome, Locks, memory::Memory};
use std::time::Duration;

type AppError = Box<dyn std::error::Error + Send + Sync>;

/// From midnight UTC. `Period::DAY` follows a time zone.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn send_report(has_disk: bool) -> Result<(), AppError> {
    if has_disk { Ok(()) } else { Err("the disk is full".into()) }
}

#[tokio::main]
async fn main() -> Result<(), AppError> {
    let store = Memory::new();
    // The first machine fails, so the second one tries. The third one finds the work done.
    for has_disk in [false, true, true] {
        let locks = Locks::new(store.another_client())?;
        match locks.job("nightly-report").once_per(DAY).run(async |_| send_report(has_disk)).await {
            Ok(JobOutcome::Ran(())) => println!("sent the report"),
            Ok(JobOutcome::AlreadyDone(run)) => println!("{} has already sent it", run.label),
            Ok(_) => println!("another machine is sending it"),
            Err(error) => println!("the job has failed: {error}"),
        }
        locks.close().await?;
    }
    assert!(Locks::new(store)?.job("nightly-report").history().await?.last_success.is_some());
    Ok(())
}
