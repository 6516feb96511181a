//! [`Notes`]: one key without a lease for each note.

use crate::error::from_etcd;
use crate::requests::Requests;
use async_trait::async_trait;
use dlock_core::__private::{scan_in_parts, with_texts};
use dlock_core::backend::session::EntryNames;
use dlock_core::backend::{Note, NoteScan, NoteStore, NoteSwap, SkippedTexts};
use dlock_core::{Error, LockKey, Result};
use etcd_client::{Compare, CompareOp, GetOptions, KeyValue, Txn, TxnOp};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};

/// No lock has such a folder, because `%no` is not an escape. Without the slash, a client with a shorter URL prefix
/// would take the note for a holder.
const SUFFIX: &str = "%note/text";
/// A listing reads this many notes in one request.
const PART: usize = 100;
const PARTS_AT_ONCE: usize = 32;

#[derive(Clone)]
pub(crate) struct Notes {
    pub(crate) requests: Requests,
    pub(crate) names: EntryNames,
}

impl Notes {
    fn name_of(&self, found: &KeyValue) -> Option<LockKey> {
        self.names.read_note(found.key_str().ok()?, SUFFIX)
    }

    /// Reads the notes from the first name to the last one.
    async fn read_range(self, names: Vec<LockKey>) -> Result<Vec<Result<(LockKey, String)>>> {
        let (Some(first), Some(last)) = (names.first(), names.last()) else { return Ok(Vec::new()) };
        let end = self.names.note(last, SUFFIX) + "\0";
        let (_, found) = self.requests.get(self.names.note(first, SUFFIX), GetOptions::new().with_range(end)).await?;
        let note = |found: &KeyValue| {
            let name = self.name_of(found)?;
            Some(Note::decode(&name, found.value(), "").map(|note| (name, note.text)))
        };
        Ok(found.iter().filter_map(note).collect())
    }
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (_, found) = self.requests.get(self.names.note(name, SUFFIX), GetOptions::new()).await?;
        found.first().map(|found| Note::decode(name, found.value(), "")).transpose()
    }

    /// Compares the text, because revisions repeat after a restore.
    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let key = self.names.note(name, SUFFIX);
        let is_unchanged = match expected {
            Some(note) => Compare::value(key.as_str(), CompareOp::Equal, note.text.as_str()),
            None => Compare::create_revision(key.as_str(), CompareOp::Equal, 0),
        };
        let txn = Txn::new().when([is_unchanged]).and_then([TxnOp::put(key, text, None)]);
        Ok(self.requests.txn(txn).await.map_err(from_etcd)?.succeeded())
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        Ok(NoteSwap::new(self.swap_note(name, expected, text).await?, Some(String::new())))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let Some(prefix) = self.names.entry_prefix(prefix) else { return stream::empty().boxed() };
        let this = self.clone();
        let scan = async move {
            let (_, found) = this.requests.get(prefix, GetOptions::new().with_prefix().with_keys_only()).await?;
            let mut names: Vec<_> = found.iter().filter_map(|found| this.name_of(found)).collect();
            // The names are in the order of their keys, so one range has all notes between two skipped ones.
            let ranges = names.split(|name| skipped.includes(name)).flat_map(|run| run.chunks(PART));
            let parts: Vec<_> = ranges.map(|names| this.clone().read_range(names.to_vec())).collect();
            names.retain(|name| skipped.includes(name));
            Ok::<_, Error>(scan_in_parts(names, parts.into_iter(), PARTS_AT_ONCE))
        };
        stream::once(scan).try_flatten().boxed()
    }
}
