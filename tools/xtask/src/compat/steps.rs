//! The checks of steps that one release runs under the other's ticket.

use super::checks::{HELD, LOST, ensure};
use super::client::Client;
use super::parked::ticket;
use crate::shell::TaskResult;

pub(super) fn step_keeps_the_ticket(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (ticket, token) = ticket(one, key)?;
    for step in [other.hold(&ticket, &[])?, one.hold(&ticket, &[])?] {
        ensure(step.token() == token, || format!("a step has the token {:?}, not {token:?}", step.token()))?;
        step.release()?;
        other.expect_held(key)?;
    }
    one.expect(0, &["renew", "--for=2h", &ticket])?;
    other.hold(&ticket, &[])?.release()?;
    let shown = one.json("show", key)?;
    let minutes = shown["holders"][0]["remaining_ms"].as_u64().map(|millis| millis / 60_000);
    ensure(minutes > Some(60), || format!("a step has shortened a ticket of two hours: {shown}"))?;
    one.expect(0, &["release", &ticket])?;
    other.expect(LOST, &["run", &ticket, "--", "true"]).map(drop)
}

pub(super) fn release_waits_for_the_step(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (ticket, _) = ticket(one, key)?;
    let step = other.hold(&ticket, &[])?;
    let mut waiter = one.start(key, &[])?;
    one.sees_waiters(key, 1)?;
    one.expect(HELD, &["release", "--wait=0s", &ticket])?;
    std::thread::scope(|scope| {
        let release = scope.spawn(|| one.expect(0, &["release", "--wait=2m", &ticket]));
        waiter.granted()?;
        ensure(!step.is_working(), || "the next holder runs beside a step".to_owned())?;
        release.join().map_err(|_| "the release has panicked")?.map(drop)
    })?;
    step.ends_with(LOST)?;
    waiter.release()
}
