//! [`Notes`]: one key without a lease for each note.

use crate::error::from_etcd;
use crate::requests::Requests;
use async_trait::async_trait;
use dlock_core::backend::session::EntryNames;
use dlock_core::backend::{Note, NoteStore, NoteSwap};
use dlock_core::{Error, LockKey, Result};
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};

/// No lock has such a folder, because `%no` is not an escape. Without the slash, a client with a shorter URL prefix
/// would take the note for a holder.
const SUFFIX: &str = "%note/text";

#[derive(Clone)]
pub(crate) struct Notes {
    pub(crate) requests: Requests,
    pub(crate) names: EntryNames,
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
        let Some(prefix) = self.names.entry_prefix(prefix) else { return stream::empty().boxed() };
        let Self { requests, names } = self.clone();
        let listed = async move {
            let (_, found) = requests.get(prefix, GetOptions::new().with_prefix()).await?;
            Ok::<_, Error>(stream::iter(found.into_iter().filter_map(move |found| {
                let name = names.read_note(found.key_str().ok()?, SUFFIX)?;
                Some(Note::decode(&name, found.value(), "").map(|note| (name, note.text)))
            })))
        };
        stream::once(listed).try_flatten().boxed()
    }
}
