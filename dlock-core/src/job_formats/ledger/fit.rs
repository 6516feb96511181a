//! Makes a ledger fit into a note, and says what must go to the archive first (rule N9).

use super::{HAS_ARCHIVED_ATTEMPTS, Ledger, REMEMBERED_IDS, Run};
use crate::types::note::{Note, encode};
use crate::{FencingToken, RunState};
use std::collections::BTreeSet;

/// How many runs the history shows, if they fit.
const RECENT_RUNS: usize = 20;
/// More than a note has runs.
const REMEMBERED_ERASURES: usize = 64;

pub(crate) struct Fitted {
    pub(crate) text: String,
    /// The last attempt of each unfinished id that the text has lost. These must be in the archive before the text is
    /// written.
    pub(crate) attempts: Vec<Run>,
}

impl Ledger {
    /// The successes that must be in the archive before this ledger is written. A run makes room when it begins, so
    /// that nothing delays the record of its success.
    pub(crate) fn leaving(&self) -> Vec<&Run> {
        let is_beginning = self.runs.first().is_some_and(|run| run.state == RunState::Running && run.id().is_some());
        self.done_ids().skip(REMEMBERED_IDS - usize::from(is_beginning)).collect()
    }

    /// The runs without which the job could be repeated, or would not be reported as overdue.
    fn essential(&self) -> BTreeSet<(u32, FencingToken)> {
        let others = [self.runs.first(), self.successes().next(), self.deciding_period()];
        self.done_ids().take(REMEMBERED_IDS).chain(others.into_iter().flatten()).map(Run::identity).collect()
    }

    /// The newest counted attempt of each period or id that is not done.
    fn counting(&self) -> Vec<&Run> {
        let mut occasions = Vec::new();
        let is_newest = |run: &&Run| {
            let open = run.occasion.clone().filter(|own| !occasions.contains(own) && self.done(own).is_none());
            open.map(|own| occasions.push(own)).is_some()
        };
        let counted = self.runs.iter().filter(|run| (run.count.is_some() || run.before.is_some()) && run.has_started());
        counted.filter(is_newest).collect()
    }

    /// A text for a reader, which loses no id, and so may be too long for a note.
    pub(crate) fn into_whole_text(self) -> String {
        let Fitted { text, attempts } = self.clone().fit();
        if attempts.is_empty() && self.done_ids().count() <= REMEMBERED_IDS { text } else { encode(&self) }
    }

    /// The text of the note. The caller has archived the successes that are [`leaving`](Self::leaving).
    pub(crate) fn fit(mut self) -> Fitted {
        let has_used_attempts = |run: &&Run| run.id().is_some() && run.used_attempts() > 0;
        let mut attempts: Vec<_> = self.counting().into_iter().filter(has_used_attempts).cloned().collect();
        let mut text = self.shorten();
        if !self.has_archived_attempts() && !attempts.iter().all(|run| self.has_run(run.number)) {
            self.set_archived_attempts(true);
            text = self.shorten();
        }
        attempts.retain(|run| !self.has_run(run.number));
        Fitted { text, attempts }
    }

    /// Returns the shortened text. The oldest runs make room: an essential one gives up its label, and any other goes.
    /// Those that count attempts go last.
    fn shorten(&mut self) -> String {
        let essential = self.essential();
        let mut wanted = essential.clone();
        wanted.extend(self.counting().into_iter().take(REMEMBERED_IDS).map(Run::identity));
        wanted.extend(self.open_failure().map(|index| self.runs[index].identity()));
        wanted.extend(self.last_known_success().map(Run::identity));
        let mut index = 0..;
        self.runs.retain(|run| index.next() < Some(RECENT_RUNS) || wanted.contains(&run.identity()));
        let latest = self.runs.first().and_then(|newest| self.latest_period(newest.started)).map(Run::identity);
        self.runs.iter_mut().filter(|run| Some(run.identity()) != latest).for_each(|run| run.times = None);
        let mut text = encode(self);
        for (kept, keeps_results) in [(wanted, true), (essential, false)] {
            for oldest in (0..self.runs.len()).rev() {
                if text.len() <= Note::MAX_BYTES {
                    break;
                }
                let run = &mut self.runs[oldest];
                let whole = run.clone();
                (run.label, run.times) = (None, None);
                // Without its detail, an overlapping run would pass for a known success.
                if !(keeps_results && (run.is_only_started() || run.result().is_some())) {
                    run.detail = None;
                }
                if !kept.contains(&run.identity()) {
                    self.runs.remove(oldest);
                } else if *run == whole {
                    continue;
                }
                text = encode(self);
            }
        }
        while (text.len() > Note::MAX_BYTES || self.erased.len() > REMEMBERED_ERASURES)
            && let Some(oldest) = self.erased.iter().copied().find(|number| *number != HAS_ARCHIVED_ATTEMPTS)
        {
            self.erased.remove(&oldest);
            text = encode(self);
        }
        text
    }
}
