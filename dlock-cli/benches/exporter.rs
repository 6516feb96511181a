//! Measures a scrape of `dlock exporter` with 10,000 held locks on Redis, and the exporter's peak memory. It needs Linux.
//!
//! Run it with `cargo bench -p dlock-cli --bench exporter`. To measure another build, set `DLOCK` to its path.

use dlock_fixtures::{RedisServer, free_port, http, wait_until};
use futures_util::future::try_join_all;
use std::process::Command;
use std::time::{Duration, Instant};

const LOCKS: usize = 10_000;
const SCRAPES: usize = 20;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let redis = RedisServer::start();
    let locks = dlocks::connect(&format!("{}?op_timeout=1m&ttl=5m", redis.url())).await?;
    let _guards = try_join_all((0..LOCKS).map(|number| locks.lock(format!("invoices/{number}")).acquire())).await?;
    let port = free_port();
    let dlock = std::env::var("DLOCK").unwrap_or_else(|_| env!("CARGO_BIN_EXE_dlock").to_owned());
    let options = ["--url", &redis.url(), "exporter", "--interval", "0", "--listen", &port.to_string()];
    let mut exporter = Command::new(dlock).args(options).spawn()?;
    wait_until("the exporter listens", Duration::from_secs(30), || http(port, "GET /").is_some());
    let scrape = |_| {
        let started = Instant::now();
        let (_, page) = http(port, "GET /metrics")?;
        page.contains(&format!("dlock_store_held_locks{{group=\"invoices/*\"}} {LOCKS}\n")).then(|| started.elapsed())
    };
    let times: Option<Vec<_>> = (0..SCRAPES).map(scrape).collect();
    let status = std::fs::read_to_string(format!("/proc/{}/status", exporter.id()));
    exporter.kill()?;
    exporter.wait()?;
    let mut times = times.ok_or("a scrape did not show all locks")?;
    times.sort();
    let status = status?;
    let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    println!(
        "{LOCKS} locks: median scrape {:.2?}, slowest {:.2?}, peak memory {memory}",
        times[SCRAPES / 2],
        times[SCRAPES - 1]
    );
    Ok(())
}
