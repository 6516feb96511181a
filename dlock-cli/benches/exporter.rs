//! Measures the share of a Redis server's time that `dlock exporter` takes, with a scrape every 5 s. It needs Linux.
//!
//! Run it with `cargo bench -p dlock-cli --bench exporter [-- LOCKS OTHER_KEYS]`. To measure another build, set `DLOCK`
//! to its path. To use another server, such as Valkey, set `SERVER` to its path.

use dlock_fixtures::{RedisOptions, RedisServer, free_port, http, wait_until};
use futures_util::future::try_join_all;
use std::process::Command;
use std::time::{Duration, Instant};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const JOBS: usize = 10;
const INTERVAL: Duration = Duration::from_secs(5);
/// A case lasts until the page shows all locks and jobs, within these limits.
const SHORTEST: Duration = Duration::from_secs(3 * 60);
const LONGEST: Duration = Duration::from_secs(60 * 60);

#[tokio::main]
async fn main() -> Result<()> {
    let given: Vec<usize> = std::env::args().filter_map(|argument| argument.parse().ok()).collect();
    let cases = match given[..] {
        [locks, others] => vec![(locks, others)],
        _ => vec![(10_000, 0), (100, 200_000), (100, 2_000_000)],
    };
    for (locks, others) in cases {
        measure(locks, others).await?;
    }
    Ok(())
}

async fn measure(count: usize, others: usize) -> Result<()> {
    let program = std::env::var_os("SERVER").map(Into::into);
    let redis = RedisServer::start_with(&RedisOptions { program, ..RedisOptions::default() });
    // Like sessions, these keys expire and are long enough for a lock. That is the worst case.
    let fill = "local value = string.rep('x', 100) for n = 1, ARGV[1] do redis.call('SET', 'session:' .. n, value, \
                'EX', 80000) end";
    redis.command(&["EVAL", fill, "0", &others.to_string()]);
    let locks = dlocks::connect(&format!("{}?op_timeout=1m&ttl=6h", redis.url())).await?;
    let _guards = try_join_all((0..count).map(|number| locks.lock(format!("invoices/{number}")).acquire())).await?;
    for number in 0..JOBS {
        let _ = locks.job(format!("report/{number}").as_str()).run(async |_| Ok::<_, dlocks::Error>(())).await?;
    }
    // The server first finishes growing its tables.
    tokio::time::sleep(6 * INTERVAL).await;
    let idle = Meter::start(&redis);
    tokio::time::sleep(4 * INTERVAL).await;
    let idle = idle.percent(&redis);

    let port = free_port();
    let dlock = std::env::var("DLOCK").unwrap_or_else(|_| env!("CARGO_BIN_EXE_dlock").to_owned());
    let meter = Meter::start(&redis);
    let mut exporter =
        Command::new(dlock).args(["--url", &redis.url(), "exporter", "--listen", &port.to_string()]).spawn()?;
    wait_until("the exporter listens", Duration::from_secs(30), || http(port, "GET /").is_some());
    let lines =
        [format!("dlock_store_held_locks{{group=\"invoices/*\"}} {count}\n"), format!("dlock_store_jobs {JOBS}\n")];
    let mut complete_after = None;
    while meter.started.elapsed() < if complete_after.is_some() { SHORTEST } else { LONGEST } {
        if http(port, "GET /metrics").is_some_and(|(_, page)| lines.iter().all(|line| page.contains(line))) {
            complete_after.get_or_insert(meter.started.elapsed());
        }
        tokio::time::sleep(INTERVAL).await;
    }
    let share = meter.percent(&redis) - idle;
    let status = std::fs::read_to_string(format!("/proc/{}/status", exporter.id()));
    exporter.kill()?;
    exporter.wait()?;
    let complete_after = complete_after.ok_or("the page never showed all locks and jobs")?;
    let status = status?;
    let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    let lasted = meter.started.elapsed();
    let touched = "local touched = 0 for n = 1, ARGV[1] do if redis.call('OBJECT', 'IDLETIME', 'session:' .. n) < \
                   ARGV[2] + 5 then touched = touched + 1 end end return touched";
    let touched = redis.command(&["EVAL", touched, "0", &others.to_string(), &lasted.as_secs().to_string()]);
    println!(
        "{count} locks, {others} other keys: {share:.2}% of the server's time over {lasted:.0?} (on top of {idle:.2}% \
         when idle), all shown after {complete_after:.0?}, {touched} idle times reset, peak memory {memory}"
    );
    Ok(())
}

/// Measures the server's CPU time.
struct Meter {
    started: Instant,
    seconds: f64,
}

impl Meter {
    fn start(redis: &RedisServer) -> Self {
        let info = redis.command(&["INFO", "cpu"]);
        let times =
            info.lines().filter_map(|line| line.strip_prefix("used_cpu_sys:").or(line.strip_prefix("used_cpu_user:")));
        Self { started: Instant::now(), seconds: times.filter_map(|time| time.parse::<f64>().ok()).sum() }
    }

    fn percent(&self, redis: &RedisServer) -> f64 {
        100.0 * (Self::start(redis).seconds - self.seconds) / self.started.elapsed().as_secs_f64()
    }
}
