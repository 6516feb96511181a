//! Keeps each note in a key of the bucket.
//!
//! A note's version is its sequence number and the id of the connection, because a server that has lost its last
//! messages reuses their numbers (rule E2).

use crate::messages::{Messages, SCAN_REQUESTS};
use crate::subjects::Subjects;
use async_trait::async_trait;
use dlock_core::__private::{scan_one_by_one, with_texts};
use dlock_core::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use dlock_core::{Effect, Error, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;

impl Messages {
    /// Returns the sequence number of the last message, and the note in it.
    async fn last_note(&self, name: &LockKey) -> Result<(u64, Option<Note>)> {
        let connection = self.connection.wait_until_connected(Moment::MAX).await?;
        let found = self.message(&self.settings.subjects.note(name), Moment::MAX).await;
        let found = found.map_err(|error| error.with_effect(Effect::NotApplied));
        let Some(message) = found.inspect_err(|error| self.doubt_server(error))? else { return Ok((0, None)) };
        let version = format!("{} {connection}", message.sequence);
        // `nats kv del` and `nats kv purge` write an empty message.
        let note = (!message.data.is_empty()).then(|| Note::decode(name, &message.data, version));
        Ok((message.sequence, note.transpose()?))
    }

    async fn write_note(&self, name: &LockKey, sequence: u64, text: &str) -> Result<bool> {
        let subjects = &self.settings.subjects;
        let answer_by = self.connection.clock.now() + self.settings.op_timeout;
        let error = match self.replace(&subjects.note(name), sequence, text, answer_by).await {
            Ok(written) => return Ok(written.is_some()),
            Err(error) => error,
        };
        self.doubt_server(&error);
        if error.effect() == Effect::NotApplied
            && let Ok((info, _)) = self.info(&json!({}), answer_by).await
        {
            info.config.check_for_notes(subjects)?;
        }
        Err(error)
    }
}

#[async_trait]
impl NoteStore for Messages {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        Ok(self.last_note(name).await?.1)
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let connection = self.connection.wait_until_connected(Moment::MAX).await?;
        let known = expected.map_or(Some(0), |note| {
            note.version.split_once(' ').filter(|(_, read_on)| *read_on == connection)?.0.parse().ok()
        });
        if let Some(sequence) = known
            && self.write_note(name, sequence, text).await?
        {
            return Ok(true);
        }
        // The client may have reconnected, or the last message may be a deletion.
        let (sequence, present) = self.last_note(name).await?;
        let is_unchanged = present.as_ref().map(|note| &note.text) == expected.map(|note| &note.text);
        Ok(is_unchanged && self.write_note(name, sequence, text).await?)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let scan = async move {
            let (subjects, _) = this.subjects(&this.settings.subjects.all_notes()).await?;
            let mut names: Vec<_> = subjects.iter().filter_map(|subject| Subjects::note_name(subject)).collect();
            names.retain(|name| name.as_str().starts_with(&prefix));
            Ok::<_, Error>(scan_one_by_one(names, skipped, SCAN_REQUESTS, move |name| {
                let this = this.clone();
                async move { Ok(this.read_note(&name).await?.map(|note| note.text)) }
            }))
        };
        stream::once(scan).try_flatten().boxed()
    }
}
