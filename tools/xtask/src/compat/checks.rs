//! What two releases must agree on. Each check gets both clients and a key of its own, and runs with the clients in
//! both orders.

use super::client::Client;
use super::{crontab, jobs, many_ids, moves, notes, overlap, parked, permits, spawned, steps};
use crate::shell::TaskResult;
use std::time::{Duration, Instant};

type Check = fn(&Client, &Client, &str) -> TaskResult;

pub(super) const CHECKS: &[(&str, Needs, Check)] = &[
    ("exclusion", Needs::Nothing, exclusion),
    // This check comes early, so that the later ones also run beside notes.
    ("locks beside notes", Needs::Nothing, notes::locks_work_beside_notes),
    ("tokens", Needs::Nothing, tokens),
    ("wake-up", Needs::Nothing, wake_up),
    ("order", Needs::Nothing, order),
    ("shared locks", Needs::Nothing, |one, other, key| two_holders(one, other, key, &["--shared"], &[])),
    ("permits", Needs::Nothing, |one, other, key| two_holders(one, other, key, &["--permits=2"], &["--permits=2"])),
    ("number of permits changes", Needs::Nothing, permits::number_changes),
    ("numbers of permits mix", Needs::Nothing, permits::numbers_mix),
    ("ls and show", Needs::Nothing, ls_and_show),
    ("break", Needs::Nothing, break_lock),
    ("killed holder", Needs::Nothing, killed_holder),
    ("ticket is adopted once", Needs::Parking, parked::ticket_is_adopted_once),
    ("ticket ends at its new time", Needs::Parking, parked::ticket_ends_at_its_new_time),
    ("finished job is skipped", Needs::Parking, parked::finished_job_is_skipped),
    ("finished job ends", Needs::Parking, parked::finished_job_ends),
    ("step keeps the ticket", Needs::Parking, steps::step_keeps_the_ticket),
    ("release waits for the step", Needs::Parking, steps::release_waits_for_the_step),
    ("job once for an id", Needs::Nothing, jobs::once_for_an_id),
    ("job with many ids", Needs::Nothing, many_ids::archived_ids_are_shared),
    ("job with many failed ids", Needs::Nothing, many_ids::archived_attempts_are_no_successes),
    ("job once per period", Needs::Nothing, jobs::once_per_period),
    ("waiter skips a job that succeeds", Needs::Nothing, jobs::waiter_skips_a_job_that_succeeds),
    ("failed and killed runs are repeated", Needs::Nothing, jobs::failed_and_killed_runs_are_repeated),
    ("spawned jobs run each period once", Needs::Nothing, spawned::each_period_runs_once),
    ("spawned job takes over a killed run", Needs::Nothing, spawned::killed_run_is_taken_over),
    ("two loops on one key get turns", Needs::Nothing, spawned::loops_get_turns),
    ("pause and retry", Needs::Nothing, jobs::pause_and_retry),
    ("crontab keeps its key and its pause", Needs::Nothing, crontab::line_keeps_its_key_and_its_pause),
    ("overlapping line starts each time once", Needs::Nothing, crontab::overlapping_line_starts_each_time_once),
    ("failed time with overlap is not repeated", Needs::Nothing, overlap::failed_time_is_not_repeated),
    ("timeout and late limit a line", Needs::Nothing, crontab::timeout_and_late_limit_a_line),
    ("removed line is retired after the rollout", Needs::Nothing, crontab::removed_line_is_retired),
    ("move out of the store", Needs::Nothing, moves::out_of_the_store),
    ("move into the store", Needs::Nothing, moves::into_the_store),
    ("notes move out of the store", Needs::Nothing, moves::notes_out_of_the_store),
    ("notes move into the store", Needs::Nothing, moves::notes_into_the_store),
];

/// The exit codes of `dlock`.
pub(super) const HELD: i32 = 75;
pub(super) const LOST: i32 = 76;
const UNSUPPORTED: i32 = 78;

/// What a check needs from the store.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Needs {
    Nothing,
    /// Tickets and finished jobs.
    Parking,
}

/// Ask the last release, so that the checks fail if the checkout has lost this ability.
pub(super) fn can_park(client: &Client) -> TaskResult<bool> {
    Ok(client.output(&["acquire", "--try", "--for=1s", "probe"])?.status.code() != Some(UNSUPPORTED))
}

pub(super) fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> TaskResult {
    if holds { Ok(()) } else { Err(otherwise()) }
}

