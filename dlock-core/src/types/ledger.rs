//! [`Ledger`]: the text of a job's note, and the rules for changing it. It does no I/O.

use super::archive::Page;
use super::job_run::JobStatus;
use super::note::{Note, decode, encode};
use super::orders::Orders;
use super::span::Span;
use crate::{Error, FencingToken, HolderId, JobHistory, JobRun, LockKey, LostCause, Result, RunState};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// How many runs the history shows, if they fit.
const RECENT_RUNS: usize = 20;
/// This many ids of the greatest length fit into a note. Older successes are in the archive.
pub(crate) const REMEMBERED_IDS: usize = 32;
pub(crate) const MAX_ID_BYTES: usize = 100;
/// More than a note has runs.
const REMEMBERED_ERASURES: usize = 64;
/// Wall clocks that differ by more than this are wrong.
pub(crate) const USUAL_SKEW: Duration = Duration::from_secs(300);

/// Milliseconds since the Unix epoch.
pub(crate) type Millis = u64;

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn millis_at(time: SystemTime) -> Millis {
    millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

pub(crate) fn time_at(millis: Millis) -> SystemTime {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// What a run is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Occasion {
    Id(String),
    Period { start: Millis, end: Millis, next_end: Millis },
}

impl Occasion {
    pub(crate) fn span(&self) -> Option<Span> {
        let Self::Period { start, end, .. } = *self else { return None };
        Some(Span { start, end })
    }

    /// The period after this one.
    pub(crate) fn next_span(&self) -> Option<Span> {
        let Self::Period { end, next_end, .. } = *self else { return None };
        Some(Span { start: end, end: next_end })
    }

    pub(crate) fn id(&self) -> Option<&str> {
        if let Self::Id(id) = self { Some(id) } else { None }
    }
}

/// How the runs for one period or id have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 3]", into = "[u32; 3]")]
pub(crate) struct Tally {
    pub(crate) failures: u32,
    /// The runs that have lost their process or their lock.
    pub(crate) crashes: u32,
    /// The runs that were cancelled in order.
    pub(crate) stops: u32,
}

impl From<[u32; 3]> for Tally {
    fn from([failures, crashes, stops]: [u32; 3]) -> Self {
        Self { failures, crashes, stops }
    }
}

impl From<Tally> for [u32; 3] {
    fn from(tally: Tally) -> Self {
        [tally.failures, tally.crashes, tally.stops]
    }
}

/// The stored names are short, so that many runs fit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// Orders the runs. It follows the wall clock but never goes back, so it also orders the runs of two stores. A
    /// token would go back after a restore.
    #[serde(rename = "n")]
    pub(crate) number: u64,
    /// A random number, by which a caller finds its run after a lost reply.
    #[serde(rename = "a")]
    pub(crate) attempt: u32,
    #[serde(rename = "s")]
    pub(crate) state: RunState,
    #[serde(rename = "t")]
    pub(crate) started: Millis,
    #[serde(rename = "f")]
    pub(crate) token: FencingToken,
    #[serde(rename = "o", skip_serializing_if = "Option::is_none")]
    pub(crate) occasion: Option<Occasion>,
    /// An ended run has none if its work never started.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub(crate) duration: Option<u64>,
    /// Only until the run has ended.
    #[serde(rename = "h", skip_serializing_if = "Option::is_none")]
    pub(crate) holder: Option<HolderId>,
    #[serde(rename = "l", skip_serializing_if = "Option::is_none")]
    pub(crate) label: Option<String>,
    #[serde(rename = "e", skip_serializing_if = "Option::is_none")]
    pub(crate) detail: Option<String>,
    /// How many attempts for its occasion this run has made it, so that older ones can make room. Only a job with a
    /// limit writes it, and a client without attempts drops it.
    #[serde(rename = "k", skip_serializing_if = "Option::is_none")]
    pub(crate) count: Option<u32>,
    /// In place of `count`, for a job whose interruptions use no attempt: how the earlier runs for this occasion have
    /// ended.
    #[serde(rename = "b", skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<Tally>,
    /// In place of `duration`, if such a run was interrupted. A stored run with `duration` uses an attempt, and one
    /// with this field does not (rule N7).
    #[serde(rename = "i", skip_serializing_if = "Option::is_none")]
    pub(crate) interrupted_after: Option<u64>,
    /// The job's period as text. Only the run for the latest period keeps it.
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub(crate) times: Option<String>,
}

