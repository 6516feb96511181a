//! [`Ledger`]: the text of a job's note, and the rules for changing it. It does no I/O.

mod fit;
mod merge;
mod run;

pub(crate) use fit::Fitted;
pub(crate) use run::{Occasion, Run, Tally};

use super::archive::Page;
use super::job_run::JobStatus;
use super::orders::Orders;
use crate::time::millis::{Millis, millis_at, time_at};
use crate::types::note::{Note, decode};
use crate::{HolderId, JobHistory, LockKey, Result, RunState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// This many ids of the greatest length fit into a note. Older successes are in the archive.
pub(crate) const REMEMBERED_IDS: usize = 32;
pub(crate) const MAX_ID_BYTES: usize = 100;
/// No run has this number. Among the forgotten ones, it says that the archive has used attempts. A reader of format 1
/// may drop a field that says so, but it keeps these numbers.
const HAS_ARCHIVED_ATTEMPTS: u64 = 0;
/// Wall clocks that differ by more than this are wrong.
pub(crate) const USUAL_SKEW: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// The numbers of the forgotten runs, which must not come back from the other store of a move. That store's own
    /// runs stay.
    #[serde(default)]
    erased: BTreeSet<u64>,
    /// Newest first.
    runs: Vec<Run>,
    /// Only in the job's second note, which has no runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) orders: Option<Orders>,
    /// Only in the notes of the job's archive, which have no runs.
    #[serde(rename = "done", skip_serializing_if = "Option::is_none")]
    pub(crate) page: Option<Page>,
    /// See [`forgotten_until`](Self::forgotten_until). Only a merge sets it.
    #[serde(rename = "forgotten_until", skip_serializing_if = "Option::is_none")]
    forgotten_until: Option<u64>,
    /// What the archive knows about the attempts of the caller's id. Without a used attempt, it stands for a retry.
    #[serde(skip)]
    pub(crate) archived_attempts: Option<Run>,
}

impl Ledger {
    pub(crate) fn of(note: Option<&Note>) -> Result<Self> {
        note.map_or(Ok(Self::default()), |note| decode(&note.text))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Newest first.
    pub(crate) fn runs(&self) -> &[Run] {
        &self.runs
    }

    fn has_run(&self, number: u64) -> bool {
        self.runs.iter().any(|run| run.number == number)
    }

    /// The runs among which a caller finds its attempts, newest first.
    pub(crate) fn runs_with_archived(&self) -> Vec<&Run> {
        let mut runs = Vec::from_iter(&self.runs);
        match &self.archived_attempts {
            Some(retry) if retry.used_attempts() == 0 => {
                runs.retain(|run| run.number > retry.number || run.occasion != retry.occasion);
            }
            Some(last) if !self.has_run(last.number) => {
                runs.insert(runs.partition_point(|run| run.number > last.number), last);
            }
            _ => {}
        }
        runs
    }

    pub(crate) fn has_succeeded_for(&self, id: &str) -> bool {
        self.successes().any(|run| run.id() == Some(id))
    }

    pub(crate) fn successes(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.state == RunState::Succeeded)
    }

    /// The success for the latest period. Without one, the run for the earliest period, which says since when the job
    /// is overdue.
    fn deciding_period(&self) -> Option<&Run> {
        let latest = self.successes().filter(|run| run.span().is_some());
        let earliest = || self.runs.iter().filter(|run| run.span().is_some()).min_by_key(|run| run.span());
        latest.max_by_key(|run| (run.span().map(|period| period.start), run.number)).or_else(earliest)
    }

    /// The success after which the note need not keep the attempts for this occasion.
    fn done(&self, occasion: &Occasion) -> Option<&Run> {
        let is_later = |run: &&Run| run.span().zip(occasion.span()).is_some_and(|(done, own)| done.start >= own.start);
        self.successes().find(|run| run.occasion.as_ref() == Some(occasion)).or_else(|| self.successes().find(is_later))
    }

    /// The newest started run for the latest period that is not far in the future.
    pub(crate) fn latest_period(&self, now: Millis) -> Option<&Run> {
        let runs = self.runs.iter().filter(|run| run.has_started() && run.is_plausible(now));
        runs.max_by_key(|run| (run.span().map(|period| period.start), run.number))
    }

    /// Records that the earlier runs without an end were interrupted, if `is_excused` says so (rule N7).
    pub(crate) fn excuse_crashes(&mut self, is_excused: impl Fn(&Run) -> bool) {
        for run in self.runs.iter_mut().skip(1).filter(|run| run.state == RunState::Running && is_excused(run)) {
            run.state = RunState::NeverEnded;
            run.holder = None;
            run.interrupted_after = Some(0);
        }
    }

    /// Adds a run as the newest. A repeated call replaces it, and ends an entry that it has left under an earlier lock.
    pub(crate) fn begin(&mut self, run: &Run) {
        let number = run.started.max(self.last_number().saturating_add(1));
        self.runs.retain(|other| other.identity() != run.identity());
        for earlier in self.runs.iter_mut().filter(|other| other.attempt == run.attempt && other.holder.is_some()) {
            earlier.state = RunState::Cancelled;
            earlier.holder = None;
        }
        self.runs.insert(0, Run { number, ..run.clone() });
    }

