//! [`check`]: checks that dlock met these guarantees during a run:
//!
//! - `exclusion`: clients never hold conflicting locks at the same time.
//! - `fencing`: the resource only accepts current tokens.
//! - `tokens`: tokens are unique and increase.
//! - `notifications`: holders learn of lost locks in time. Waits respect their time limits, and only expected errors
//!   occur.
//! - `bodies`: a body that has returned under valid locks runs once, and its caller gets the output.
//! - `jobs`, `tickets`: a parked lock lasts for its time, and a ticket is adopted at most once.
//! - `once`: a job is done only after a success, and does not run again after that.
//! - `recovery`: after the last fault, every waiter is served, and a new client can acquire every key.

mod acquisitions;
mod bodies;
mod exclusion;
mod fencing;
mod jobs;
mod notifications;
mod once;
mod recovery;
#[cfg(test)]
mod tests;
mod tickets;
mod tokens;

use crate::history::{
    Mode, Nanos, NemesisEvent, ProbeEvent, ResourceRecord, RunInfo, Timed, WorkerEvent, WorkerRecord, read,
};
use acquisitions::Acquisition;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MILLISECOND: Nanos = 1_000_000;

/// The events recorded during a run.
#[derive(Clone, Debug)]
pub struct History {
    /// The parameters of the run.
    pub info: RunInfo,
    /// The faults that occurred.
    pub faults: Vec<Timed<NemesisEvent>>,
    /// The events of each worker process.
    pub workers: Vec<Vec<Timed<WorkerRecord>>>,
    /// The requests to the resource, in the order in which it handled them.
    pub requests: Vec<Timed<ResourceRecord>>,
    /// What the new client observed after the last fault.
    pub probes: Vec<Timed<ProbeEvent>>,
}

impl History {
    /// Reads the histories in a folder.
    ///
    /// # Errors
    /// Fails if a file is missing or can't be read.
    pub fn open(folder: &Path) -> Result<Self, String> {
        let info_path = folder.join("run.json");
        let info = std::fs::read(&info_path).map_err(|error| format!("{}: {error}", info_path.display()))?;
        let files = std::fs::read_dir(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let mut worker_files: Vec<_> = files.flatten().map(|file| file.path()).collect();
        worker_files.retain(|path| crate::worker::is_history(path));
        worker_files.sort();
        Ok(Self {
            info: serde_json::from_slice(&info).map_err(|error| format!("{}: {error}", info_path.display()))?,
            faults: read(&folder.join("faults.jsonl"))?,
            workers: worker_files.iter().map(|path| read(path)).collect::<Result<_, _>>()?,
            requests: read(&folder.join("resource.jsonl"))?,
            probes: read(&folder.join("probe.jsonl"))?,
        })
    }
}

/// A guarantee that dlock violated during a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// A short name for the violation.
    pub kind: &'static str,
    /// Describes the violation and says where to find it in the history files.
    pub details: String,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The name of the tested store.
    pub store: String,
    /// The seed that determined the faults.
    pub seed: u64,
    /// The length of the fault schedule, in seconds.
    pub seconds: u64,
    /// `false` for a control run, in which workers keep using lost locks and the resource accepts stale tokens.
    pub checks: bool,
    /// How many times each kind of fault occurred.
    pub faults: BTreeMap<&'static str, usize>,
    /// How many times tasks requested a lock.
    pub attempts: usize,
    /// How many times tasks acquired a lock.
    pub acquisitions: usize,
    /// How many times tasks have used each [`Piece`](crate::history::Piece).
    pub pieces: BTreeMap<String, usize>,
    /// The steps that a move has reached during the run.
    pub move_steps: Vec<&'static str>,
    /// The number of lost locks by cause.
    pub lost: BTreeMap<String, usize>,
    /// The number of failed attempts by reason.
    pub not_acquired: BTreeMap<String, usize>,
    /// The number of accepted writes.
    pub accepted_writes: usize,
    /// The number of requests that the fence refused.
    pub refused_requests: usize,
    /// The longest delay between a lease's deadline and its holder learning of the loss. Time spent suspended does not
    /// count.
    pub longest_notification_delay: Duration,
    /// The longest time that the new client waited for a lock after the last fault.
    pub longest_recovery: Duration,
    /// All violations that the checker found.
    pub violations: Vec<Violation>,
    /// The folder with the histories.
    pub folder: PathBuf,
}

/// Checks the histories in a folder.
///
/// # Errors
/// Fails if the histories can't be read.
pub fn check(folder: &Path) -> Result<Report, String> {
    let mut report = check_history(&History::open(folder)?);
    report.folder = folder.to_owned();
    Ok(report)
}

