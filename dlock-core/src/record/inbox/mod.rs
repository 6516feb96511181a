//! The *inbox* of a record, through which other clients write the edits of a client that keeps losing (rules I1 to I7).
//!
//! A *post* needs no version, so it can't lose a race. The next write applies all posts and empties the inbox, except
//! for the [`Receipts`].

mod post;
mod receipts;

pub(super) use post::Post;
pub(super) use receipts::{RECEIPT_LIFE, Receipts};

use super::{Change, ExpiryView, Record, Snapshot, SwapOutcome};
use crate::{HolderId, LockKey, Moment, Result};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};

/// An optional part of a [`RecordStore`](super::RecordStore), which keeps distant clients of a busy key from starving.
///
/// Each record has an *inbox*: a list of texts, to which a client can append without knowing the record's version. A
/// client that keeps losing its compare-and-swap *posts* its change there, and the next writer applies it. Each text is
/// a JSON object on one line, which the store need not understand.
///
/// The inbox is a part of the version, so use [`WithInbox`] as the store's version type. The store must keep these
/// obligations, each of which has a case in the conformance suite:
///
/// 1. Each snapshot has the whole inbox, in the order of the posts.
/// 2. After a post, each swap that expects an earlier version is a conflict.
/// 3. A post gives the record a version that it has never had, even if its request arrives twice. So don't let the
///    client choose that version. Add one to the stored version, or compare the length of the inbox.
/// 4. A post changes nothing else, and creates no record.
/// 5. [`swap`](super::RecordStore::swap) empties the inbox, and [`swap_and_keep`](Self::swap_and_keep) leaves one text.
#[async_trait]
pub trait Inboxes<V>: Send + Sync {
    /// Returns the inbox that belongs to this version.
    fn inbox<'a>(&self, version: &'a V) -> &'a [String];

    /// Appends `text` to the inbox of a record, and returns the record as it is then or later.
    ///
    /// Returns `None` if the store has appended nothing, for example because the key has no record. Do that if the
    /// inbox has [`MAX_POSTS`] texts, or has become too large for the store.
    ///
    /// # Cancel safety
    /// dlock may drop the future. The post may then still arrive.
    ///
    /// # Errors
    /// [`Unauthorized`](crate::ErrorKind::Unauthorized) if this user may not post. The client then logs the error, and
    /// works without posts for some minutes. Fails if the store does not respond by `answer_by`.
    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> Result<Option<Snapshot<V>>>;

    /// Like [`swap`](super::RecordStore::swap), but afterwards `text` is the only text in the inbox.
    ///
    /// # Errors
    /// The same errors as `swap`.
    async fn swap_and_keep(&self, change: &Change<V>, text: &str) -> Result<SwapOutcome<V>>;
}

/// No client posts to an inbox that has this many texts.
pub const MAX_POSTS: usize = 128;

/// The version type of a store that has [`Inboxes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WithInbox<V> {
    /// The version that the store keeps.
    pub version: V,
    /// The texts in the inbox, oldest first.
    pub inbox: Vec<String>,
}

impl<V> WithInbox<V> {
    /// The version after a swap that has kept this text, or none.
    pub fn written(version: V, kept: Option<&str>) -> Self {
        Self { version, inbox: kept.map(str::to_owned).into_iter().collect() }
    }
}

/// One text of an inbox. This is a stored format.
#[derive(Serialize, Deserialize)]
enum InboxText {
    #[serde(rename = "post")]
    Post(Post),
    #[serde(rename = "receipts")]
    Receipts(Receipts),
}

impl InboxText {
    fn encode(&self) -> String {
        // Serializing strings, integers and lists never fails.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// The texts of an inbox, decoded.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub(super) receipts: Option<Receipts>,
    pub(super) posts: Vec<Post>,
}

impl Inbox {
    /// A text that this release can't read may have been a withdrawal, so the receipts count as lost.
    pub(super) fn decode(texts: &[String]) -> Self {
        let mut inbox = Self::default();
        for text in texts {
            match serde_json::from_str(text) {
                Ok(InboxText::Post(post)) => inbox.posts.push(post),
                Ok(InboxText::Receipts(receipts)) => inbox.receipts = Some(receipts),
                Err(_) => inbox.receipts = None,
            }
        }
        inbox
    }

    /// Whether the inbox has a post or a receipt.
    pub(super) fn is_used(&self) -> bool {
        !self.posts.is_empty() || self.receipts.as_ref().is_some_and(Receipts::is_used)
    }

    /// The position of the first post about this acquisition.
    pub(super) fn position_of(&self, id: &HolderId) -> Option<usize> {
        self.posts.iter().position(|post| post.is_about(id))
    }

    /// Applies the posts in their order, and returns the receipts afterwards.
    pub(super) fn apply(&self, record: &mut Record, view: &ExpiryView) -> Option<Receipts> {
        let mut receipts = self.receipts.clone();
        for post in &self.posts {
            post.apply(record, &mut receipts, view);
        }
        receipts
    }
}

#[cfg(test)]
mod tests;
