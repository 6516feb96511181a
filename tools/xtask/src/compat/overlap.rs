//! The check of a crontab's line with `overlap` that fails, on replicas of both releases.

use super::checks::ensure;
use super::client::{Client, wait_for};
use crate::shell::{TaskResult, at};
use dlock_fixtures::with_parameters;
use std::time::Duration;

/// Prints its scheduled time, and fails.
const COMMAND: &str = "echo \"$DLOCK_SCHEDULED_AT\"; exit 3";

/// Both releases share a line for each second. A yearly line fails under one of them, and is then retried.
pub(super) fn failed_time_is_not_repeated(one: &Client, other: &Client, prefix: &str) -> TaskResult {
    let [one, other] = [one, other].map(|client| client.at(&with_parameters(&client.url, &format!("prefix={prefix}"))));
    let crontab = one.new_file()?.into_temp_path();
    let lines = format!(
        "# dlock: name=often overlap\n* * * * * * * {COMMAND}\n# dlock: name=rare overlap\n@yearly echo rare; exit 3\n"
    );
    std::fs::write(&crontab, lines).map_err(at(&crontab))?;
    let shows = |client: &Client, key: &str, text: &str| {
        Ok(String::from_utf8_lossy(&client.expect(0, &["jobs", key])?.stdout).contains(text).then_some(()))
    };

    let mut first = one.cron(&crontab)?;
    wait_for("the yearly line is known", || shows(&one, "cron/rare", "no run yet"))?;
    // A new line runs for its last time after a retry, and a new replica looks at once.
    one.expect(0, &["retry", "cron/rare"])?;
    first.terminate()?;
    let mut failing = one.cron(&crontab)?;
    wait_for("the failure is recorded", || shows(&one, "cron/rare", "cron/rare: failed"))?;
    for client in [&one, &other] {
        client.expect(75, &["retry", "cron/rare"])?;
    }

    let mut second = other.cron(&crontab)?;
    wait_for("both releases run the line", || Ok((!second.lines().is_empty()).then_some(())))?;
    std::thread::sleep(Duration::from_secs(3));
    failing.terminate()?;
    let count = second.lines().len();
    wait_for("the other release goes on", || Ok((second.lines().len() > count).then_some(())))?;
    second.terminate()?;

    let mut times = [first.lines(), failing.lines(), second.lines()].concat();
    times.sort();
    ensure(times.windows(2).all(|pair| pair[0] != pair[1]), || format!("a time has run twice: {times:?}"))?;
    for client in [&one, &other] {
        ensure(shows(client, "cron/rare", "exit status 3")?.is_some(), || {
            format!("{} hides the failure", client.name)
        })?;
        client.json("jobs", "cron/often")?;
    }
    Ok(())
}