impl Run {
    fn identity(&self) -> (u32, FencingToken) {
        (self.attempt, self.token)
    }

    pub(crate) fn span(&self) -> Option<Span> {
        self.occasion.as_ref()?.span()
    }

    pub(crate) fn next_span(&self) -> Option<Span> {
        self.occasion.as_ref()?.next_span()
    }

    /// Whether the run is for a period that is not far in the future.
    pub(crate) fn is_plausible(&self, now: Millis) -> bool {
        self.span().is_some_and(|period| period.start <= now.saturating_add(millis(USUAL_SKEW)))
    }

    /// Whether the work may have started.
    pub(crate) fn has_started(&self) -> bool {
        self.state == RunState::Running || self.took().is_some()
    }

    pub(crate) fn id(&self) -> Option<&str> {
        self.occasion.as_ref()?.id()
    }

    pub(crate) fn took(&self) -> Option<u64> {
        self.duration.or(self.interrupted_after)
    }

    /// When the run has ended, or else when it has started.
    pub(crate) fn ended(&self) -> Millis {
        self.started.saturating_add(self.took().unwrap_or_default())
    }

    /// Whether the work has failed by itself.
    pub(crate) fn is_failure(&self) -> bool {
        self.state == RunState::Failed && self.interrupted_after.is_none()
    }

    /// Whether the run has recorded the loss of its lock. With explicit attempts, only the detail says that it was
    /// broken.
    pub(crate) fn has_lost_its_lock(&self) -> bool {
        let names = |cause| self.detail == Some(Error::lost(cause).to_string());
        self.state == RunState::Failed
            && (self.interrupted_after.is_some() || names(LostCause::Revoked) || names(LostCause::SessionEnded))
    }

