//! The check of a crontab that replicas of both releases run.

use super::checks::ensure;
use super::client::Client;
use super::spawned::wait_for_runs;
use crate::shell::{TaskResult, at};
use dlock_fixtures::with_parameters;
use std::path::Path;
use std::time::Duration;

/// An unnamed line that runs each second, so that both releases must compute its key.
const LINE: &str = "* * * * * * * echo \"$DLOCK_SCHEDULED_AT\"\n";

fn key_of_line(client: &Client, crontab: &Path) -> TaskResult<String> {
    let output = client.expect(0, &["cron", "--check", &crontab.to_string_lossy()])?;
    let text = String::from_utf8_lossy(&output.stdout);
    let key = text.split_whitespace().find(|word| word.starts_with("cron/"));
    Ok(key.ok_or_else(|| format!("{} shows no key: {text}", client.name))?.trim_end_matches(':').to_owned())
}

/// A deployment during a pause, and then a rollback while the line runs.
pub(super) fn line_keeps_its_key_and_its_pause(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    let [one, other] = [one, other].map(|client| client.at(&with_parameters(&client.url, &format!("prefix={prefix}"))));
    let crontab = one.new_file()?.into_temp_path();
    std::fs::write(&crontab, LINE).map_err(at(&crontab))?;
    let key = key_of_line(&one, &crontab)?;
    let other_key = key_of_line(&other, &crontab)?;
    ensure(key == other_key, || format!("the line has the keys {key} and {other_key}"))?;

    let mut first = one.cron(&crontab)?;
    wait_for_runs(&[&first], 1)?;
    one.expect(0, &["pause", &key])?;
    first.terminate()?;
    let mut second = other.cron(&crontab)?;
    std::thread::sleep(Duration::from_secs(3));
    ensure(second.lines().is_empty(), || format!("{} has run a paused line", other.name))?;
    second.terminate()?;
    other.expect(0, &["resume", &key])?;

    let mut deployed = other.cron(&crontab)?;
    wait_for_runs(&[&deployed], 1)?;
    let mut returned = one.cron(&crontab)?;
    wait_for_runs(&[&deployed, &returned], deployed.lines().len() + 4)?;
    deployed.terminate()?;
    wait_for_runs(&[&returned], returned.lines().len() + 2)?;
    returned.terminate()?;
    let mut times = [first.lines(), deployed.lines(), returned.lines()].concat();
    times.sort();
    ensure(times.windows(2).all(|pair| pair[0] != pair[1]), || format!("a time has run twice: {times:?}"))?;
    super::jobs::runs([&one, &other], &key).map(drop)
}
