//! Many calls begin at the same moment, far away from a healthy server.

use super::warnings;
use crate::harness::{Probe, Relay, Target, new_key};
use dlock_bench::Result;
use dlocks::Locks;
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const PERMITS: u32 = 100;
const REPLICAS: usize = 3;
const JOBS: usize = 250;
const LIMIT: Duration = Duration::from_secs(60);

pub(crate) async fn bursts(target: &Target) -> Result<()> {
    warnings::start_counting()?;
    let mut rows = vec![permits(target, Duration::from_millis(60)).await?];
    if target.store == "postgres" {
        rows.push(jobs(target, Duration::from_millis(30)).await?);
    }
    target.write(&rows)
}

/// Connects a client, and uses it once.
async fn connect(url: &str) -> Result<Locks> {
    let locks = dlocks::connect(url).await?;
    locks.lock(new_key()).acquire().await?.release().await?;
    Ok(locks)
}

/// Prints the first error, and returns the number of errors.
fn count_errors<T>(results: &[dlocks::Result<T>]) -> usize {
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    if let Some(first) = errors.first() {
        eprintln!("  {} errors, such as: {first}", errors.len());
    }
    errors.len()
}

/// No task releases its permit before all have one, so no permit is used twice.
async fn permits(target: &Target, delay: Duration) -> Result<Value> {
    let locks = connect(&target.url_at(Relay::slow(target.port, delay)?.port())?).await?;
    let lock = locks.lock(new_key()).permits(PERMITS).wait_at_most(LIMIT);
    let probe = Probe::start(delay)?;
    let begun = Instant::now();
    let guards = try_join_all((0..PERMITS).map(|_| tokio::spawn(lock.acquire()))).await?;
    let time = begun.elapsed();
    let errors = count_errors(&guards);
    let releases = try_join_all(guards.into_iter().flatten().map(|guard| tokio::spawn(guard.release()))).await?;
    locks.close().await?;
    Ok(json!({
        "store": target.title()?,
        "load": format!("{PERMITS} tasks take {PERMITS} free permits"),
        "time": u64::try_from(time.as_nanos())?,
        "round_trip": probe.median()?,
        "errors": errors,
        "release_errors": count_errors(&releases),
        "warnings": warnings::take(),
    }))
}

async fn jobs(target: &Target, delay: Duration) -> Result<Value> {
    let url = target.url_at(Relay::slow(target.port, delay)?.port())?;
    let replicas = try_join_all((0..REPLICAS).map(|_| connect(&url))).await?;
    let prefix = new_key();
    let (report, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let probe = Probe::start(delay)?;
    let begun = Instant::now();
    let mut spawned = Vec::new();
    for number in 0..JOBS {
        for locks in &replicas {
            let report = report.clone();
            let job = locks.job(format!("{prefix}/{number}")).once_per(Duration::from_secs(86_400));
            spawned.push(job.spawn(move |_| std::future::ready(report.send(number)))?);
        }
    }
    let mut started = HashSet::new();
    while started.len() < JOBS {
        let next = timeout(LIMIT, starts.recv()).await;
        let number = next.map_err(|_| format!("only {} of {JOBS} jobs started", started.len()))?;
        if !started.insert(number) {
            return Err("a job started twice".into());
        }
    }
    let time = begun.elapsed();
    // The replicas that lost a race may still warn.
    sleep(Duration::from_secs(3)).await;
    let stops = join_all(spawned.iter().map(|job| job.stop())).await;
    try_join_all(replicas.iter().map(Locks::close)).await?;
    if !starts.is_empty() {
        return Err("a job started twice".into());
    }
    Ok(json!({
        "store": target.title()?,
        "load": format!("{REPLICAS} replicas spawn {JOBS} new jobs"),
        "time": u64::try_from(time.as_nanos())?,
        "round_trip": probe.median()?,
        "errors": count_errors(&stops),
        "warnings": warnings::take(),
    }))
}
