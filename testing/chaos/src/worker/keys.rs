//! The keys for which all workers compete.

use std::sync::LazyLock;

/// The keys of plain locks.
pub(super) const PLAIN: [(&str, Usage); 5] = [
    ("a", Usage::Exclusive),
    ("b/c", Usage::Exclusive),
    ("d", Usage::Exclusive),
    ("e", Usage::ReadersAndWriters),
    ("f", Usage::TwoPermits),
];

/// Hundreds of tasks of one worker request shared or exclusive locks at once. The key is unused between these bursts.
pub(super) const BURST: &str = "g";

/// After a burst, a worker requests all of these at once, so that the requests share batches.
pub(super) static ORDERS: LazyLock<Vec<String>> =
    LazyLock::new(|| (0..32).map(|number| format!("order/{number}")).collect());

/// The keys of finished jobs.
pub(super) const JOBS: [&str; 3] = ["job/1", "job/2", "job/3"];

/// The keys of tickets. One is also used for jobs.
pub(crate) const TICKETS: [&str; 3] = ["ticket/1", "ticket/2", JOBS[0]];

/// The keys of `all`. With more than nine, SQL databases write them in bulk.
pub(super) const SEVERAL: [&str; 12] =
    ["all/a", "all/b", "all/c", "all/d", "all/e", "all/f", "all/g", "all/h", "all/i", "all/j", "all/k", "all/l"];

/// The keys of `any`. Two are also plain locks, which are busy.
pub(super) const ANY: [&str; 3] = ["any", PLAIN[0].0, PLAIN[2].0];

/// The key of a job that runs once per period, and of one that runs once for an id.
pub(super) const ONCE: [&str; 2] = ["once/period", "once/id"];

/// The key of a job that runs itself.
pub(crate) const SPAWNED: &str = "once/spawned";
/// How often its work may start in one period.
pub(crate) const ATTEMPTS: u32 = 2;

pub(super) const SCOPES: [&str; 3] = ["scope/1", "scope/2", "scope/3"];

pub(super) const ELECTION: &str = "leader";

/// The key of the shards, and the keys of their locks.
pub(super) const FLEET: &str = "fleet";
pub(super) const SHARDS: [&str; 4] =
    ["fleet/dlock-shard-0", "fleet/dlock-shard-1", "fleet/dlock-shard-2", "fleet/dlock-shard-3"];

/// The modes in which workers request the lock of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Workers request only exclusive locks.
    Exclusive,
    /// Workers request shared and exclusive locks.
    ReadersAndWriters,
    /// Workers request one of two permits. Some allow only one.
    TwoPermits,
}

/// Returns each key once.
pub fn keys() -> Vec<(&'static str, Usage)> {
    let exclusive = [&JOBS[..], &TICKETS, &SEVERAL, &SCOPES, &ONCE, &SHARDS, &[SPAWNED, ELECTION, ANY[0]]].concat();
    let exclusive: std::collections::BTreeSet<_> = exclusive.into_iter().collect();
    let exclusive = exclusive.into_iter().chain(ORDERS.iter().map(String::as_str)).map(|key| (key, Usage::Exclusive));
    PLAIN.into_iter().chain([(BURST, Usage::ReadersAndWriters)]).chain(exclusive).collect()
}
