//! The notes of the store with the optional parts.

use super::{Client, Flaw};
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteScan, NoteStore, NoteSwap, SkippedTexts, random_id};
use dlock_core::{LockKey, Result};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use std::future::ready;

impl Client {
    /// Returns the new version, or `None` after a conflict.
    fn write_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Option<String> {
        let mut server = self.request();
        if server.notes.get(name).map(|note| &note.version) != expected.map(|note| &note.version) {
            return None;
        }
        server.written_notes += 1;
        let version = if self.has(Flaw::NoteVersionsStartOver) { server.written_notes } else { random_id() };
        server.notes.insert(name.clone(), Note::new(text, version.to_string()));
        Some(version.to_string())
    }
}

#[async_trait]
impl NoteStore for Client {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        Ok(self.request().notes.get(name).cloned())
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        Ok(self.write_note(name, expected, text).is_some())
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        let mut expected = expected.cloned();
        if self.has(Flaw::VersionedSwapReadsThenWrites) && self.read_note(name).await? == expected {
            self.round_trip().await;
            expected = self.read_note(name).await?;
        }
        let Some(version) = self.write_note(name, expected.as_ref(), text) else { return Ok(NoteSwap::Conflict) };
        if self.has(Flaw::NoteVersionFromSecondRequest) {
            self.round_trip().await;
            return Ok(NoteSwap::Written(self.read_note(name).await?.map(|note| note.version)));
        }
        Ok(NoteSwap::Written(Some(version)))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let server = self.request();
        let notes = server.notes.iter().filter(|(name, _)| name.as_str().starts_with(prefix));
        stream::iter(Vec::from_iter(notes.map(|(name, note)| Ok((name.clone(), note.text.clone()))))).boxed()
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let drops_names = self.has(Flaw::ScanDropsSkippedNotes);
        let prefix = if self.has(Flaw::ScanPrefixIsAPattern) { prefix.trim_end_matches('%') } else { prefix };
        let notes = self.list_notes(prefix).map_ok(move |(name, text)| {
            let text = (!skipped.includes(&name)).then_some(text);
            (name, text)
        });
        notes.try_filter(move |(_, text)| ready(text.is_some() || !drops_names)).boxed()
    }
}
