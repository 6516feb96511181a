//! Notes with an injected bug.

use super::{Backend, Flaw};
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore, NoteSwap, Request};
use dlock_core::{Effect, LockKey, Result};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, future};
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Backend {
    fn sound_notes(&self) -> &dyn NoteStore {
        self.inner.notes().unwrap()
    }
}

#[async_trait]
impl NoteStore for Backend {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let mut name = self.key(name);
        if self.has(Flaw::DroppedNoteReadMixesReplies) {
            name = self.unread_note.lock().unwrap().get_or_insert(name).clone();
        }
        if let Some(cached) = self.cached_notes.lock().unwrap().get(&name) {
            return Ok(cached.clone());
        }
        let found = self.sound_notes().read_note(&name).await;
        if let (Some(Flaw::NotesAreCached), Ok(found)) = (self.flaw, &found) {
            self.cached_notes.lock().unwrap().insert(name.clone(), found.clone());
        }
        self.unread_note.lock().unwrap().take();
        let is_gone = match self.flaw {
            Some(Flaw::FailedNoteReadFindsNothing) => found.is_err(),
            Some(Flaw::RestartLosesNotes) => self.restarts.load(Ordering::SeqCst) > 0,
            Some(Flaw::NotesBelongToTheirClient) => self.own.lock().unwrap().is_empty(),
            Some(Flaw::NoteExpiresWithItsLock) => !self.inner.inspect(&name).await?.is_held(),
            _ => self.store.has_removed_note(&name),
        };
        if self.has(Flaw::VersionedSwapReadsBack) {
            return Ok(found?.map(|note| Note::new(&note.text, &note.text)));
        }
        if is_gone { Ok(None) } else { found }
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        if let Err(refusal) = self.store.check_refusal() {
            return if self.has(Flaw::RefusedNoteIsWritten) { Ok(true) } else { Err(refusal) };
        }
        let notes = self.sound_notes();
        let name = &self.key(name);
        let mut expected = expected.cloned();
        let folded = |note: &Option<Note>| note.as_ref().map(|note| note.text.to_lowercase());
        let ignores_condition = match self.flaw {
            Some(Flaw::NoteCreationOverwrites) => expected.is_none(),
            Some(Flaw::MissingNoteMatchesAny) => notes.read_note(name).await?.is_none(),
            Some(Flaw::NotesComparedWithoutCase) => folded(&notes.read_note(name).await?) == folded(&expected),
            Some(Flaw::NoteReadThenWritten) => notes.read_note(name).await? == expected,
            _ => false,
        };
        if ignores_condition {
            self.inner.clock().sleep(Duration::from_millis(1)).await;
            expected = notes.read_note(name).await?;
        }
        if self.has(Flaw::NoteInThePlaceOfItsLock) {
            let _ = self.inner.try_acquire(&Request::new(name.clone())).await?;
        }
        let text = if self.has(Flaw::NotesCutAt4K) { text.get(..4096).unwrap_or(text) } else { text };
        self.cached_notes.lock().unwrap().remove(name);
        match notes.swap_note(name, expected.as_ref(), text).await {
            Ok(true) if self.has(Flaw::WrittenNotesAreCached) => {
                let written = notes.read_note(name).await?;
                self.cached_notes.lock().unwrap().insert(name.clone(), written);
                Ok(true)
            }
            Err(error) if self.has(Flaw::NoteNeverInDoubt) => Err(error.with_effect(Effect::NotApplied)),
            Err(_) if self.has(Flaw::NoteSwapIsResent) => notes.swap_note(name, expected.as_ref(), text).await,
            swapped => swapped,
        }
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        let is_written = self.swap_note(name, expected, text).await?;
        let note = if self.has(Flaw::VersionedSwapReadsBack) { self.read_note(name).await? } else { None };
        Ok(NoteSwap::new(is_written, note.map(|note| note.version)))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let prefix = if self.has(Flaw::ListPrefixIsAPattern) { prefix.trim_end_matches('%') } else { prefix };
        let all = self.sound_notes().list_notes(prefix);
        match self.flaw {
            Some(Flaw::ListEndsAtOneMegabyte) => all.take((1 << 20) / Note::MAX_BYTES).boxed(),
            Some(Flaw::FailedNoteListIsEmpty) => all.take_while(|note| future::ready(note.is_ok())).boxed(),
            _ => all,
        }
    }
}
