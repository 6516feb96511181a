//! The checks of jobs that services of both releases spawn, and of their loops on one lock.

use super::checks::{ensure, ensure_growth};
use super::client::{Client, Run, wait_for};
use super::jobs::{expect_history, expect_skip};
use crate::shell::TaskResult;

/// Waits until the replicas have begun this many runs in all.
pub(super) fn wait_for_runs(replicas: &[&Run], count: usize) -> TaskResult {
    let runs = || replicas.iter().map(|replica| replica.lines().len()).sum::<usize>();
    wait_for(&format!("spawned jobs begin {count} runs"), || Ok((runs() >= count).then_some(())))
}

/// A rolling deploy: first one release runs the job, then both, and then the other.
pub(super) fn each_period_runs_once(one: &Client, other: &Client, key: &str) -> TaskResult {
    let mut first = one.spawn_job(key, "each-second")?;
    wait_for_runs(&[&first], 1)?;
    let mut second = other.spawn_job(key, "each-second")?;
    wait_for_runs(&[&first, &second], first.lines().len() + 4)?;
    first.stop()?;
    wait_for_runs(&[&second], second.lines().len() + 2)?;
    second.stop()?;
    let mut periods = [first.lines(), second.lines()].concat();
    periods.sort();
    ensure(periods.windows(2).all(|pair| pair[0] != pair[1]), || format!("a period has run twice: {periods:?}"))?;
    super::jobs::runs([one, other], key).map(drop)
}

pub(super) fn killed_run_is_taken_over(one: &Client, other: &Client, key: &str) -> TaskResult {
    let killed = one.spawn_job(key, "hang")?;
    wait_for_runs(&[&killed], 1)?;
    let mut next = other.spawn_job(key, "once")?;
    other.expect_held(key)?;
    drop(killed);
    wait_for_runs(&[&next], 1)?;
    next.stop()?;
    expect_skip(one, key, "--once-for=1")?;
    expect_history([one, other], key, &[("never_ended", one), ("succeeded", other)])
}

/// The first client writes the lock without a break, so the second gets in only if the first pauses (rule E12).
pub(super) fn loops_get_turns(one: &Client, other: &Client, key: &str) -> TaskResult {
    const TURNS: usize = 50;
    let first = one.spawn_job(key, "loop")?;
    wait_for_runs(&[&first], TURNS)?;
    let second = other.spawn_job(key, "loop")?;
    for replica in [&second, &first, &second] {
        wait_for_runs(&[replica], replica.lines().len() + TURNS)?;
    }
    // The last line may be unfinished.
    let tokens =
        |replica: &Run| replica.lines().into_iter().rev().skip(1).filter_map(|line| line.parse().ok()).collect();
    let mut tokens = [&first, &second].map::<_, Vec<u64>>(tokens).concat();
    tokens.sort_unstable();
    ensure_growth(&tokens)
}
