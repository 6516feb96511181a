//! The checks of jobs, whose runs both releases record in the same note.

use super::checks::{HELD, ensure};
use super::client::Client;
use crate::shell::TaskResult;
use serde_json::Value;

const FAILURE: i32 = 3;
/// The fields of a run that both releases print in `dlock jobs --json`.
const FIELDS: [&str; 8] = ["label", "token", "id", "period", "started", "duration_ms", "detail", "state"];

/// Calls a job whose command succeeds. Returns whether the command has run.
fn call(client: &Client, key: &str, occasion: &str) -> TaskResult<bool> {
    let output = client.expect(0, &["run", "--label", client.name, occasion, key, "--", "echo", "ran"])?;
    Ok(output.stdout == b"ran\n")
}

pub(super) fn expect_run(client: &Client, key: &str, occasion: &str) -> TaskResult {
    ensure(call(client, key, occasion)?, || format!("{} has skipped a job with {occasion}", client.name))
}

pub(super) fn expect_skip(client: &Client, key: &str, occasion: &str) -> TaskResult {
    ensure(!call(client, key, occasion)?, || format!("{} has repeated a job with {occasion}", client.name))
}

pub(super) fn fail(client: &Client, key: &str, occasion: &str) -> TaskResult {
    client.expect(FAILURE, &["run", "--label", client.name, occasion, key, "-c", &format!("exit {FAILURE}")]).map(drop)
}

/// Returns the runs of a job, oldest first. Fails unless both clients show the same ones.
pub(super) fn runs(clients: [&Client; 2], key: &str) -> TaskResult<Vec<Value>> {
    let read = |client: &Client| -> TaskResult<Vec<Value>> {
        let job = client.json("jobs", key)?;
        let runs = job["runs"].as_array().ok_or_else(|| format!("{} shows no runs: {job}", client.name))?;
        Ok(runs.iter().rev().map(|run| FIELDS.iter().map(|field| (*field, run[field].clone())).collect()).collect())
    };
    let runs = read(clients[0])?;
    let others = read(clients[1])?;
    ensure(runs == others, || format!("the releases show different runs: {runs:?} and {others:?}"))?;
    Ok(runs)
}

/// Fails unless both clients show runs with these states, of these clients.
pub(super) fn expect_history(clients: [&Client; 2], key: &str, expected: &[(&str, &Client)]) -> TaskResult {
    let runs = runs(clients, key)?;
    let shown: Vec<_> = runs.iter().map(|run| (run["state"].as_str(), run["label"].as_str())).collect();
    let expected: Vec<_> = expected.iter().map(|(state, client)| (Some(*state), Some(client.name))).collect();
    ensure(shown == expected, || format!("the history is {shown:?}, and not {expected:?}"))
}

pub(super) fn once_for_an_id(one: &Client, other: &Client, key: &str) -> TaskResult {
    expect_run(one, key, "--once-for=first")?;
    expect_skip(other, key, "--once-for=first")?;
    // The other release rewrites the note, and must keep the first id.
    expect_run(other, key, "--once-for=second")?;
    expect_skip(one, key, "--once-for=first")?;
    expect_skip(one, key, "--once-for=second")?;
    other.expect(0, &["forget", key])?;
    expect_run(one, key, "--once-for=first")
}

pub(super) fn once_per_period(one: &Client, other: &Client, key: &str) -> TaskResult {
    for period in ["month", "24h"] {
        let key = format!("{key}-{period}");
        let mut ran = 0;
        for client in [one, other, one] {
            ran += usize::from(call(client, &key, &format!("--once-per={period}"))?);
        }
        // A period may end during the check. Both releases must then still agree on where the next one begins.
        let mut periods: Vec<_> = runs([one, other], &key)?.iter().map(|run| run["period"].clone()).collect();
        periods.dedup();
        ensure(ran == periods.len() && ran < 3, || format!("the job ran {ran} times in the periods {periods:?}"))?;
    }
    Ok(())
}

pub(super) fn waiter_skips_a_job_that_succeeds(one: &Client, other: &Client, key: &str) -> TaskResult {
    let running = one.hold(key, &["--once-for=1"])?;
    other.expect(HELD, &["run", "--try", "--once-for=1", key, "--", "true"])?;
    other.expect(HELD, &["forget", key])?;
    let waiter = other.start(key, &["--once-for=1"])?;
    one.sees_waiters(key, 1)?;
    running.release()?;
    waiter.release()?;
    expect_history([one, other], key, &[("succeeded", one)])
}

pub(super) fn failed_and_killed_runs_are_repeated(one: &Client, other: &Client, key: &str) -> TaskResult {
    fail(one, key, "--once-for=1")?;
    let killed = other.hold(key, &["--once-for=1", "--ttl=6s"])?;
    drop(killed);
    expect_run(one, key, "--once-for=1")?;
    expect_skip(other, key, "--once-for=1")?;
    expect_run(other, key, "--history")?;
    let history = [("failed", one), ("never_ended", other), ("succeeded", one), ("succeeded", other)];
    expect_history([one, other], key, &history)
}

pub(super) fn pause_and_retry(one: &Client, other: &Client, key: &str) -> TaskResult {
    const WAITS_FOR_AN_OPERATOR: i32 = 77;
    let only_attempt = ["run", "--once-for=1", "--attempts=1", key, "--", "true"];
    fail(one, key, "--once-for=1")?;
    other.expect(WAITS_FOR_AN_OPERATOR, &only_attempt)?;
    one.expect(0, &["retry", key])?;
    // The other release rewrites the orders, and must keep the retry.
    other.expect(0, &["pause", key])?;
    one.expect(HELD, &["run", "--history", key, "--", "true"])?;
    one.expect(WAITS_FOR_AN_OPERATOR, &only_attempt)?;
    one.expect(0, &["resume", key])?;
    other.expect(0, &only_attempt)?;
    expect_skip(one, key, "--once-for=1")
}
