//! [`Receipts`]: keep a late or duplicated post from creating an entry (rule I6). The field names are a stored format.
//!
//! No clock decides whether a post counts. The times only say when the list gets shorter.

use super::InboxText;
use crate::HolderId;
use crate::record::StoreTime;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A receipt stays at least this long, which is enough for a read and a post of a distant client.
pub(crate) const RECEIPT_LIFE: Duration = Duration::from_secs(1);
/// The list stays for this time after the last post or lost race. Without a list, a first post only asks for one.
const LIST_LIFE: Duration = Duration::from_secs(10);
/// Stores charge by size.
const MAX_RECEIPTS: usize = 64;
/// If two ids end in the same characters, the receipt of one only makes the other post again.
const ID_LENGTH: usize = 6;

/// The acquisitions whose earlier posts no longer count, in the order in which that began.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Receipts {
    /// Random. A writer that drops the inbox also drops the list, and the next list has another number.
    list: u64,
    /// When the list was last shortened.
    trimmed: StoreTime,
    /// How many receipts have left the front of the list.
    dropped: usize,
    /// How many of `ids` are older than `trimmed`.
    old: usize,
    ids: Vec<String>,
}

/// How far the sender of a post has read the receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct ReceiptsSeen {
    list: u64,
    count: usize,
}

impl Receipts {
    /// Returns the list that a write keeps. `is_busy` says whether the write follows a post or a lost race.
    pub(crate) fn after_write(
        present: Option<Self>,
        is_busy: bool,
        now: StoreTime,
        new_number: impl FnOnce() -> u64,
    ) -> Option<Self> {
        let Some(mut receipts) = present else {
            return is_busy.then(|| Self { list: new_number(), trimmed: now, dropped: 0, old: 0, ids: Vec::new() });
        };
        let age = Duration::from_micros(now.0.abs_diff(receipts.trimmed.0));
        if !is_busy && age > LIST_LIFE {
            return None;
        }
        if is_busy && age > RECEIPT_LIFE {
            receipts.drop_first(receipts.old);
            receipts.old = receipts.ids.len();
            receipts.trimmed = now;
        }
        receipts.drop_first(receipts.ids.len().saturating_sub(MAX_RECEIPTS));
        Some(receipts)
    }

    fn drop_first(&mut self, count: usize) {
        let count = count.min(self.ids.len());
        self.ids.drain(..count);
        self.dropped = self.dropped.saturating_add(count);
        self.old = self.old.saturating_sub(count);
    }

    pub(crate) fn number(&self) -> u64 {
        self.list
    }

    pub(crate) fn is_used(&self) -> bool {
        !self.ids.is_empty()
    }

    /// No writer that knows inboxes ends a used list before this time.
    pub(crate) fn end(&self) -> StoreTime {
        self.trimmed + LIST_LIFE
    }

    pub(crate) fn add(&mut self, id: &HolderId) {
        self.ids.push(end_of(id).to_owned());
    }

    pub(crate) fn encode(self) -> String {
        InboxText::Receipts(self).encode()
    }

    pub(super) fn seen(&self) -> ReceiptsSeen {
        ReceiptsSeen { list: self.list, count: self.dropped.saturating_add(self.ids.len()) }
    }

    /// Whether the list has all receipts since `seen`, and none of them is for this acquisition.
    pub(super) fn have_none_since(&self, seen: ReceiptsSeen, id: &HolderId) -> bool {
        let later = seen.count.checked_sub(self.dropped).and_then(|known| self.ids.get(known..));
        self.list == seen.list && later.is_some_and(|later| later.iter().all(|other| other != end_of(id)))
    }
}

fn end_of(id: &HolderId) -> &str {
    let id = id.as_str();
    id.get(id.len().saturating_sub(ID_LENGTH)..).unwrap_or(id)
}
