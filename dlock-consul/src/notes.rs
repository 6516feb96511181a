//! [`Notes`]: one key without a session for each note.

use crate::client::ConsulClient;
use async_trait::async_trait;
use dlock_core::backend::session::EntryNames;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{Error, LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The dots of a lock's key are escaped.
const SUFFIX: &str = ".note";

#[derive(Clone)]
pub(crate) struct Notes {
    pub(crate) client: Arc<ConsulClient>,
    pub(crate) names: EntryNames,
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
        let Some(prefix) = self.names.entry_prefix(prefix) else { return stream::empty().boxed() };
        let Self { client, names } = self.clone();
        let listed = async move {
            let (_, found) = client.read_all(&prefix).await?;
            Ok::<_, Error>(stream::iter(found.into_iter().filter_map(move |found| {
                let name = names.read_note(&found.key, SUFFIX)?;
                Some(Note::decode(&name, &found.value(), "").map(|note| (name, note.text)))
            })))
        };
        stream::once(listed).try_flatten().boxed()
    }
}
