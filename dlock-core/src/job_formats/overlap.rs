//! How the ledger keeps the result of a crontab's line with `overlap`. It does no I/O.
//!
//! The start of such a run is its success, so that no replica repeats it. The command's own result comes later, and is
//! stored in that success's detail. A reader of format 1 would drop a new field, and refuse a new state.

use super::ledger::{Ledger, Run};
use crate::RunState;

/// The detail of a run that has no result yet. Stored runs have exactly this text.
pub const ONLY_STARTED: &str = "only started (overlap); the result is in the replica's log";

/// The beginning of the stored detail for each result. These texts must never change.
const RESULTS: [(RunState, &str); 3] = [
    (RunState::Succeeded, "started (overlap), and then succeeded"),
    (RunState::Failed, "started (overlap), and then FAILED"),
    (RunState::Cancelled, "started (overlap), and then was INTERRUPTED"),
];

/// The stored form of a result.
pub(crate) fn detail_of(result: RunState, why: Option<&str>) -> Option<String> {
    let (_, mark) = RESULTS.into_iter().find(|(state, _)| *state == result)?;
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    Some(format!("{mark}{why}"))
}

impl Run {
    pub(crate) fn is_only_started(&self) -> bool {
        self.detail.as_deref() == Some(ONLY_STARTED)
    }

    /// How the command of an overlapping run has ended, and why.
    pub(crate) fn result(&self) -> Option<(RunState, Option<&str>)> {
        if self.state != RunState::Succeeded {
            return None;
        }
        let detail = self.detail.as_deref()?;
        RESULTS.into_iter().find_map(|(state, mark)| Some((state, detail.strip_prefix(mark)?.strip_prefix(": "))))
    }

    fn has_failed_after_its_start(&self) -> bool {
        self.result().is_some_and(|(state, _)| state != RunState::Succeeded)
    }
}

impl Ledger {
    /// The index of the newest overlapping run that has failed, unless a newer run has ended since. So neither a start
    /// nor an earlier success hides the failure.
    pub(crate) fn open_failure(&self) -> Option<usize> {
        let mut last_end = None;
        for (index, run) in self.runs().iter().enumerate() {
            if run.took().is_none() || run.is_only_started() {
                continue;
            }
            if run.has_failed_after_its_start() && last_end < Some(run.ended()) {
                return Some(index);
            }
            last_end = last_end.max(Some(run.ended()));
        }
        None
    }

    /// The newest run whose work is known to have succeeded.
    pub(crate) fn last_known_success(&self) -> Option<&Run> {
        self.successes().find(|run| !run.is_only_started() && !run.has_failed_after_its_start())
    }

    /// The success that the history shows. A stored start may never get a result, so it counts until a run has failed.
    pub(crate) fn last_success(&self) -> Option<&Run> {
        if self.open_failure().is_some() {
            return self.last_known_success();
        }
        self.successes().find(|run| !run.has_failed_after_its_start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_formats::ledger::Occasion;
    use crate::time::millis::time_at;
    use crate::types::note::{Note, decode};
    use crate::{FencingToken, JobHistory, LockKey};

    const MINUTE: u64 = 60_000;

    fn started(minute: u32) -> Run {
        let start = (30_000_000 + u64::from(minute)) * MINUTE;
        Run {
            number: start,
            attempt: minute,
            state: RunState::Succeeded,
            started: start,
            token: FencingToken(minute.into()),
            occasion: Some(Occasion::Period { start, end: start + MINUTE, next_end: start + 2 * MINUTE }),
            duration: Some(0),
            holder: None,
            label: Some("\"".repeat(128)),
            detail: Some(ONLY_STARTED.to_owned()),
            count: None,
            before: None,
            interrupted_after: None,
            times: None,
        }
    }

    fn ended(minute: u32, after_minutes: u64, state: RunState) -> Run {
        Run { duration: Some(after_minutes * MINUTE + 1), detail: detail_of(state, Some("why")), ..started(minute) }
    }

    fn stored(ledger: Ledger) -> Ledger {
        let text = ledger.fit().text;
        assert!(text.len() <= Note::MAX_BYTES, "{} bytes", text.len());
        decode(&text).unwrap()
    }

    fn with_starts(mut ledger: Ledger, minutes: std::ops::Range<u32>) -> Ledger {
        for minute in minutes {
            ledger.begin(&started(minute));
            ledger = stored(ledger);
        }
        ledger
    }

    fn history(ledger: &Ledger) -> JobHistory {
        ledger.history(LockKey::new("job").unwrap(), false, time_at(started(100).started))
    }

    fn failed_token(ledger: &Ledger) -> Option<u64> {
        ledger.open_failure().map(|index| ledger.runs()[index].token.0)
    }

    #[test]
    fn failure_changes_only_its_own_entry_and_stays_a_stored_success() {
        let before = with_starts(Ledger::default(), 0..3);
        let mut ledger = before.clone();
        assert!(ledger.add_result(&ended(1, 0, RunState::Failed)));
        assert!(ledger.end(&started(1)), "the late confirmation of the start");
        assert_eq!([&ledger.runs()[0], &ledger.runs()[2]], [&before.runs()[0], &before.runs()[2]]);
        assert_eq!(ledger.successes().count(), 3);
        let shown = history(&ledger);
        assert_eq!((shown.runs[1].state, shown.runs[1].detail.as_deref()), (RunState::Failed, Some("why")));
        assert_eq!(shown.last_success, None);
        assert_eq!(before.clone().merge(ledger.clone()), ledger);
        assert_eq!(ledger.clone().merge(before), ledger);
    }

    #[test]
    fn failure_stays_open_until_a_newer_run_ends_after_it() {
        let mut ledger = with_starts(Ledger::default(), 0..4);
        ledger.add_result(&ended(2, 0, RunState::Succeeded));
        ledger.add_result(&ended(1, 2, RunState::Failed));
        ledger.add_result(&ended(0, 9, RunState::Succeeded));
        assert_eq!(failed_token(&ledger), Some(1));
        ledger.add_result(&ended(3, 1, RunState::Succeeded));
        assert_eq!(failed_token(&ledger), None);
    }

    #[test]
    fn runs_that_outlast_their_entries_still_show_and_the_note_does_not_grow() {
        let mut ledger = with_starts(Ledger::default(), 0..60);
        assert!(ledger.add_result(&ended(0, 60, RunState::Succeeded)));
        for minute in 1..100 {
            assert!(ledger.add_result(&ended(minute, 60, RunState::Failed)));
            ledger = with_starts(stored(ledger), minute + 59..minute + 60);
            assert_eq!(failed_token(&ledger), Some(minute.into()));
            assert_eq!(history(&ledger).last_success.map(|run| run.token.0), Some(0));
            assert!(ledger.runs().len() <= 22);
        }
    }

    #[test]
    fn forgotten_run_does_not_come_back() {
        let mut ledger = with_starts(Ledger::default(), 0..1);
        ledger.forget();
        assert!(!ledger.add_result(&ended(0, 0, RunState::Failed)));
        assert!(!with_starts(ledger, 1..2).add_result(&ended(0, 0, RunState::Failed)));
    }
}
