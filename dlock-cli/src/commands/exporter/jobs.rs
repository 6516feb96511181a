//! [`Jobs`]: the jobs of one listing.

use dlocks::__private::{JobState, open_failure, status};
use dlocks::{JobHistory, JobRun, LockKey, RunState};
use std::collections::{BTreeSet, HashSet};
use std::time::SystemTime;

/// The most jobs that get series.
const MOST: usize = 1_000;

#[derive(Default)]
pub(super) struct Jobs {
    pub(super) total: u64,
    pub(super) named: BTreeSet<Job>,
    pub(super) running: HashSet<LockKey>,
}

/// The order of the fields puts the failed, missed, paused and the most overdue jobs first, so that they always have
/// series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Job {
    is_fine: bool,
    is_never_due: bool,
    pub(super) overdue_at: Option<SystemTime>,
    pub(super) key: String,
    /// When the last successful run ended.
    pub(super) last_success: Option<SystemTime>,
    pub(super) has_failed: bool,
    pub(super) is_missed: bool,
    pub(super) is_paused: bool,
    pub(super) has_period: bool,
    pub(super) next_at: Option<SystemTime>,
}

impl Jobs {
    pub(super) fn add(&mut self, history: &JobHistory) {
        let overdue_at = history.overdue_at;
        let last_success =
            history.last_success.as_ref().and_then(|run| run.started.checked_add(run.duration.unwrap_or_default()));
        let is_running = history.runs.first().is_some_and(|run| run.state == RunState::Running);
        // A deployment interrupts runs, which is no failure once another machine has taken over.
        let is_taken_over =
            |run: &&JobRun| is_running && [RunState::Cancelled, RunState::NeverEnded].contains(&run.state);
        let mut runs = history.runs.iter().filter(|run| !is_taken_over(run));
        let has_failed = status(history).state != JobState::Retired
            && (open_failure(history).is_some() || runs.find_map(has_failed).unwrap_or(false));
        let is_missed = history.missed_at.is_some();
        let is_paused = history.pause.is_some();
        if is_running {
            self.running.insert(history.key.clone());
        }
        self.total += 1;
        self.named.insert(Job {
            is_fine: !has_failed && !is_missed && !is_paused && overdue_at.is_none_or(|at| at > SystemTime::now()),
            is_never_due: overdue_at.is_none(),
            overdue_at,
            key: history.key.to_string(),
            last_success,
            has_failed,
            is_missed,
            is_paused,
            has_period: overdue_at.is_some() || history.runs.iter().any(|run| run.period.is_some()),
            next_at: history.next_at,
        });
        if self.named.len() > MOST {
            self.named.pop_last();
        }
    }
}

/// `None` if the run says nothing about that.
fn has_failed(run: &JobRun) -> Option<bool> {
    let has_left_work = run.duration.is_some() && (run.id.is_some() || run.period.is_some());
    match run.state {
        RunState::Running => None,
        RunState::Cancelled => has_left_work.then_some(true),
        state => Some(state != RunState::Succeeded),
    }
}
