//! The number of permits changes beside clients of the other release.

use super::checks::{HELD, ensure};
use super::client::Client;
use crate::shell::TaskResult;

/// One release frees a permit while clients with a larger number wait. It must wake one of them, and keep the
/// smaller number of the holder that stays.
pub(super) fn number_changes(one: &Client, other: &Client, key: &str) -> TaskResult {
    let leaves = one.hold(key, &["--permits=2"])?;
    let stays = one.hold(key, &["--permits=2"])?;
    let mut waiters = Vec::new();
    for count in 1..=3 {
        waiters.push(other.start(key, &["--permits=4"])?);
        other.sees_waiters(key, count)?;
    }
    leaves.release()?;
    waiters[0].granted()?;
    let holders = other.json("show", key)?["holders"].as_array().map(Vec::len);
    ensure(holders == Some(2), || format!("a holder allows 2 permits, but {holders:?} are in use"))?;
    let ran = one.output(&["run", "--try", "--permits=4", key, "--", "true"])?.status.success();
    ensure(!ran, || format!("{} took a third of 2 permits", one.name))?;
    stays.release()?;
    waiters.iter_mut().try_for_each(|waiter| waiter.granted().map(drop))?;

    // The number is lowered, and the first release frees a permit once more.
    let leaves = one.hold(key, &["--permits=4"])?;
    let mut lower = other.start(key, &["--permits=2"])?;
    other.sees_waiters(key, 1)?;
    waiters.drain(..2).try_for_each(super::client::Run::release)?;
    other.sees_waiters(key, 1)?;
    leaves.release()?;
    lower.granted()?;
    let ran = one.output(&["run", "--try", "--permits=4", key, "--", "true"])?.status.success();
    ensure(!ran, || format!("{} took a third of 2 permits", one.name))?;
    waiters.into_iter().chain([lower]).try_for_each(super::client::Run::release)
}

/// Both releases accept another number than the holders', and keep the smallest one.
pub(super) fn numbers_mix(one: &Client, other: &Client, key: &str) -> TaskResult {
    let smaller = one.hold(key, &["--permits=2"])?;
    let larger = other.hold(key, &["--permits=3"])?;
    one.expect(HELD, &["run", "--try", "--permits=3", key, "--", "true"])?;
    let mut waiters = [other.start(key, &["--permits=3"])?, one.start(key, &["--permits=3"])?];
    one.sees_waiters(key, 2)?;
    smaller.release()?;
    waiters.iter_mut().try_for_each(|waiter| waiter.granted().map(drop))?;
    other.expect(HELD, &["run", "--try", "--permits=4", key, "--", "true"])?;
    waiters.into_iter().chain([larger]).try_for_each(super::client::Run::release)
}