pub(super) fn ensure_growth(tokens: &[u64]) -> TaskResult {
    ensure(tokens.is_sorted_by(|earlier, later| earlier < later), || format!("the tokens do not grow: {tokens:?}"))
}

/// The keys contain the characters that some store escapes.
fn exclusion(one: &Client, other: &Client, key: &str) -> TaskResult {
    for ending in ["", "user:{42}", "50%-off", "/a//b/../C d.", "Ä🔒\"'*\\", &"x".repeat(200)] {
        let key = format!("{key}{ending}");
        let holder = one.hold(&key, &[])?;
        other.expect_held(&key)?;
        holder.release()?;
    }
    Ok(())
}

fn tokens(one: &Client, other: &Client, key: &str) -> TaskResult {
    let mut tokens = Vec::new();
    for client in [one, other, other, one, other, one] {
        let holder = client.hold(key, &[])?;
        tokens.extend(holder.token());
        holder.release()?;
    }
    ensure_growth(&tokens)
}

/// A waiter that nobody wakes finds the free lock only when it refreshes its queue entry, after about five seconds.
fn wake_up(one: &Client, other: &Client, key: &str) -> TaskResult {
    let mut times = Vec::new();
    // A busy machine can delay one hand-over.
    while times.len() < 3 {
        let holder = one.hold(key, &[])?;
        let mut waiter = other.start(key, &[])?;
        other.sees_waiters(key, 1)?;
        let start = Instant::now();
        holder.release()?;
        waiter.granted()?;
        let took = start.elapsed();
        waiter.release()?;
        if took < Duration::from_secs(2) {
            return Ok(());
        }
        times.push(took);
    }
    Err(format!("a release does not wake the waiter; the hand-overs took {times:.1?}"))
}

fn order(one: &Client, other: &Client, key: &str) -> TaskResult {
    let mut holder = one.hold(key, &[])?;
    let mut waiters = Vec::new();
    for client in [other, one, other] {
        waiters.push(client.start(key, &[])?);
        one.sees_waiters(key, waiters.len())?;
    }
    while !waiters.is_empty() {
        ensure(waiters.iter().all(|waiter| waiter.token().is_none()), || "two clients hold the lock".to_owned())?;
        holder.release()?;
        holder = waiters.remove(0);
        holder.granted().map_err(|why| format!("the first waiter was overtaken: {why}"))?;
    }
    holder.release()
}

/// Both clients hold the lock with `options`, and keep out a third one that uses `rival`.
fn two_holders(one: &Client, other: &Client, key: &str, options: &[&str], rival: &[&str]) -> TaskResult {
    let holders = [one.hold(key, options)?, other.hold(key, options)?];
    other.expect(HELD, &[&["run", "--try"], rival, &[key, "--", "true"]].concat())?;
    holders.into_iter().try_for_each(super::client::Run::release)
}

fn ls_and_show(one: &Client, other: &Client, key: &str) -> TaskResult {
    let holder = one.hold(key, &[])?;
    let waiter = one.start(key, &[])?;
    other.sees_waiters(key, 1)?;
    let own = one.json("show", key)?;
    ensure(own["holders"][0]["token"].as_u64() == holder.token(), || format!("the wrong token is shown: {own}"))?;
    for subcommand in ["show", "ls"] {
        let shown = other.json(subcommand, key)?;
        for field in
            ["/key", "/holders/0/id", "/holders/0/label", "/holders/0/mode", "/holders/0/token", "/waiters/0/label"]
        {
            let differs = || format!("`{subcommand}` of {} differs in {field}: {shown}, and not {own}", other.name);
            ensure(shown.pointer(field) == own.pointer(field), differs)?;
        }
    }
    drop(waiter);
    holder.release()
}

fn break_lock(one: &Client, other: &Client, key: &str) -> TaskResult {
    let holder = one.hold(key, &["--ttl=6s"])?;
    other.expect(0, &["break", key])?;
    let next = other.hold(key, &[])?;
    ensure(next.token() > holder.token(), || "the token did not grow after a break".to_owned())?;
    holder.ends_with(LOST)?;
    next.release()
}

fn killed_holder(one: &Client, other: &Client, key: &str) -> TaskResult {
    let holder = one.hold(key, &["--ttl=4s"])?;
    let token = holder.token();
    drop(holder);
    let next = other.hold(key, &[])?;
    ensure(next.token() > token, || "the token did not grow after an expiry".to_owned())?;
    next.release()
}
