//! The checks of a crontab that replicas of both releases run.

use super::checks::ensure;
use super::client::{Client, wait_for};
use super::spawned::wait_for_runs;
use crate::shell::{TaskResult, at};
use dlock_fixtures::with_parameters;
use std::path::Path;
use std::time::Duration;
use tempfile::TempPath;

/// An unnamed line that runs each second, so that both releases must compute its key.
const LINE: &str = "* * * * * * * echo \"$DLOCK_SCHEDULED_AT\"\n";

fn ensure_each_once(mut times: Vec<String>) -> TaskResult {
    times.sort();
    ensure(times.windows(2).all(|pair| pair[0] != pair[1]), || format!("a time has run twice: {times:?}"))
}

fn write(client: &Client, text: &str) -> TaskResult<TempPath> {
    let crontab = client.new_file()?.into_temp_path();
    std::fs::write(&crontab, text).map_err(at(&crontab))?;
    Ok(crontab)
}

/// All replicas under one prefix share their jobs.
fn under(prefix: &str, clients: [&Client; 2]) -> [Client; 2] {
    clients.map(|client| client.at(&with_parameters(&client.url, &format!("prefix={prefix}"))))
}

fn key_of_line(client: &Client, crontab: &Path) -> TaskResult<String> {
    let output = client.expect(0, &["cron", "--check", &crontab.to_string_lossy()])?;
    let text = String::from_utf8_lossy(&output.stdout);
    let key = text.split_whitespace().find(|word| word.starts_with("cron/"));
    Ok(key.ok_or_else(|| format!("{} shows no key: {text}", client.name))?.trim_end_matches(':').to_owned())
}

/// A deployment during a pause, and then a rollback while the line runs.
pub(super) fn line_keeps_its_key_and_its_pause(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    let [one, other] = under(prefix, [one, other]);
    let crontab = write(&one, LINE)?;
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
    ensure_each_once([first.lines(), deployed.lines(), returned.lines()].concat())?;
    super::jobs::runs([&one, &other], &key).map(drop)
}

/// Each run lasts until after the next two times, so only the record of its start keeps the other replica away.
pub(super) fn overlapping_line_starts_each_time_once(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    let [one, other] = under(prefix, [one, other]);
    let crontab = write(&one, &format!("# dlock: name=line overlap\n{}; sleep 3\n", LINE.trim_end()))?;
    let mut first = one.cron(&crontab)?;
    wait_for_runs(&[&first], 1)?;
    let mut second = other.cron(&crontab)?;
    wait_for_runs(&[&first, &second], first.lines().len() + 4)?;
    first.terminate()?;
    wait_for_runs(&[&second], second.lines().len() + 2)?;
    second.terminate()?;
    ensure_each_once([first.lines(), second.lines()].concat())?;
    let runs = super::jobs::runs([&one, &other], "cron/line")?;
    ensure(!runs.is_empty(), || "the line has no recorded run".to_owned())
}

/// One release ends a run at its timeout. The other one starts between two times, and does not make up for the first.
pub(super) fn timeout_and_late_limit_a_line(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    const PERIOD: u64 = 6;
    let now = || std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let [one, other] = under(prefix, [one, other]);
    let line = format!("*/{PERIOD} * * * * * * date -d \"$DLOCK_SCHEDULED_AT\" +\\%s; sleep 60\n");
    let crontab = write(&one, &format!("# dlock: name=line timeout=1s late=2s\n{line}"))?;
    let mut first = one.cron(&crontab)?;
    wait_for_runs(&[&first], 1)?;
    first.terminate()?;
    let runs = super::jobs::runs([&one, &other], "cron/line")?;
    let has_timed_out = |run: &serde_json::Value| run["state"] == "failed" && run["detail"] == "timeout of 1s";
    ensure(runs.first().is_some_and(has_timed_out), || format!("no run has reached its timeout: {runs:?}"))?;

    let time_of = |line: Option<&String>| line.and_then(|line| line.parse::<u64>().ok()).ok_or("a run has no time");
    let missed = time_of(first.lines().last())? + PERIOD;
    wait_for("the next time is too late", || Ok((now() >= missed + 3).then_some(())))?;
    let mut second = other.cron(&crontab)?;
    wait_for_runs(&[&second], 1)?;
    second.terminate()?;
    ensure(time_of(second.lines().first())? > missed, || format!("{} has started a line too late", other.name))
}

/// A line stays while a replica of one release has it. When that replica has left, the other release retires the line.
pub(super) fn removed_line_is_retired(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    let [one, other] = under(prefix, [one, other]);
    let kept = format!("# dlock: name=kept\n{LINE}");
    let before = write(&one, &format!("{kept}# dlock: name=removed\n0 0 29 2 * true\n"))?;
    let after = write(&one, &kept)?;
    let is_expected = |client: &Client| -> TaskResult<bool> {
        let shown = client.output(&["jobs", "--json", "cron/removed"])?.stdout;
        Ok(serde_json::from_slice::<serde_json::Value>(&shown).is_ok_and(|job| job["next_at"].is_string()))
    };
    let has_replicas = |count: usize| {
        let holders = || one.json("show", "cron/@replicas").map(|lock| lock["holders"].as_array().map(Vec::len));
        wait_for("the replicas have joined", || holders().map(|holders| (holders == Some(count)).then_some(())))
    };
    let mut first = one.cron(&before)?;
    wait_for("the line is known", || Ok(is_expected(&other)?.then_some(())))?;
    has_replicas(1)?;
    let mut second = other.cron(&after)?;
    has_replicas(2)?;
    wait_for_runs(&[&first, &second], first.lines().len() + 3)?;
    ensure(is_expected(&one)?, || format!("{} has retired a line that a living replica has", other.name))?;
    first.terminate()?;
    wait_for("the line is retired", || Ok((!is_expected(&one)?).then_some(())))?;
    second.terminate()
}
