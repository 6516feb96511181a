//! [`Jobs`]: the jobs of one listing.

use dlocks::JobHistory;
use std::collections::BTreeSet;
use std::time::SystemTime;

/// The most jobs that get series.
const MOST: usize = 1_000;

#[derive(Default)]
pub(super) struct Jobs {
    pub(super) total: u64,
    pub(super) named: BTreeSet<Job>,
}

/// The order of the fields puts the most overdue jobs first, so that they always have series.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Job {
    is_never_due: bool,
    pub(super) overdue_at: Option<SystemTime>,
    pub(super) key: String,
    /// When the last successful run ended.
    pub(super) last_success: Option<SystemTime>,
}

impl Jobs {
    pub(super) fn add(&mut self, history: &JobHistory) {
        let overdue_at = history.overdue_at;
        let last_success =
            history.last_success.as_ref().and_then(|run| run.started.checked_add(run.duration.unwrap_or_default()));
        self.total += 1;
        self.named.insert(Job {
            is_never_due: overdue_at.is_none(),
            overdue_at,
            key: history.key.to_string(),
            last_success,
        });
        if self.named.len() > MOST {
            self.named.pop_last();
        }
    }
}
