//! Three replicas spawn the same job, and it succeeds once for each scheduled time: `cargo run --example scheduled_job`

use dlocks::{Held, Locks, Period, memory::Memory};
use std::time::{Duration, UNIX_EPOCH};

type AppError = Box<dyn std::error::Error + Send + Sync>;

/// After an error, one of the replicas tries again.
async fn send_report(replica: u32, held: Held) -> Result<(), AppError> {
    let scheduled = held.scheduled_at().ok_or("the job has a period")?.duration_since(UNIX_EPOCH)?.as_secs();
    tokio::time::sleep(Duration::from_millis(100)).await;
    println!("replica {replica} sends the report for the Unix time {scheduled}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), AppError> {
    // Each second. With five fields, "0 3 * * *" is each night at three.
    let schedule = "* * * * * *".parse::<Period>()?.in_time_zone("Europe/Berlin")?;
    // Clients of one store behave like separate processes.
    let store = Memory::new();
    let mut replicas = Vec::new();
    for replica in 1..=3 {
        let locks = Locks::new(store.another_client())?;
        let job = locks.job("report").schedule(schedule.clone()).spawn(move |held| send_report(replica, held))?;
        replicas.push((locks, job));
    }
    let report = Locks::new(store)?.job("report");
    while report.history().await?.last_success.is_none() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The replicas are shut down one by one, and the others continue.
    for (locks, job) in replicas {
        tokio::time::sleep(Duration::from_secs(1)).await;
        job.stop().await?;
        locks.close().await?;
    }
    Ok(())
}
