//! Measures how four replicas share 1,000 jobs that are due together: `cargo bench --bench sharing_jobs --features
//! redis`.
//!
//! The clock of the first replica is 20 ms ahead. It needs `redis-server` and libfaketime.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{Store, needed};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const JOBS: usize = 1_000;
const REPLICAS: usize = 4;
const PERIOD: Duration = Duration::from_secs(20);

fn rest_of_period() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    PERIOD - Duration::from_secs_f64(now.as_secs_f64() % PERIOD.as_secs_f64())
}

/// Prints how many jobs this process runs at their next time.
#[tokio::main]
async fn replica(url: &str) {
    let locks = dlocks::connect(url).await.unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    for number in 0..JOBS {
        let count = count.clone();
        let work = move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok::<_, dlocks::Error>(()))
        };
        locks.job(format!("report/{number}")).schedule(PERIOD).spawn(work).unwrap();
    }
    tokio::time::sleep(rest_of_period() + PERIOD * 3 / 4).await;
    println!("{}", count.load(Ordering::Relaxed));
    locks.close().await.unwrap();
}

fn main() {
    if let Ok(url) = std::env::var("REPLICA_URL") {
        return replica(&url);
    }
    let (_server, url) = Store::named("redis").unwrap().start();
    // All replicas start early in one period.
    std::thread::sleep(rest_of_period() + Duration::from_secs(1));
    let start = |number| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        if number == 0 {
            command.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
            command.env("FAKETIME", "+0.020");
        }
        command.env("REPLICA_URL", &url).stdout(Stdio::piped()).spawn().unwrap()
    };
    let replicas: Vec<_> = (0..REPLICAS).map(start).collect();
    for (number, replica) in replicas.into_iter().enumerate() {
        let count = String::from_utf8(replica.wait_with_output().unwrap().stdout).unwrap();
        println!("replica {number} ran {} of {JOBS} jobs", count.trim());
    }
}
