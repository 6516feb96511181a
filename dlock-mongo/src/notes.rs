//! Keeps each note in a document of the second collection.

use crate::collection::{Collection, Scanned, Stored, Swapped};
use crate::options::POOL_SIZE;
use async_trait::async_trait;
use dlock_core::__private::NoteTurns;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use mongodb::bson::Document;

fn note_of(name: &LockKey, stored: Stored) -> Result<Note> {
    Note::decode(name, stored.text.as_bytes(), stored.version)
}

#[derive(Debug)]
pub(crate) struct Notes {
    pub(crate) collection: Collection,
    turns: NoteTurns,
}

impl Notes {
    pub(crate) fn new(collection: Collection) -> Self {
        Self { collection, turns: NoteTurns::new(POOL_SIZE as usize / 2) }
    }
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let answer_by = self.collection.deployment.answer_by();
        let _turn = self.turns.wait(&self.collection.deployment.clock, answer_by).await;
        let (found, _) = self.collection.get(name, answer_by).await?;
        found.map(|stored| note_of(name, stored)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let expected = expected.map(|note| note.version.as_str());
        let answer_by = self.collection.deployment.answer_by();
        let _turn = self.turns.wait(&self.collection.deployment.clock, answer_by).await;
        let swapped = self.collection.swap(name, expected, text, Document::new(), answer_by).await?;
        Ok(matches!(swapped, Swapped::Written(..)))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let notes = self.collection.scan(prefix, Document::new()).map(|scanned| {
            let Scanned { key, stored, .. } = scanned?;
            let note = note_of(&key, stored?)?;
            Ok((key, note.text))
        });
        notes.boxed()
    }
}
