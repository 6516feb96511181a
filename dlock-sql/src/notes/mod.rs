//! Keeps notes as rows of the lock table. The key is the name and [`NOTE_MARK`], so a row policy for a prefix also
//! covers its notes.

mod requests;

use crate::dialect::Dialect;
use crate::lock_table::LockTable;
use crate::statements::reply::Row;
use crate::statements::{Arg, NOTE_MARK};
use async_trait::async_trait;
use dlock_core::__private::{Batcher, Batching, with_texts};
use dlock_core::backend::{Note, NoteScan, NoteStore, NoteSwap, SkippedTexts, random_id};
use dlock_core::{Clock, Effect, Error, ErrorKind, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use requests::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// With notes of the largest size, a statement then has about a megabyte.
const MOST_IN_A_BATCH: usize = 100;

#[derive(Debug)]
pub(crate) struct Notes<DB: Dialect> {
    table: Arc<LockTable<DB>>,
    reads: Batcher<LockTable<DB>, Read>,
    inserts: Batcher<LockTable<DB>, Write>,
    updates: Batcher<LockTable<DB>, Write>,
}

impl<DB: Dialect> Notes<DB> {
    pub(crate) fn new(table: &Arc<LockTable<DB>>) -> Self {
        let size = |table: &LockTable<DB>| if table.updates_many.load(Ordering::Relaxed) { MOST_IN_A_BATCH } else { 1 };
        Self {
            table: table.clone(),
            reads: Batcher::new(table, Clock::system(), size),
            inserts: Batcher::new(table, Clock::system(), size),
            updates: Batcher::new(table, Clock::system(), size),
        }
    }

    fn row(&self, name: &LockKey) -> Read {
        Read { key: format!("{name}{NOTE_MARK}"), answer_by: self.table.connections.limit(Moment::MAX) }
    }
}

#[async_trait]
impl<DB: Dialect> NoteStore for Notes<DB> {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let stored = self.reads.send(self.row(name), Batching::Welcome).await;
        let Some((version, text)) = stored.map_err(|error| error.with_effect(Effect::NotApplied))? else {
            return Ok(None);
        };
        Ok(Some(Note::new(checked(name, text)?, version.to_string())))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        Ok(self.swap_note_versioned(name, expected, text).await?.is_written())
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        // No row has a version that is no number.
        let Ok(expected) = expected.map(|note| note.version.parse::<i64>()).transpose() else {
            return Ok(NoteSwap::Conflict);
        };
        let write = Write { row: self.row(name), expected, next: random_id().cast_signed(), text: text.to_owned() };
        let batcher = if expected.is_some() { &self.updates } else { &self.inserts };
        let version = write.next.to_string();
        let is_written = match batcher.send(write.clone(), Batching::Welcome).await? {
            Some(is_written) => is_written,
            None => write.alone(&self.table).await?,
        };
        Ok(NoteSwap::new(is_written, Some(version)))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let table = self.table.clone();
        let prefix = prefix.to_owned();
        let notes = async move {
            let sql = format!("{} AND l.key LIKE '%{NOTE_MARK}'", table.sql.scan_notes);
            let args = [Arg::Key(prefix.as_bytes()), Arg::Key(skipped.part_of_name().as_bytes())];
            let reply = table.run(&sql, &args, Moment::MAX).await?;
            Ok::<_, Error>(stream::iter(reply.rows.into_iter().filter_map(listed)))
        };
        stream::once(notes).try_flatten().boxed()
    }
}

fn listed(row: Row) -> Option<Result<(LockKey, Option<String>)>> {
    let name = LockKey::new(String::from_utf8(row.key?).ok()?.strip_suffix(NOTE_MARK)?).ok()?;
    Some(row.record.map(|text| checked(&name, text)).transpose().map(|text| (name, text)))
}

fn checked(name: &LockKey, text: String) -> Result<String> {
    if (1..=Note::MAX_BYTES).contains(&text.len()) && !text.bytes().any(|byte| byte.is_ascii_control()) {
        return Ok(text);
    }
    Err(Error::new(
        ErrorKind::Corrupt,
        format!("the metadata row of {name} contains unexpected data; delete it if it is not needed"),
    ))
}
