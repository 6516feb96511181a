//! Measures what crowds of tasks and unused rows cost a client: `cargo bench --features full --bench crowds`.
//!
//! Name some of `labels`, `queue` and `list` after `--` to run only those. The benchmark starts its own servers, and
//! needs Linux.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{MariaDbServer, PostgresServer};
use dlocks::{Lock, Locks};
use futures_util::TryStreamExt;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;
use tokio::task::JoinSet;

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// The largest resident size of this process so far, in megabytes.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

async fn connect(url: &str) -> Locks {
    dlocks::connect(url).await.unwrap()
}

fn with_create(url: &str) -> String {
    format!("{url}{}create=true", if url.contains('?') { '&' } else { '?' })
}

/// Lets tasks wait behind another client for a second. Returns the CPU time that this process needs to serve them all.
async fn serve(url: &str, tasks: u32, lock: impl Fn(Lock, u32) -> Lock) -> Duration {
    let locks = connect(url).await;
    let holder = connect(url).await.lock("crowd").acquire().await.unwrap();
    let start = cpu_time();
    let crowd: JoinSet<_> = (0..tasks).map(|task| lock(locks.lock("crowd"), task).run(async |_| ())).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    holder.release().await.unwrap();
    crowd.join_all().await.into_iter().for_each(Result::unwrap);
    cpu_time() - start
}

async fn labels() {
    let folder = tempfile::tempdir().unwrap();
    let mariadb = MariaDbServer::start();
    let local = format!("local:{}", folder.path().join("locks.db").display());
    for (store, url) in [("local", local), ("MariaDB", with_create(&mariadb.url()))] {
        let took = serve(&url, 1_000, |lock, task| lock.label(format!("request {task}"))).await;
        println!("1,000 tasks with a label each on {store}: {took:.2?} of CPU time");
    }
}

async fn queue() {
    let mut ratios = Vec::new();
    for _ in 0..5 {
        let small = serve("memory:", 10_000, |lock, _| lock).await;
        let large = serve("memory:", 100_000, |lock, _| lock).await;
        ratios.push(large.div_duration_f64(small));
    }
    ratios.sort_by(f64::total_cmp);
    println!("100,000 waiting tasks cost {:.1} times as much as 10,000 (median of {ratios:.1?})", ratios[2]);
}

async fn list() {
    let postgres = PostgresServer::start();
    let locks = connect(&with_create(&postgres.url())).await;
    postgres.sql(concat!(
        r#"INSERT INTO dlock_locks (key, version, record, holders, changed)
           SELECT 'unused/' || n, n, '{"v":1,"last_token":7,"last_exclusive":7}', '', now() "#,
        "FROM generate_series(1, 1000000) n",
    ));
    let _guard = locks.lock("held").acquire().await.unwrap();
    let before = peak_memory();
    let listed: Vec<_> = locks.list("").try_collect().await.unwrap();
    println!(
        "listing {} lock beside a million unused rows on PostgreSQL: {} MB more memory",
        listed.len(),
        peak_memory() - before
    );
}

#[tokio::main]
async fn main() {
    let names: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let is_wanted = |name: &str| names.is_empty() || names.iter().any(|wanted| wanted == name);
    // The first, because the peak of memory never falls.
    if is_wanted("list") {
        list().await;
    }
    if is_wanted("labels") {
        labels().await;
    }
    if is_wanted("queue") {
        queue().await;
    }
}