    pub(crate) fn public(&self) -> JobRun {
        let (state, detail) = self.result().unwrap_or((self.state, self.detail.as_deref()));
        JobRun {
            label: self.label.clone().unwrap_or_default(),
            token: self.token,
            id: self.id().map(str::to_owned),
            period: self.span().map(|period| time_at(period.start)),
            started: time_at(self.started),
            duration: if self.state == RunState::NeverEnded { None } else { self.took().map(Duration::from_millis) },
            state,
            detail: detail.map(str::to_owned),
        }
    }
}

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

    /// The successes that must be in the archive before this ledger is written. A run makes room when it begins, so
    /// that nothing delays the record of its success.
    pub(crate) fn leaving(&self) -> Vec<&Run> {
        let is_beginning = self.runs.first().is_some_and(|run| run.state == RunState::Running && run.id().is_some());
        self.done_ids().skip(REMEMBERED_IDS - usize::from(is_beginning)).collect()
    }

    pub(crate) fn add_archived(&mut self, success: Run) {
        self.runs.push(success);
    }

    /// The archive's runs up to this number are forgotten. So one write forgets them all.
    pub(crate) fn forgotten_until(&self) -> u64 {
        self.forgotten_until.unwrap_or_else(|| self.last_forgotten())
    }

    /// Whether so many runs were forgotten that the archive may have some.
    pub(crate) fn has_forgotten_many(&self) -> bool {
        self.erased.len() >= REMEMBERED_IDS
    }

    /// Whether the other store has forgotten only runs of its own, such as a trial, while this one has older runs.
    fn has_runs_unknown_to(&self, other: &Self) -> bool {
        self.runs.iter().any(|run| run.number <= other.forgotten_until())
            && !self.runs.iter().any(|run| other.erased.contains(&run.number))
    }

    /// The number of the newest forgotten run, or zero.
    pub(crate) fn last_forgotten(&self) -> u64 {
        self.erased.last().copied().unwrap_or(0)
    }

    pub(crate) fn last_number(&self) -> u64 {
        self.runs.first().map(|run| run.number).max(self.erased.last().copied()).unwrap_or(0)
    }

    /// All that either ledger knows (rule M6).
    pub(crate) fn merge(mut self, other: Self) -> Self {
        let limits = [self.forgotten_until(), other.forgotten_until()];
        let is_separate = self.has_runs_unknown_to(&other) || other.has_runs_unknown_to(&self);
        let forgotten_until = if is_separate { limits[0].min(limits[1]) } else { limits[0].max(limits[1]) };
        self.erased.extend(other.erased);
        self.forgotten_until = (forgotten_until != self.last_forgotten()).then_some(forgotten_until);
        self.page = self.page.into_iter().chain(other.page).reduce(Page::merge);
        self.runs.extend(other.runs);
        self.runs.retain(|run| !self.erased.contains(&run.number));
        // A run's own end knows more than its successor does.
        let doubt =
            |run: &Run| (run.state == RunState::Running, run.state == RunState::NeverEnded, run.result().is_none());
        self.runs.sort_by_key(|run| (run.identity(), doubt(run), Reverse(run.number)));
        self.runs.dedup_by_key(|run| run.identity());
        self.runs.sort_by_key(|run| Reverse(run.number));
        self.orders = self.orders.into_iter().chain(other.orders).reduce(Orders::merge);
        self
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

    /// The runs without which the job could be repeated, or would not be reported as overdue.
    fn essential(&self) -> BTreeSet<(u32, FencingToken)> {
        let others = [self.runs.first(), self.successes().next(), self.deciding_period()];
        self.done_ids().take(REMEMBERED_IDS).chain(others.into_iter().flatten()).map(Run::identity).collect()
    }

    /// The newest counted attempt of each period or id that is not done.
    fn counting(&self) -> BTreeSet<(u32, FencingToken)> {
        let mut occasions = Vec::new();
        let is_newest = |run: &&Run| {
            let open = run.occasion.clone().filter(|own| !occasions.contains(own) && self.done(own).is_none());
            open.map(|own| occasions.push(own)).is_some()
        };
        let counted = self.runs.iter().filter(|run| (run.count.is_some() || run.before.is_some()) && run.has_started());
        counted.filter(is_newest).take(REMEMBERED_IDS).map(Run::identity).collect()
    }

    /// A text for a reader, which loses no successful id, and so may be too long for a note.
    pub(crate) fn into_whole_text(self) -> String {
        if self.done_ids().count() > REMEMBERED_IDS { encode(&self) } else { self.into_text() }
    }

    /// The text of the note. The caller has archived the runs that are [`leaving`](Self::leaving). The oldest runs make
    /// room: an essential one gives up its label, and any other goes. Those that count attempts go last.
    pub(crate) fn into_text(mut self) -> String {
        let essential = self.essential();
        let mut wanted = &essential | &self.counting();
        wanted.extend(self.open_failure().map(|index| self.runs[index].identity()));
        wanted.extend(self.last_known_success().map(Run::identity));
        let mut index = 0..;
        self.runs.retain(|run| index.next() < Some(RECENT_RUNS) || wanted.contains(&run.identity()));
        let latest = self.runs.first().and_then(|newest| self.latest_period(newest.started)).map(Run::identity);
        self.runs.iter_mut().filter(|run| Some(run.identity()) != latest).for_each(|run| run.times = None);
        let mut text = encode(&self);
        for (kept, keeps_results) in [(wanted, true), (essential, false)] {
            for oldest in (0..self.runs.len()).rev() {
                if text.len() <= Note::MAX_BYTES {
                    break;
                }
                let run = &mut self.runs[oldest];
                (run.label, run.times) = (None, None);
                // Without its detail, an overlapping run would pass for a known success.
                if !(keeps_results && (run.is_only_started() || run.result().is_some())) {
                    run.detail = None;
                }
                if !kept.contains(&run.identity()) {
                    self.runs.remove(oldest);
                }
                text = encode(&self);
            }
        }
        while (text.len() > Note::MAX_BYTES || self.erased.len() > REMEMBERED_ERASURES)
            && self.erased.pop_first().is_some()
        {
            text = encode(&self);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(attempt: u32, occasion: Occasion, state: RunState) -> Run {
        Run {
            number: 0,
            attempt: u32::MAX - attempt,
            state,
            started: 1_800_000_000_000,
            token: FencingToken(u64::MAX / 2),
            occasion: Some(occasion),
            duration: Some(9_999_999_999),
            holder: None,
            label: Some("\"".repeat(128)),
            detail: Some("\u{1}".repeat(128)),
            count: (state != RunState::Succeeded).then_some(u32::MAX),
            before: (state != RunState::Succeeded).then_some([u32::MAX; 3].into()),
            interrupted_after: None,
            times: None,
        }
    }

    fn id(number: u32) -> Occasion {
        Occasion::Id(format!("{number:0MAX_ID_BYTES$}"))
    }

    #[test]
    fn longest_ids_and_the_last_period_outlast_any_number_of_failures() {
        let period = Occasion::Period { start: 1_800_000_000_000, end: 1_800_000_001_000, next_end: 1_800_000_002_000 };
        let mut ledger = Ledger { erased: (1_700_000_000_000..).take(100).collect(), ..Ledger::default() };
        ledger.begin(&run(1_000, period.clone(), RunState::Succeeded));
        for number in 0..70 {
            ledger.begin(&run(number, id(number), if number < 40 { RunState::Succeeded } else { RunState::Failed }));
            let text = ledger.into_text();
            assert!(text.len() <= Note::MAX_BYTES, "{} bytes", text.len());
            ledger = decode(&text).unwrap();
        }
        let remembered: Vec<_> = (0..70).filter(|number| ledger.done(&id(*number)).is_some()).collect();
        assert_eq!(remembered, (8..40).collect::<Vec<_>>());
        assert!(ledger.done(&period).is_some());
    }

    #[test]
    fn merge_keeps_each_end_and_brings_nothing_forgotten_back() {
        let mut old = Ledger::default();
        old.begin(&run(1, id(1), RunState::Running));
        let mut new = old.clone();
        assert!(old.end(&run(1, id(1), RunState::Succeeded)));
        new.begin(&run(2, id(2), RunState::Succeeded));
        let merged = old.clone().merge(new.clone());
        assert_eq!(merged, new.clone().merge(old.clone()));
        assert!(merged.done(&id(1)).is_some() && merged.done(&id(2)).is_some());
        new.forget();
        assert!(old.merge(new).is_empty());
    }

    #[test]
    fn forgetting_a_trial_in_one_store_keeps_the_earlier_successes_of_the_other() {
        let (mut old, mut new) = (Ledger::default(), Ledger::default());
        old.begin(&run(1, id(1), RunState::Succeeded));
        new.begin(&Run { started: 1_900_000_000_000, ..run(2, id(2), RunState::Succeeded) });
        new.forget();
        let merged = old.clone().merge(new);
        assert!(merged.done(&id(1)).is_some());
        let text = merged.into_text();
        assert!(text.ends_with(r#","forgotten_until":0}"#), "{text}");
        let mut merged: Ledger = decode(&text).unwrap();
        assert_eq!(old.clone().merge(merged.clone()).forgotten_until(), 0);
        merged.forget();
        assert_eq!(old.merge(merged).forgotten_until(), 1_900_000_000_000);
    }

    #[test]
    fn neither_a_run_in_the_future_nor_one_for_the_past_moves_the_alert() {
        let hour = 3_600_000;
        let overdue_at = |hours: &[u64]| {
            let mut ledger = Ledger::default();
            for (start, attempt) in hours.iter().map(|at| at * hour).zip(0..) {
                let period = Occasion::Period { start, end: start + hour, next_end: start + 2 * hour };
                ledger.begin(&run(attempt, period, RunState::Succeeded));
            }
            ledger.overdue_at(time_at(10 * hour)).map(|at| at / hour)
        };
        assert_eq!([&[9, 900][..], &[9, 3], &[900], &[]].map(overdue_at), [Some(11), Some(11), Some(10), None]);
    }

    #[test]
    fn first_format_stays_readable() {
        let text = concat!(
            r#"{"v":1,"write":"9f","erased":[7],"runs":[
            {"n":3001,"a":8,"s":"failed","t":3000,"f":12,"o":"schema-42","d":5,"l":"b","e":"exit status 3"},
            {"n":1500,"a":7,"s":"succeeded","t":1500,"f":11,"o":{"start":1000,"end":2000,"next_end":3000},"#,
            r#""d":20,"l":"a"}]}"#,
        );
        let history = decode::<Ledger>(text).unwrap().history(LockKey::new("job").unwrap(), false, time_at(4000));
        assert_eq!((history.runs[0].id.as_deref(), history.runs[0].state), (Some("schema-42"), RunState::Failed));
        assert_eq!(
            (history.last_success.unwrap().period, history.overdue_at),
            (Some(time_at(1000)), Some(time_at(3000)))
        );
        assert_eq!(decode::<Ledger>(r#"{"v":2}"#).unwrap_err().kind(), crate::ErrorKind::Unsupported);
        assert!(!decode::<Ledger>(r#""secret""#).unwrap_err().chain().contains("secret"));
    }
}
