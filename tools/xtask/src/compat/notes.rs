//! The check of an earlier release beside the notes in which the checkout records its jobs.

use super::checks::ensure;
use super::client::Client;
use crate::shell::TaskResult;

pub(super) fn locks_work_beside_notes(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (old, new) = if one.name == "old" { (one, other) } else { (other, one) };
    let run_job = || new.expect(0, &["run", "--once-for=first", key, "--", "echo", "ran"]).map(|output| output.stdout);
    ensure(run_job()? == b"ran\n", || "a new job did not run".to_owned())?;
    for client in [one, other] {
        for prefix in [None, Some(key)] {
            let listed = client.expect(0, &[&["ls", "--json"], prefix.as_slice()].concat())?;
            let is_clean = listed.stderr.is_empty() && !String::from_utf8_lossy(&listed.stdout).contains(key);
            ensure(is_clean, || format!("`ls` of {} stumbles over a note: {listed:?}", client.name))?;
        }
    }

    let job = new.hold(key, &["--once-for=second"])?;
    old.expect_held(key)?;
    ensure(old.json("ls", key)?["key"] == key, || "the earlier release does not list a running job".to_owned())?;
    job.release()?;
    old.hold(key, &[])?.release()?;
    let broken = old.hold(key, &[])?;
    old.expect(0, &["break", key])?;
    drop(broken);
    ensure(run_job()?.is_empty(), || "a job ran again after the earlier release had used its lock".to_owned())
}
