//! Benchmarks for distributed locks: workloads, measurements and reports. This crate serves `dlock bench` and `cargo
//! xtask bench`; programs that use locks don't need it.
//!
//! The benchmark measures several [`Subject`]s, which are lock libraries or the stores' own clients. In each round, it
//! measures every lock implementation in turn. Absolute rates depend on the machine, so the most important result is
//! the *ratio* to a baseline measured in the same round. All rates and latencies are calculated from [`Sample`]s. Each
//! sample contains the timings of one acquisition.
//!
//! Further clients, and the dlock of another checkout, run as separate processes. The benchmark controls them through
//! the [`protocol`].

mod client_per_task;
mod dlock;
mod measure;
mod report;
mod sample;
mod spec;
mod stats;
mod subject;
mod table;
mod workload;

pub mod contention;
#[cfg(feature = "plots")]
pub mod plots;
pub mod protocol;

pub use client_per_task::ClientPerTask;
pub use dlock::Dlock;
pub use measure::{MeasureOptions, measure, measure_crash_recovery, measure_held_leases};
pub use report::{BetweenProcesses, NotRun, Report, Row};
pub use sample::{Sample, now};
pub use spec::{Clients, Role, SubjectSpec};
pub use stats::{RoundStats, rate_text, time_text};
pub use subject::{BoxError, Client, HeldLock, RequestCounter, Result, RunningCount, Subject};
pub use table::{histogram, markdown, tables};
pub use workload::{GROUPS, Keys, Workload, run_workload, workloads};
