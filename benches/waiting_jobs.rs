//! Measures the CPU time of 1,000 spawned daily jobs while they wait: `cargo bench --bench waiting_jobs`.
//!
//! It takes two minutes, so that it covers the moments at which the jobs read the wall clock. It needs Unix.
#![allow(clippy::unwrap_used)]

use dlocks::Period;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

const JOBS: usize = 1_000;
const MEASURED: Duration = Duration::from_secs(125);

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

#[tokio::main]
async fn main() {
    let locks = dlocks::connect("memory:").await.unwrap();
    let nightly = "0 3 * * *".parse::<Period>().unwrap().in_time_zone("Europe/Berlin").unwrap();
    let (report, mut ran) = tokio::sync::mpsc::unbounded_channel();
    for number in 0..JOBS {
        let report = report.clone();
        let work = move |_| std::future::ready(report.send(()));
        locks.job(format!("report/{number}")).once_per(nightly.clone()).spawn(work).unwrap();
    }
    for _ in 0..JOBS {
        ran.recv().await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = cpu_time();
    tokio::time::sleep(MEASURED).await;
    let used = cpu_time() - before;
    let share = 100.0 * used.as_secs_f64() / MEASURED.as_secs_f64();
    println!("{JOBS} waiting jobs used {used:.1?} in {MEASURED:?}, which is {share:.3}% of a core");
    locks.close().await.unwrap();
}
