//! Notes, as items in the container of the locks.

use crate::item::id_of;
use crate::setup::{NO_VERSION, check_once};
use crate::store::CosmosStore;
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{Effect, LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::future::ready;
use std::sync::atomic::Ordering;

/// The start of a note's id. `=00` encodes a control character, which no key contains.
const MARK: &str = "note=00";

fn note_of(name: &LockKey, item: &Value) -> Result<Note> {
    let (text, etag) = item["note"].as_str().zip(item["_etag"].as_str()).unwrap_or_default();
    Note::decode(name, text.as_bytes(), etag)
}

#[async_trait]
impl NoteStore for CosmosStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let id = format!("{MARK}{}", id_of(name));
        let answer_by = self.inner.default_answer_by();
        // With session consistency, a replica may lack another client's write. The primary refuses this write, and
        // sends the session token that the replica must then reach. A client that only looks does without.
        if self.inner.is_checked.load(Ordering::Relaxed) {
            let item = json!({ "id": id }).to_string();
            let refused = self.inner.write(&id, Some(NO_VERSION), &item, answer_by).await;
            refused.map_err(|error| error.with_effect(Effect::NotApplied))?;
        }
        let (item, _) = self.inner.read(&id, answer_by).await?;
        item.map(|item| note_of(name, &item)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let answer_by = self.inner.default_answer_by();
        check_once(&self.inner, answer_by).await?;
        let id = format!("{MARK}{}", id_of(name));
        let item = json!({ "id": id, "note": text }).to_string();
        Ok(self.inner.write(&id, expected.map(|note| &*note.version), &item, answer_by).await?.is_some())
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.items(MARK, prefix)
            .and_then(|(name, item, _)| ready(note_of(&name, &item).map(|note| (name, note.text))))
            .boxed()
    }
}
