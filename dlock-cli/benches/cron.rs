//! Measures the CPU time and the memory of `dlock cron` while 1,000 lines wait. It needs Linux.
//!
//! Run it with `cargo bench -p dlock-cli --bench cron`. To measure another build, set `DLOCK` to its path.

use dlock_fixtures::{RedisServer, wait_until};
use std::process::Command;
use std::time::{Duration, Instant};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const LINES: usize = 1_000;
/// A waiting job looks at the clock once a minute.
const MEASURED: Duration = Duration::from_secs(120);

fn main() -> Result<()> {
    let redis = RedisServer::start();
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("crontab");
    let lines = (0..LINES).map(|line| format!("{} {} 29 2 * /bin/echo line {line}\n", line % 60, line % 24));
    std::fs::write(&file, lines.collect::<String>())?;
    let program = std::env::var("DLOCK").unwrap_or_else(|_| env!("CARGO_BIN_EXE_dlock").to_owned());
    let dlock = || {
        let mut command = Command::new(&program);
        command.args(["--url", &redis.url(), "--prefix", "bench"]);
        command
    };
    let mut cron = dlock().arg("cron").arg(&file).spawn()?;
    wait_until("all jobs wait", Duration::from_secs(60), || {
        dlock()
            .args(["jobs", "--json"])
            .output()
            .is_ok_and(|jobs| String::from_utf8_lossy(&jobs.stdout).lines().count() == LINES)
    });
    let measured = measure(cron.id());
    cron.kill()?;
    cron.wait()?;
    println!("{LINES} waiting lines: {}", measured?);
    Ok(())
}

fn measure(process: u32) -> Result<String> {
    let started = Instant::now();
    let before = cpu_time(process)?;
    std::thread::sleep(MEASURED);
    let share = 100.0 * (cpu_time(process)? - before).as_secs_f64() / started.elapsed().as_secs_f64();
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    Ok(format!("{share:.2}% of a core, peak memory {memory}, after a start that took {before:.1?} of CPU time"))
}

/// The fields `utime` and `stime` count hundredths of a second.
fn cpu_time(process: u32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    let fields = stat.rsplit_once(") ").ok_or("the process has no name")?.1.split(' ');
    let ticks = fields.skip(11).take(2).map(str::parse::<u64>).sum::<std::result::Result<u64, _>>()?;
    Ok(Duration::from_millis(10 * ticks))
}
