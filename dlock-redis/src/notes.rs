//! Keeps each note in a key of its own, without an expiry.

use crate::connection::Connection;
use crate::listing::{Lister, READ_AT_ONCE};
use crate::protocol::call::{Call, Operation};
use async_trait::async_trait;
use dlock_core::__private::{scan_one_by_one, with_texts};
use dlock_core::backend::{Note, NoteScan, NoteStore, NoteSwap, SkippedTexts};
use dlock_core::{Effect, Error, ErrorKind, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use redis::Value;
use std::sync::Arc;

/// Begins the value of each stored note, so that no listing takes the note for a lock.
const MARK: &str = "note|";

#[derive(Clone, Debug)]
pub(crate) struct Notes {
    pub(crate) connection: Arc<Connection>,
    pub(crate) lister: Lister,
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        Ok(read(&self.connection, name).await?.map(|text| Note::new(text, "")))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let expected = expected.map(|note| format!("{MARK}{}", note.text)).unwrap_or_default();
        let operation = Operation::SwapNote { expected, value: format!("{MARK}{text}") };
        Ok(call(&self.connection, name, operation).await? != Value::Nil)
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        Ok(NoteSwap::new(self.swap_note(name, expected, text).await?, Some(String::new())))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let connection = self.connection.clone();
        let pages = self.lister.pages_of_names(prefix, true).map_ok(move |page| {
            let connection = connection.clone();
            scan_one_by_one(page.into_iter().map(|(name, _)| name), skipped, READ_AT_ONCE, move |name| {
                let connection = connection.clone();
                async move { read(&connection, &name).await.map_err(|error| error.during("list", Some(&name))) }
            })
        });
        pages.try_flatten().boxed()
    }
}

async fn read(connection: &Connection, name: &LockKey) -> Result<Option<String>> {
    let reply = call(connection, name, Operation::ReadNote).await;
    let Value::BulkString(value) = reply.map_err(|error| error.with_effect(Effect::NotApplied))? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&value).ok().and_then(|value| value.strip_prefix(MARK));
    Ok(Some(text.ok_or_else(not_a_note)?.to_owned()))
}

async fn call(connection: &Connection, name: &LockKey, operation: Operation) -> Result<Value> {
    let reply = connection.call(Call::without_id(name, operation), Moment::MAX).await;
    reply.map_err(|error| if error.kind() == ErrorKind::Corrupt { not_a_note() } else { error })
}

fn not_a_note() -> Error {
    let message = "the key for this job history or metadata, which ends with a tab and `note`, has other data; \
                   delete it if it is not needed";
    Error::new(ErrorKind::Corrupt, message)
}
