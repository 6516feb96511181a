//! [`Page`]: the text of one note of an archive. It does no I/O.

use crate::job_formats::ledger::{Occasion, Run, Tally};
use crate::time::millis::Millis;
use crate::types::note::Note;
use crate::{FencingToken, RunState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The rest of a note is left for the fields around the page.
const MAX_PAGE_BYTES: usize = Note::MAX_BYTES - 128;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    /// How many pages lie above this one.
    #[serde(rename = "level")]
    pub(super) level: u32,
    /// Whether further ids are in the pages below.
    #[serde(rename = "overflow")]
    pub(super) has_overflow: bool,
    #[serde(rename = "ids")]
    ids: BTreeMap<String, Entry>,
}

/// What an archive keeps of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub(super) struct Entry {
    /// The first field, so that the newer entry is the greater one.
    number: u64,
    started: Millis,
    token: u64,
    /// The duration of a success, or the number of used attempts.
    value: u64,
}

/// The stored form has the number's lead over the start, which is usually zero.
impl From<[u64; 4]> for Entry {
    fn from([started, lead, token, value]: [u64; 4]) -> Self {
        Self { number: started.saturating_add(lead), started, token, value }
    }
}

impl From<Entry> for [u64; 4] {
    fn from(Entry { number, started, token, value }: Entry) -> Self {
        [started, number.saturating_sub(started), token, value]
    }
}

impl Entry {
    pub(super) fn of_success(run: &Run) -> Self {
        Self { number: run.number, started: run.started, token: run.token.0, value: run.took().unwrap_or_default() }
    }

    pub(super) fn of_attempt(run: &Run) -> Self {
        Self { value: run.used_attempts().into(), ..Self::of_success(run) }
    }

    /// The runs up to this number use no attempt. The entry is greater than that of each such run.
    pub(super) fn of_retry(after: u64) -> Self {
        Self { number: after, started: after, token: u64::MAX, value: 0 }
    }

    /// A run with which as many attempts are used, however the caller counts them.
    pub(super) fn into_attempt(self, id: &str) -> Run {
        let used = u32::try_from(self.value).unwrap_or(u32::MAX);
        Run {
            state: RunState::Failed,
            duration: Some(0),
            count: Some(used),
            before: Some(Tally { failures: used.saturating_sub(1), ..Tally::default() }),
            ..self.into_success(id)
        }
    }

    pub(super) fn into_success(self, id: &str) -> Run {
        Run {
            number: self.number,
            attempt: 0,
            state: RunState::Succeeded,
            started: self.started,
            token: FencingToken(self.token),
            occasion: Some(Occasion::Id(id.to_owned())),
            duration: Some(self.value),
            holder: None,
            label: None,
            detail: None,
            count: None,
            before: None,
            interrupted_after: None,
            times: None,
        }
    }
}

impl Page {
    pub(super) fn at_level(level: u32) -> Self {
        Self { level, ..Self::default() }
    }

    pub(super) fn get(&self, id: &str) -> Option<Entry> {
        self.ids.get(id).copied()
    }

    pub(super) fn insert(&mut self, id: String, entry: Entry) {
        self.ids.entry(id).and_modify(|known| *known = entry.max(*known)).or_insert(entry);
    }

    /// Removes the runs up to this number. Returns whether the page had any.
    pub(super) fn forget_until(&mut self, number: u64) -> bool {
        let before = self.ids.len();
        self.ids.retain(|_, entry| entry.number > number);
        self.ids.len() < before
    }

    /// The ids that have used an attempt, in a page of attempts.
    pub(super) fn into_tried_ids(self) -> Vec<String> {
        self.ids.into_iter().filter(|(_, entry)| entry.value > 0).map(|(id, _)| id).collect()
    }

    pub(super) fn is_unused(&self) -> bool {
        self.ids.is_empty() && !self.has_overflow
    }

    /// Removes the newest entries until the page fits into a note, and returns them.
    pub(super) fn take_overflow(&mut self) -> Vec<(String, Entry)> {
        let mut overflow = Vec::new();
        while self.stored_bytes() > MAX_PAGE_BYTES {
            let Some((newest, _)) = self.ids.iter().max_by_key(|(_, entry)| **entry) else { break };
            overflow.extend(self.ids.remove_entry(&newest.clone()));
            self.has_overflow = true;
        }
        overflow
    }

    fn stored_bytes(&self) -> usize {
        serde_json::to_string(self).unwrap_or_default().len()
    }

    /// All that either page knows (rule M6). The result may need [`take_overflow`](Self::take_overflow).
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.has_overflow |= other.has_overflow;
        for (id, entry) in other.ids {
            self.insert(id, entry);
        }
        self
    }
}
