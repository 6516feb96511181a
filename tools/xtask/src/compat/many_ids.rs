//! The check of a job with more ids than its own note has room for.

use super::checks::ensure;
use super::client::Client;
use super::jobs::{expect_run, expect_skip};
use crate::shell::TaskResult;

pub(super) fn only_evicted_ids_are_forgotten(one: &Client, other: &Client, key: &str) -> TaskResult {
    let (old, new) = if one.name == "old" { (one, other) } else { (other, one) };
    let id = |number: u32| format!("--once-for=v{number}");
    // The checkout archives the ids 0 to 3, the last release evicts 4 and 5, and the checkout archives 6 and 7.
    for (client, numbers) in [(old, 0..2), (new, 2..36), (old, 36..38), (new, 38..40)] {
        numbers.into_iter().try_for_each(|number| expect_run(client, key, &id(number)))?;
    }
    (0..4).chain(6..40).try_for_each(|number| expect_skip(new, key, &id(number)))?;
    expect_skip(old, key, &id(8))?;
    for client in [old, new] {
        let listed = client.expect(0, &["jobs", "--json", key])?;
        // Release 12 warns of a Redis that evicts keys.
        let is_quiet = String::from_utf8_lossy(&listed.stderr).lines().all(|line| line.contains("maxmemory"));
        let is_one_job = is_quiet && String::from_utf8_lossy(&listed.stdout).lines().count() == 1;
        ensure(is_one_job, || format!("`jobs` of {} stumbles over the archive: {listed:?}", client.name))?;
    }
    // Either release forgets the archived ids. In this order, the history is full again when they are asked for.
    one.expect(0, &["forget", key])?;
    (0..36).rev().try_for_each(|number| expect_run(new, key, &id(number)))
}
