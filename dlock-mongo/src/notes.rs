//! Keeps each note in a document of the second collection.

use crate::collection::{Collection, Scanned, Stored, Swapped};
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use mongodb::bson::Document;

fn note_of(name: &LockKey, stored: Stored) -> Result<Note> {
    Note::decode(name, stored.text.as_bytes(), stored.version)
}

#[async_trait]
impl NoteStore for Collection {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (found, _) = self.get(name, self.deployment.answer_by()).await?;
        found.map(|stored| note_of(name, stored)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let expected = expected.map(|note| note.version.as_str());
        let swapped = self.swap(name, expected, text, Document::new(), self.deployment.answer_by()).await?;
        Ok(matches!(swapped, Swapped::Written(..)))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let notes = self.scan(prefix, Document::new()).map(|scanned| {
            let Scanned { key, stored, .. } = scanned?;
            let note = note_of(&key, stored?)?;
            Ok((key, note.text))
        });
        notes.boxed()
    }
}
