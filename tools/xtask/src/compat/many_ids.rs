//! The check of a job with more ids than its own note has room for.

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
