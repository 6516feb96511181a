//! [`Post`]: edits that one client asks the next writer to apply. The names in this file are a stored format.

use super::InboxText;
use super::receipts::{Receipts, ReceiptsSeen};
use crate::record::edit::affordable_queue;
use crate::record::{AcquireKind, Edit, Entry, ExpiryView, Record, StoreTime};
use crate::types::label::TICKET;
use crate::{HolderId, Mode};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a post may create or extend an entry, because its sender may have crashed. The time exceeds the error of a
/// clock that is read from a `Date` header.
const POST_LIFE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Post {
    /// After this time, only the removals count.
    until: StoreTime,
    /// Without this, the post creates no entry (rule I6).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seen: Option<ReceiptsSeen>,
    edits: Vec<PostedEdit>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct PostedEdit {
    id: HolderId,
    #[serde(rename = "do")]
    action: PostedAction,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum PostedAction {
    #[serde(rename = "acquire")]
    Acquire(PostedEntry),
    /// Extends a queue entry.
    #[serde(rename = "refresh")]
    Refresh,
    #[serde(rename = "renew")]
    Renew,
    #[serde(rename = "release")]
    Release,
    /// Like a release, and no earlier post creates the entry afterwards.
    #[serde(rename = "withdraw")]
    Withdraw,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct PostedEntry {
    mode: Mode,
    ttl_ms: u64,
    label: String,
    tokens: u32,
    tokens_if_held: u32,
    /// The entry joins only a shorter queue. A try has zero.
    max_queue: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<String>,
}

impl Post {
    /// Only a compare-and-swap stops a late edit of a ticket (rule I7).
    pub(crate) fn can_carry(edit: &Edit, record: &Record) -> bool {
        PostedAction::of(edit, Duration::ZERO).is_some() && !is_ticket(record, edit.id())
    }

    /// Leaves out the edits that no post [can carry](Self::can_carry).
    pub(crate) fn new<'a>(
        edits: impl Iterator<Item = &'a Edit>,
        receipts: Option<&Receipts>,
        view: &ExpiryView,
        round_trip: Duration,
    ) -> Self {
        let posted =
            |edit: &Edit| Some(PostedEdit { id: edit.id().clone(), action: PostedAction::of(edit, round_trip)? });
        let edits = edits.filter_map(posted).collect();
        Self { until: view.now.latest + POST_LIFE, seen: receipts.map(Receipts::seen), edits }
    }

    pub(crate) fn encode(&self) -> String {
        InboxText::Post(self.clone()).encode()
    }

    pub(crate) fn is_about(&self, id: &HolderId) -> bool {
        self.edits.iter().any(|edit| edit.id == *id)
    }

    pub(super) fn apply(&self, record: &mut Record, receipts: &mut Option<Receipts>, view: &ExpiryView) {
        let is_in_time = view.now.latest <= self.until;
        for PostedEdit { id, action } in &self.edits {
            // The sender may not have known that its request for a ticket had arrived (rule I7).
            if is_ticket(record, id) {
                continue;
            }
            match action {
                PostedAction::Acquire(entry) => {
                    if let Some((receipts, seen)) = receipts.as_mut().zip(self.seen)
                        && receipts.have_none_since(seen, id)
                    {
                        // For a writer with another estimate of the time, a duplicate may still be in time.
                        receipts.add(id);
                        if is_in_time {
                            entry.acquire(id, record, view);
                        }
                    }
                }
                PostedAction::Refresh if is_in_time => record.refresh(id, view),
                PostedAction::Renew if is_in_time => drop(record.renew(id, view)),
                PostedAction::Refresh | PostedAction::Renew => {}
                PostedAction::Release => drop(record.remove(id, view)),
                PostedAction::Withdraw => {
                    receipts.iter_mut().for_each(|receipts| receipts.add(id));
                    record.remove(id, view);
                }
            }
        }
    }
}

fn is_ticket(record: &Record, id: &HolderId) -> bool {
    record.holder(id).is_some_and(|holder| holder.entry.label.starts_with(TICKET))
}

impl PostedAction {
    fn of(edit: &Edit, round_trip: Duration) -> Option<Self> {
        Some(match edit {
            Edit::Acquire { kind: AcquireKind::Refresh, .. } => Self::Refresh,
            Edit::Acquire { entry, kind, tokens_if_held, max_queue } => {
                let max_queue = match kind {
                    AcquireKind::Try => 0,
                    _ => affordable_queue(entry, round_trip).min(*max_queue),
                };
                let Entry { mode, ttl_ms, label, tokens, origin, .. } = entry.clone();
                Self::Acquire(PostedEntry {
                    mode,
                    ttl_ms,
                    label,
                    tokens,
                    tokens_if_held: *tokens_if_held,
                    max_queue,
                    origin,
                })
            }
            Edit::Extend(_) | Edit::Renew { .. } => Self::Renew,
            Edit::Release(_) => Self::Release,
            Edit::Remove(_) | Edit::Withdraw(_) => Self::Withdraw,
            Edit::Transfer { .. } | Edit::Prolong { .. } => return None,
        })
    }
}

impl PostedEntry {
    fn acquire(&self, id: &HolderId, record: &mut Record, view: &ExpiryView) {
        let Self { mode, ttl_ms, label, tokens, tokens_if_held, max_queue, origin } = self.clone();
        let entry = Entry { id: id.clone(), mode, ttl_ms, label, since: 0, tokens, origin };
        record.acquire_within(&entry, AcquireKind::Enqueue, tokens_if_held, max_queue, view);
    }
}
