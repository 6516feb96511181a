//! [`Page`]: the text of one note of an archive. It does no I/O.

use crate::types::ledger::{Millis, Occasion, Run};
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
    ids: BTreeMap<String, Success>,
}

/// What an archive keeps of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub(super) struct Success {
    /// The first field, so that the newer success is the greater one.
    number: u64,
    started: Millis,
    token: u64,
    duration: u64,
}

/// The stored form has the number's lead over the start, which is usually zero.
impl From<[u64; 4]> for Success {
    fn from([started, lead, token, duration]: [u64; 4]) -> Self {
        Self { number: started.saturating_add(lead), started, token, duration }
    }
}

impl From<Success> for [u64; 4] {
    fn from(Success { number, started, token, duration }: Success) -> Self {
        [started, number.saturating_sub(started), token, duration]
    }
}

impl Success {
    pub(super) fn of(run: &Run) -> Self {
        Self { number: run.number, started: run.started, token: run.token.0, duration: run.took().unwrap_or_default() }
    }

    pub(super) fn into_run(self, id: &str) -> Run {
        Run {
            number: self.number,
            attempt: 0,
            state: RunState::Succeeded,
            started: self.started,
            token: FencingToken(self.token),
            occasion: Some(Occasion::Id(id.to_owned())),
            duration: Some(self.duration),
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

    pub(super) fn get(&self, id: &str) -> Option<Success> {
        self.ids.get(id).copied()
    }

    pub(super) fn insert(&mut self, id: String, success: Success) {
        self.ids.entry(id).and_modify(|known| *known = success.max(*known)).or_insert(success);
    }

    /// Removes the runs up to this number. Returns whether the page had any.
    pub(super) fn forget_until(&mut self, number: u64) -> bool {
        let before = self.ids.len();
        self.ids.retain(|_, success| success.number > number);
        self.ids.len() < before
    }

    pub(super) fn is_unused(&self) -> bool {
        self.ids.is_empty() && !self.has_overflow
    }

    /// Removes the newest successes until the page fits into a note, and returns them.
    pub(super) fn take_overflow(&mut self) -> Vec<(String, Success)> {
        let mut overflow = Vec::new();
        while self.stored_bytes() > MAX_PAGE_BYTES {
            let Some((newest, _)) = self.ids.iter().max_by_key(|(_, success)| **success) else { break };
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
        for (id, success) in other.ids {
            self.insert(id, success);
        }
        self
    }
}
