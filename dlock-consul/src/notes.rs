//! [`Notes`]: one key without a session for each note.

use crate::client::ConsulClient;
use crate::queues::MOST_OPERATIONS;
use crate::txn::{KeyValue, Operation};
use async_trait::async_trait;
use dlock_core::__private::{scan_in_parts, with_texts};
use dlock_core::backend::session::EntryNames;
use dlock_core::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The dots of a lock's key are escaped.
const SUFFIX: &str = ".note";
/// A listing has this many transactions in flight.
const PARTS_AT_ONCE: usize = 8;

#[derive(Clone)]
pub(crate) struct Notes {
    pub(crate) client: Arc<ConsulClient>,
    pub(crate) names: EntryNames,
}

impl Notes {
    async fn read_part(self, names: Vec<LockKey>) -> Result<Vec<Result<(LockKey, String)>>> {
        let keys: Vec<_> = names.iter().map(|name| self.names.note(name, SUFFIX)).collect();
        // Unlike the read of one key, the read of a prefix does not fail if the key is gone.
        let reads: Vec<_> = keys.iter().map(|key| Operation::read_all(key)).collect();
        let refused = |_| Error::new(ErrorKind::Unexpected, "the server refused to read the histories of jobs");
        let found = self.client.txn(&reads).await?.map_err(refused)?;
        let note = |found: KeyValue| {
            let name = self.names.read_note(&found.key, SUFFIX)?;
            Some(Note::decode(&name, &found.value(), "").map(|note| (name, note.text)))
        };
        Ok(found.into_iter().filter_map(note).collect())
    }
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let found = self.client.read(&self.names.note(name, SUFFIX)).await?;
        found.map(|found| Note::decode(name, &found.value(), found.modify_index.to_string())).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let Ok(index) = expected.map_or(Ok(0), |note| note.version.parse()) else { return Ok(false) };
        self.client.swap(&self.names.note(name, SUFFIX), index, text).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let Some(prefix) = self.names.entry_prefix(prefix) else { return stream::empty().boxed() };
        let this = self.clone();
        let scan = async move {
            let keys = this.client.names(&prefix).await?;
            let names = keys.iter().filter_map(|key| this.names.read_note(key, SUFFIX));
            let (unread, needed): (_, Vec<_>) = names.partition(|name| skipped.includes(name));
            let parts: Vec<_> =
                needed.chunks(MOST_OPERATIONS).map(|names| this.clone().read_part(names.to_vec())).collect();
            Ok::<_, Error>(scan_in_parts(unread, parts.into_iter(), PARTS_AT_ONCE))
        };
        stream::once(scan).try_flatten().boxed()
    }
}
