//! The checks of a job with more ids than its own note has room for.

use super::checks::ensure;
use super::client::Client;
use super::jobs::{expect_run, expect_skip};
use crate::shell::TaskResult;

pub(super) fn archived_ids_are_shared(one: &Client, other: &Client, key: &str) -> TaskResult {
    let id = |number: u32| format!("--once-for=v{number}");
    // The first client archives the ids 0 to 3, and the second one 4 to 7.
    for (client, numbers) in [(one, 0..36), (other, 36..40)] {
        numbers.into_iter().try_for_each(|number| expect_run(client, key, &id(number)))?;
    }
    for client in [one, other] {
        (0..10).try_for_each(|number| expect_skip(client, key, &id(number)))?;
        let listed = client.expect(0, &["jobs", "--json", key])?;
        let is_one_job = listed.stderr.is_empty() && String::from_utf8_lossy(&listed.stdout).lines().count() == 1;
        ensure(is_one_job, || format!("`jobs` of {} stumbles over the archive: {listed:?}", client.name))?;
    }
    // In this order, the history is full again when the archived ids are asked for.
    one.expect(0, &["forget", key])?;
    (0..36).rev().try_for_each(|number| expect_run(other, key, &id(number)))
}

/// Only the checkout is sure to archive attempts, so it always makes them. `one` is the operator.
pub(super) fn archived_attempts_are_no_successes(one: &Client, other: &Client, key: &str) -> TaskResult {
    const FAILURE: i32 = 3;
    const OUT_OF_ATTEMPTS: i32 = 77;
    let [old, new] = if one.name == "old" { [one, other] } else { [other, one] };
    let id = |number: u32| format!("--once-for=v{number}");
    let fail =
        |status, number| new.expect(status, &["run", &id(number), "--attempts=1", key, "-c", "exit 3"]).map(drop);
    (0..40).try_for_each(|number| fail(FAILURE, number))?;
    // The last release rewrites the note, must keep its mark, and must not skip an id in the archive.
    expect_run(old, key, &id(0))?;
    expect_skip(new, key, &id(0))?;
    (1..6).try_for_each(|number| fail(OUT_OF_ATTEMPTS, number))?;
    let listed = old.expect(0, &["jobs", "--json", key])?;
    let is_one_job = listed.stderr.is_empty() && String::from_utf8_lossy(&listed.stdout).lines().count() == 1;
    ensure(is_one_job, || format!("`jobs` of the last release stumbles over the archived attempts: {listed:?}"))?;
    for order in ["retry", "forget"] {
        one.expect(0, &[order, key])?;
        (1..40).try_for_each(|number| fail(FAILURE, number))?;
        fail(OUT_OF_ATTEMPTS, 1)?;
    }
    Ok(())
}
