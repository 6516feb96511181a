//! Worker processes that hold a lock. Some workers also increment a counter in a file.

#[cfg(unix)]
pub(crate) mod hold;
pub(crate) mod peer;

use crate::Harness;
use crate::context::PATIENCE;
use dlock_core::{Error, ErrorKind, Locks};
use std::fs;
use std::io::Write;
use std::process::{Command, ExitCode};
use std::sync::Arc;

/// If this variable is set, the process is a worker. The value is `add|key|rounds|file`, `hold|key|milliseconds` or
/// `peer`.
pub(crate) const ORDER: &str = "DLOCK_CONFORMANCE_WORK";

/// Starts workers that increment a counter in a file, and returns its final value.
pub(crate) fn add_up(environment: &[(String, String)], key: &str, workers: usize, rounds: usize) -> usize {
    let name = format!("dlock-conformance-{:016x}", rand::random::<u64>());
    let path = std::env::temp_dir().join(name);
    fs::write(&path, "0").expect("a temporary file");
    let order = format!("add|{key}|{rounds}|{}", path.display());
    let start = |_| command(environment, &order).spawn().expect("a worker");
    let workers: Vec<_> = (0..workers).map(start).collect();
    let ends = workers.into_iter().map(|mut worker| worker.wait().expect("the worker's end"));
    let failed = ends.filter(|end| !end.success()).count();
    let sum = fs::read_to_string(&path).expect("the sum").parse().expect("a number");
    fs::remove_file(&path).expect("the temporary file");
    assert_eq!(failed, 0, "some workers failed; their errors are above");
    sum
}

fn command(environment: &[(String, String)], order: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("this executable"));
    command.envs(environment.iter().cloned()).env(ORDER, order);
    command
}

/// Runs in the worker process. `order` is the value of the variable [`ORDER`].
pub(crate) fn work(harness: Result<Arc<dyn Harness>, String>, order: &str) -> ExitCode {
    let done = harness.and_then(|harness| {
        let parts: Vec<_> = order.splitn(4, '|').collect();
        let mut runtime = match parts[0] {
            // Use a single thread, so that no other task runs between a pause and the holder's next validity check.
            "hold" => tokio::runtime::Builder::new_current_thread(),
            _ => tokio::runtime::Builder::new_multi_thread(),
        };
        let runtime = runtime.enable_all().build().map_err(|error| error.to_string())?;
        let number = |text: &str| text.parse::<u32>().map_err(|error| format!("{ORDER}: {text:?}: {error}"));
        let done = match parts[..] {
            ["add", key, rounds, file] => runtime.block_on(add(&harness, key, number(rounds)?, file)),
            #[cfg(unix)]
            ["hold", key, ttl] => runtime.block_on(hold::hold(&harness, key, number(ttl)?)),
            ["peer"] => runtime.block_on(peer::serve(&harness)),
            _ => return Err(format!("{ORDER} has an unknown order: {order}")),
        };
        done.map_err(|error| error.chain().to_string())
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "worker: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn add(harness: &Arc<dyn Harness>, key: &str, rounds: u32, file: &str) -> dlock_core::Result<()> {
    let client = harness.client().await?;
    let ttl = PATIENCE.min(client.capabilities().ttl.max);
    let locks = Locks::builder(client).ttl(ttl).op_timeout(PATIENCE).build()?;
    let failed = |error: std::io::Error| Error::new(ErrorKind::Unexpected, "can't use the file").with_source(error);
    for _ in 0..rounds {
        let guard = locks.lock(key).acquire().await?;
        let sum: u64 = fs::read_to_string(file).map_err(failed)?.parse().unwrap_or_default();
        fs::write(file, (sum + 1).to_string()).map_err(failed)?;
        guard.release().await?;
    }
    locks.close().await
}
