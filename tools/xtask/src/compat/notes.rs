//! The check of one release beside the notes in which the other records its jobs.

use super::checks::ensure;
use super::client::Client;
use crate::shell::TaskResult;

pub(super) fn locks_work_beside_notes(one: &Client, other: &Client, key: &str) -> TaskResult {
    let run_job = || one.expect(0, &["run", "--once-for=first", key, "--", "echo", "ran"]).map(|output| output.stdout);
    ensure(run_job()? == b"ran\n", || "a new job did not run".to_owned())?;
    for client in [one, other] {
        for prefix in [None, Some(key)] {
            let listed = client.expect(0, &[&["ls", "--json"], prefix.as_slice()].concat())?;
            // A Redis that evicts keys gets a warning.
            let is_quiet = String::from_utf8_lossy(&listed.stderr).lines().all(|line| line.contains("maxmemory"));
            let is_clean = is_quiet && !String::from_utf8_lossy(&listed.stdout).contains(key);
            ensure(is_clean, || format!("`ls` of {} stumbles over a note: {listed:?}", client.name))?;
        }
    }

    let job = one.hold(key, &["--once-for=second"])?;
    other.expect_held(key)?;
    ensure(other.json("ls", key)?["key"] == key, || format!("{} does not list a running job", other.name))?;
    job.release()?;
    other.hold(key, &[])?.release()?;
    let broken = other.hold(key, &[])?;
    other.expect(0, &["break", key])?;
    drop(broken);
    ensure(run_job()?.is_empty(), || format!("a job ran again after {} had used its lock", other.name))
}
