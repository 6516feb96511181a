//! The checks of the locks that a store keeps without a process: tickets and finished jobs.

use super::checks::{HELD, LOST, ensure};
use super::client::{Client, wait_for};
use crate::shell::TaskResult;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Fails unless both subcommands show a holder whose label begins with `mark`.
fn shows(client: &Client, key: &str, mark: &str) -> TaskResult {
    ["show", "ls"].into_iter().try_for_each(|subcommand| {
        let shown = client.json(subcommand, key)?;
        let has_mark = shown["holders"][0]["label"].as_str().is_some_and(|label| label.starts_with(mark));
        ensure(has_mark, || format!("`{subcommand}` of {} does not show {mark:?}: {shown}", client.name))
    })
}

/// Returns the text and the token of a new ticket, whose time outlasts the check.
pub(super) fn ticket(client: &Client, key: &str) -> TaskResult<(String, Option<u64>)> {
    let output = client.expect(0, &["acquire", "--json", "--for=10m", key])?;
    let made: Value = serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
    let text = made["ticket"].as_str().ok_or_else(|| format!("`dlock acquire` has printed no ticket: {made}"))?;
    Ok((text.to_owned(), made["token"].as_u64()))
}

pub(super) fn ticket_is_adopted_once(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (ticket, token) = ticket(one, key)?;
    other.expect_held(key)?;
    shows(other, key, "[ticket] ")?;
    for (renewer, rival) in [(other, one), (one, other)] {
        renewer.expect(0, &["renew", "--for=20m", &ticket])?;
        rival.expect_held(key)?;
    }
    let mut waiter = one.start(key, &[])?;
    other.sees_waiters(key, 1)?;
    other.expect(0, &["release", &ticket])?;
    waiter.granted()?;
    ensure(waiter.token() > token, || "the token did not grow after a ticket".to_owned())?;
    for client in [one, other] {
        client.expect(LOST, &["release", &ticket])?;
        client.expect(LOST, &["renew", "--for=10m", &ticket])?;
    }
    waiter.release()
}

/// No renewal sets less than 30 seconds.
pub(super) fn ticket_ends_at_its_new_time(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (ticket, _) = ticket(one, key)?;
    let start = Instant::now();
    other.expect(0, &["renew", "--for=30s", &ticket])?;
    let next = one.hold(key, &[])?;
    ensure_duration(start, Duration::from_secs(30))?;
    other.expect(LOST, &["release", &ticket])?;
    next.release()
}

fn finish_job(client: &Client, key: &str, time: &str) -> TaskResult {
    client.expect(0, &["run", "--try", "--at-least", time, "--exit-early", key, "--", "true"]).map(drop)
}

pub(super) fn finished_job_is_skipped(one: &Client, other: &Client, key: &str) -> TaskResult {
    finish_job(one, key, "10m")?;
    other.expect(HELD, &["run", "--try", "--at-least=10m", "--exit-early", key, "--", "true"])?;
    shows(other, key, "[finished] ")?;
    other.expect(0, &["break", key])?;
    finish_job(one, key, "1s")
}

/// The next run first waits in the queue, and then only tries, as a new process each time.
pub(super) fn finished_job_ends(one: &Client, other: &Client, key: &str) -> TaskResult {
    let start = Instant::now();
    finish_job(one, key, "2s")?;
    let next = other.hold(key, &[])?;
    ensure_duration(start, Duration::from_secs(2))?;
    next.release()?;
    let start = Instant::now();
    finish_job(one, key, "2s")?;
    wait_for("the job runs again", || {
        std::thread::sleep(Duration::from_millis(200));
        Ok(other.output(&["run", "--try", key, "--", "true"])?.status.success().then_some(()))
    })?;
    ensure_duration(start, Duration::from_secs(2))
}

fn ensure_duration(start: Instant, time: Duration) -> TaskResult {
    let lasted = start.elapsed();
    ensure(lasted >= time, || format!("the lock was free after {lasted:.1?}, although its time was {time:?}"))
}