/// Checks a history.
pub fn check_history(history: &History) -> Report {
    let attempts = acquisitions::collect(history);
    let holds = || attempts.iter().filter_map(|attempt| attempt.hold.as_ref());
    let notifications = notifications::check(history, &attempts);
    let mut violations = exclusion::check(history, &attempts);
    violations.extend(fencing::check(history));
    violations.extend(tokens::check(&attempts));
    violations.extend(notifications.violations);
    violations.extend(bodies::check(history));
    violations.extend(jobs::check(history, &attempts));
    violations.extend(once::check(history, &attempts));
    violations.extend(tickets::check(history, &attempts));
    violations.extend(recovery::check(history));
    let accepted = history.requests.iter().filter(|request| request.event.accepted);
    let faults = history.faults.iter().filter_map(|fault| match &fault.event {
        NemesisEvent::Started { fault, .. } => Some(fault.name()),
        NemesisEvent::Broke { may_have_held: true, .. } => Some("break_holder"),
        NemesisEvent::Broke { .. } => Some("break_waiter"),
        _ => None,
    });
    let pieces = history.workers.iter().flatten().filter_map(|record| match record.event.event {
        WorkerEvent::PieceUsed { piece } => Some(format!("{piece:?}").to_lowercase()),
        _ => None,
    });
    let move_steps = history.faults.iter().filter_map(|record| match record.event {
        NemesisEvent::Switched => Some("the switch was made"),
        NemesisEvent::OldStoreLeft => Some("workers could leave the old store"),
        _ => None,
    });
    Report {
        store: history.info.store.clone(),
        seed: history.info.seed,
        seconds: history.info.seconds,
        checks: history.info.checks,
        faults: count(faults),
        attempts: attempts.len(),
        acquisitions: holds().count(),
        pieces: count(pieces),
        move_steps: move_steps.collect(),
        lost: count(holds().filter_map(|hold| Some(hold.lost.as_ref()?.cause.clone()))),
        not_acquired: count(attempts.iter().filter_map(|attempt| Some(attempt.failure.as_ref()?.why.clone()))),
        accepted_writes: accepted.filter(|request| request.event.base.is_some()).count(),
        refused_requests: history.requests.iter().filter(|request| !request.event.accepted).count(),
        longest_notification_delay: notifications.longest_delay,
        longest_recovery: recovery::longest(history),
        violations,
        folder: PathBuf::new(),
    }
}

fn count<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts
}

impl Report {
    /// Whether the run was a meaningful test: faults occurred, locks were acquired, and writes were accepted.
    pub fn is_meaningful(&self) -> bool {
        !self.faults.is_empty() && self.acquisitions > 0 && self.accepted_writes > 0
    }
}

/// The maximum number of violations of each kind that the report shows.
const PRINTED_VIOLATIONS: usize = 5;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { store, seed, seconds, .. } = self;
        let control = if self.checks { "" } else { " (control run without checks)" };
        let faults: usize = self.faults.values().sum();
        writeln!(f, "{store}{control}: {seconds} s, seed {seed}, {faults} faults")?;
        writeln!(f, "  faults: {}", Counts(&self.faults))?;
        writeln!(f, "  locks: {} acquired in {} attempts", self.acquisitions, self.attempts)?;
        writeln!(f, "  pieces: {}", Counts(&self.pieces))?;
        if !self.move_steps.is_empty() {
            writeln!(f, "  move: {}", self.move_steps.join(", and "))?;
        }
        writeln!(f, "  failed attempts: {}", Counts(&self.not_acquired))?;
        writeln!(f, "  lost locks: {}", Counts(&self.lost))?;
        writeln!(f, "  longest delay from a deadline to its notification: {:.1?}", self.longest_notification_delay)?;
        writeln!(
            f,
            "  resource: {} writes accepted, {} requests refused",
            self.accepted_writes, self.refused_requests
        )?;
        writeln!(f, "  longest wait for a key after all faults: {:.1?}", self.longest_recovery)?;
        let by_kind = count(self.violations.iter().map(|violation| violation.kind));
        write!(f, "  violations: {}", Counts(&by_kind))?;
        for kind in by_kind.keys() {
            let violations = self.violations.iter().filter(|violation| violation.kind == *kind);
            for violation in violations.take(PRINTED_VIOLATIONS) {
                write!(f, "\n    {kind}: {}", violation.details)?;
            }
        }
        write!(f, "\n  histories: {}", self.folder.display())
    }
}

/// Formats counts, for example as `2 expired, 1 revoked`.
struct Counts<'a, T>(&'a BTreeMap<T, usize>);

impl<T: fmt::Display> fmt::Display for Counts<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        for (index, (name, count)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{count} {name}")?;
        }
        Ok(())
    }
}

fn duration_between(from: Nanos, to: Nanos) -> Duration {
    Duration::from_nanos(to.saturating_sub(from))
}

fn conflict(one: Mode, other: Mode) -> bool {
    one == Mode::Exclusive || other == Mode::Exclusive
}

/// Formats the details that identify an acquisition in the history files.
fn describe(acquisition: &Acquisition) -> String {
    let Acquisition { id, key, started, .. } = acquisition;
    format!(
        "worker {}, restart {}, task {}, acquisition {} of {key:?} at {started}",
        id.worker, id.restarts, id.task, id.number
    )
}
