//! Notes, as documents in the collection of the locks.

use crate::document::{Document, commit, first_id, id_of, key_of};
use crate::store::FirestoreStore;
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore, random_id};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::future::ready;

/// The start of a note's id. No lock's id has a space. The `~` sorts the notes behind the locks, so that a listing
/// reads no locks.
const MARK: &str = "~note ";
const NOTE: &str = "note";

fn note_of(name: &LockKey, document: &Document) -> Result<Note> {
    Note::decode(name, document.text(NOTE).unwrap_or_default().as_bytes(), &document.update_time)
}

#[async_trait]
impl NoteStore for FirestoreStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (found, _) = self.get(&self.name(&format!("{MARK}{}", id_of(name))), self.default_answer_by()).await?;
        found.map(|document| note_of(name, &document)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let answer_by = self.default_answer_by();
        self.check_once(answer_by).await?;
        let name = self.name(&format!("{MARK}{}", id_of(name)));
        let body = commit(&name, expected.map(|note| &*note.version), random_id(), NOTE, text);
        self.try_commit(&body, answer_by).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let documents = self.documents(format!("{MARK}{}", first_id(prefix)));
        let prefix = prefix.to_owned();
        let note = move |document: Document| {
            let name = key_of(document.id().strip_prefix(MARK)?).filter(|name| name.as_str().starts_with(&prefix))?;
            Some(note_of(&name, &document).map(|note| (name, note.text)))
        };
        documents.try_filter_map(move |(document, _)| ready(note(document).transpose())).boxed()
    }
}