    /// Records the end of a run. Returns `false` if the run is unknown, or if it claims a success after a newer run has
    /// begun (rule N2).
    pub(crate) fn end(&mut self, ended: &Run) -> bool {
        let Some(index) = self.runs.iter().position(|run| run.identity() == ended.identity()) else { return false };
        let run = &mut self.runs[index];
        // A quick command may have recorded its result before its start is confirmed.
        if run.result().is_some() {
            return true;
        }
        if index > 0 && ended.state == RunState::Succeeded && run.state != RunState::Succeeded {
            return false;
        }
        *run = Run { number: run.number, holder: None, ..ended.clone() };
        true
    }

    /// Records the result of an overlapping run. If its entry has made room for newer runs, it comes back, unless it
    /// was forgotten. Returns whether the ledger has the run.
    pub(crate) fn add_result(&mut self, ended: &Run) -> bool {
        let Some(scheduled_at) = ended.span().map(|period| period.start) else { return false };
        let is_own = |run: &Run| run.token == ended.token && run.span().is_some_and(|own| own.start == scheduled_at);
        if let Some(run) = self.runs.iter_mut().find(|run| is_own(run)) {
            let Run { number, attempt, started, occasion, times, .. } = run.clone();
            *run = Run { number, attempt, started, occasion, times, ..ended.clone() };
            return true;
        }
        let newer = self.runs.partition_point(|run| run.number > ended.number);
        let has_made_room = newer > 0 && self.last_forgotten() < scheduled_at;
        if has_made_room {
            self.runs.insert(newer, ended.clone());
        }
        has_made_room
    }

    pub(crate) fn forget(&mut self) {
        self.erased.extend(self.runs.drain(..).map(|run| run.number));
        self.forgotten_until = None;
    }

    /// The newest success of each id, newest first.
    fn done_ids(&self) -> impl Iterator<Item = &Run> {
        let mut ids = BTreeSet::new();
        self.successes().filter(move |run| run.id().is_some_and(|id| ids.insert(id)))
    }

    /// Only the successes before this number may be missing from the ledger. `None` if it has them all. No field says
    /// that the job has an archive, because a reader of format 1 may drop that field.
    pub(crate) fn archived_before(&self) -> Option<u64> {
        self.done_ids().nth(REMEMBERED_IDS - 1).map(|run| run.number)
    }

    pub(crate) fn add_archived(&mut self, success: Run) {
        self.runs.push(success);
    }

    pub(crate) fn has_archived_attempts(&self) -> bool {
        self.erased.contains(&HAS_ARCHIVED_ATTEMPTS)
    }

    pub(crate) fn set_archived_attempts(&mut self, has_some: bool) {
        if has_some {
            self.erased.insert(HAS_ARCHIVED_ATTEMPTS);
        } else {
            self.erased.remove(&HAS_ARCHIVED_ATTEMPTS);
        }
    }

    /// The archive's runs up to this number are forgotten. So one write forgets them all.
    pub(crate) fn forgotten_until(&self) -> u64 {
        self.forgotten_until.unwrap_or_else(|| self.last_forgotten())
    }

    /// Whether so many runs were forgotten that the archive may have some.
    pub(crate) fn has_forgotten_many(&self) -> bool {
        self.erased.len() >= REMEMBERED_IDS
    }

    /// The number of the newest forgotten run, or zero.
    pub(crate) fn last_forgotten(&self) -> u64 {
        self.erased.last().copied().unwrap_or(0)
    }

    pub(crate) fn last_number(&self) -> u64 {
        self.runs.first().map(|run| run.number).max(self.erased.last().copied()).unwrap_or(0)
    }

    /// The holder of the newest run, unless that has ended.
    pub(crate) fn running(&self) -> Option<&HolderId> {
        self.runs.first()?.holder.as_ref()
    }

    /// `is_held` says whether the holder from [`running`](Self::running) still has the lock.
    pub(crate) fn history(&self, key: LockKey, is_held: bool, now: SystemTime) -> JobHistory {
        let mut runs: Vec<_> = self.runs.iter().map(Run::public).collect();
        for run in runs.iter_mut().skip(usize::from(is_held)).filter(|run| run.state == RunState::Running) {
            run.state = RunState::NeverEnded;
        }
        let last_success = self.last_success().map(Run::public);
        let overdue_at = self.overdue_at(now).map(time_at);
        JobHistory {
            key,
            runs,
            last_success,
            overdue_at,
            next_at: None,
            missed_at: None,
            pause: None,
            status: JobStatus::default(),
            open_failure: self.open_failure(),
            schedule: None,
        }
    }

    /// A success in the future makes every caller skip the job, so it must not silence the alert.
    fn overdue_at(&self, now: SystemTime) -> Option<Millis> {
        let now = millis_at(now);
        let following =
            || self.successes().filter(|run| run.is_plausible(now)).map(|run| (run.span(), run.next_span()));
        // The newest success knows the present length of the period, but may have been for an earlier period.
        if let (Some((_, Some(after_newest))), Some((_, Some(after_latest)))) = (following().next(), following().max())
        {
            return Some(after_newest.end.max(after_latest.end));
        }
        let end = |run: &Run| run.span().map(|period| if run.is_plausible(now) { period.end } else { now });
        self.runs.iter().filter_map(end).min()
    }
}

#[cfg(test)]
mod tests;
