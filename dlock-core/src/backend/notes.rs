//! [`NoteStore`]: facts that outlive every lease.

use super::note_scan::{NoteScan, SkippedTexts};
use crate::types::note::Note;
use crate::{Clock, LockKey, Moment, Result};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};

// Rule N1.
/// Keeps [`Note`]s: short texts, such as a job's history. A backend declares this ability with
/// [`LockBackend::notes`](super::LockBackend::notes).
///
/// 1. Notes and locks are separate. No lock has an effect on a note, whatever its key, and no listing of locks shows a
///    note.
/// 2. A note never expires. It outlives its client, and every clean-up of idle records.
/// 3. Names that differ in any byte identify different notes. A name begins with the client's prefix, as a key does, so
///    the permissions for the locks under a prefix should also cover its notes.
///
/// dlock never removes a note, and never writes an earlier text again. So a late request finds another text, and has no
/// effect.
///
/// The methods need no timeout. dlock drops a future that takes too long, and later calls must still work.
#[async_trait]
pub trait NoteStore: Send + Sync {
    /// Reads a note. The result reflects every confirmed write. The call creates nothing.
    ///
    /// # Errors
    /// Fails if the store could not be reached, or with [`Corrupt`](crate::ErrorKind::Corrupt) if other data is in the
    /// note's place.
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>>;

    /// Writes `text` if the note is still `expected`, in one atomic step. `expected` comes from
    /// [`read_note`](Self::read_note), and `None` expects that there is no note. Returns `false` if the note
    /// differs, and nothing was written.
    ///
    /// # Errors
    /// [`Effect::Unknown`](crate::Effect::Unknown) if the text may have been written. Don't repeat such a write.
    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool>;

    /// Like [`swap_note`](Self::swap_note), and also returns the note's new version if the backend knows it. That saves
    /// one read in each run of a job. The default knows the version only if `expected` has an empty one.
    ///
    /// dlock may expect this version hours later. So return none that another text can get, as a counter can after the
    /// store was restored from a backup.
    ///
    /// # Errors
    /// The same errors as `swap_note`.
    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        let compares_text = expected.is_some_and(|note| note.version.is_empty());
        Ok(NoteSwap::new(self.swap_note(name, expected, text).await?, compares_text.then(String::new)))
    }

    /// Lists the name and the text of each note whose name begins with `prefix`, once, in any order. No character is a
    /// wildcard.
    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>>;

    /// Like [`list_notes`](Self::list_notes), but may list the `skipped` notes without their texts. The default reads
    /// all texts, which is right for a store that sends them with the names anyway.
    ///
    /// dlock waits up to `op_timeout` for each item, so read a long listing in parts.
    fn scan_notes(&self, prefix: &str, _skipped: SkippedTexts) -> NoteScan {
        self.list_notes(prefix).map_ok(|(name, text)| (name, Some(text))).boxed()
    }
}

/// The result of [`NoteStore::swap_note_versioned`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoteSwap {
    /// The text was written. The value is the [`Note::version`] that a read would now return, if it is known.
    Written(Option<String>),
    /// The note differs, and nothing was written.
    Conflict,
}

impl NoteSwap {
    /// Combines the result of [`NoteStore::swap_note`] with the version that a written note has.
    pub fn new(is_written: bool, version: Option<String>) -> Self {
        if is_written { Self::Written(version) } else { Self::Conflict }
    }

    /// Whether the text was written.
    pub fn is_written(&self) -> bool {
        matches!(self, Self::Written(_))
    }
}

/// For dlock's own stores only. Keeps most requests for notes outside a pool of connections, because a thousand jobs
/// would otherwise delay each request for a lock.
#[derive(Debug)]
#[non_exhaustive]
pub struct NoteTurns(Semaphore);

impl NoteTurns {
    /// Lets this many requests into the pool at once.
    pub fn new(count: usize) -> Self {
        Self(Semaphore::new(count))
    }

    /// Keep the result during the request. A request that has used three quarters of its time goes ahead anyway.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn wait(&self, clock: &Clock, answer_by: Moment) -> Option<SemaphorePermit<'_>> {
        clock.timeout_at(answer_by - answer_by.since(clock.now()) / 4, self.0.acquire()).await?.ok()
    }
}
