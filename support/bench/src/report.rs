//! [`Report`]: the results of a comparison.

use crate::spec::Role;
use serde::{Deserialize, Serialize};

/// The results of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// One row for each lock implementation and workload.
    pub rows: Vec<Row>,
    /// The measurements that failed or were skipped.
    pub not_run: Vec<NotRun>,
    /// Notes on the machine, versions and settings. Also includes other results, such as crash recovery times.
    pub notes: Vec<String>,
}

/// A measurement that failed or was skipped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NotRun {
    /// The name of the store.
    pub store: String,
    /// The results that are missing.
    pub what: String,
    /// Why the measurement failed or was skipped.
    pub why: String,
}

/// The results of one lock implementation for one workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The name of the store.
    pub store: String,
    /// The name of the workload.
    pub workload: String,
    /// The number of tasks in all processes.
    pub tasks: u32,
    /// Whether the tasks compete for the same lock. If so, `rate` is the hand-over rate, and `times` contains the
    /// waiting times, or the idle times: see
    /// [`Workload::measures_idle_time`](crate::Workload::measures_idle_time).
    pub contended: bool,
    /// The name of the lock implementation.
    pub subject: String,
    /// The role of the lock implementation in the comparison.
    pub role: Role,
    /// The number of acquire-release pairs or hand-overs per second (median over all rounds).
    pub rate: f64,
    /// The rate relative to the baseline in the same round: median, minimum and maximum.
    pub ratio: Option<(f64, f64, f64)>,
    /// Quantiles in nanoseconds. For example, `(0.5, 12345)` means that the median is 12345 ns.
    pub times: Vec<(f64, u64)>,
    /// The lowest and highest number of acquisitions per task in a round. Both are medians over all rounds.
    pub served: (f64, f64),
    /// The number of requests to the store for each acquire-release pair or hand-over.
    pub requests: Option<f64>,
    /// How many times a task got a lock while another task still held it.
    pub overlaps: u64,
    /// Additional results, if the workload has several processes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes: Option<BetweenProcesses>,
    /// A note on how to compare the results.
    pub note: String,
}

/// Additional results for a workload with several processes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BetweenProcesses {
    /// The proportion of hand-overs that went to another process (median over all rounds).
    pub crossed: f64,
    /// The minimum and maximum number of acquisitions per process, over all rounds.
    pub served: (u64, u64),
    /// The longest time that a task may wait, in nanoseconds: see
    /// [`Workload::wait_limit`](crate::Workload::wait_limit).
    pub wait_limit: u64,
}

/// The wait-time quantiles included in a report.
pub(crate) const QUANTILES: [f64; 11] = [0.01, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 0.9999, 1.0];

impl Row {
    /// The latency at a quantile, in nanoseconds. Returns 0 if the report does not contain this quantile.
    pub fn time_at(&self, quantile: f64) -> u64 {
        self.times.iter().find(|(at, _)| (at - quantile).abs() < 1e-9).map_or(0, |(_, nanos)| *nanos)
    }
}

impl Report {
    /// Appends the results of another report.
    pub fn extend(&mut self, other: Report) {
        self.rows.extend(other.rows);
        self.not_run.extend(other.not_run);
        self.notes.extend(other.notes);
    }

    /// The stores in the order in which they were measured.
    pub fn stores(&self) -> Vec<&str> {
        let mut stores: Vec<&str> = Vec::new();
        let with_rows = self.rows.iter().map(|row| &*row.store);
        for store in with_rows.chain(self.not_run.iter().map(|not_run| &*not_run.store)) {
            if !stores.contains(&store) {
                stores.push(store);
            }
        }
        stores
    }
}
