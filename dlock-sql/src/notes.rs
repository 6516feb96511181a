//! Keeps notes as rows of the lock table. The key is the name and [`NOTE_MARK`], so a row policy for a prefix also covers its notes.

use crate::columns::Columns;
use crate::dialect::Dialect;
use crate::error::no_row;
use crate::lock_table::LockTable;
use crate::reply::Row;
use crate::statements::{Arg, NOTE_MARK};
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore, random_id};
use dlock_core::{Clock, Error, ErrorKind, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Notes<DB: Dialect>(pub(crate) Arc<LockTable<DB>>);

#[async_trait]
impl<DB: Dialect> NoteStore for Notes<DB> {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let key = format!("{name}{NOTE_MARK}");
        let answer_by = self.0.connections.limit(Moment::MAX);
        let _turn = self.0.note_turns.wait(&Clock::system(), answer_by).await;
        let mut reply = self.0.run(&self.0.sql.read, &[Arg::Key(key.as_bytes())], answer_by).await?;
        let Row { version: Some(version), record: Some(text), .. } = reply.rows.pop().ok_or_else(no_row)? else {
            return Ok(None);
        };
        Ok(Some(Note::new(checked(name, text)?, version.to_string())))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let key = format!("{name}{NOTE_MARK}");
        let columns = Columns::default();
        let mut args = columns.args(random_id().cast_signed(), text, &key);
        args.extend([Arg::Int(expected.and_then(|note| note.version.parse().ok())), Arg::Text("[]")]);
        let statement = if expected.is_some() { &self.0.sql.update } else { &self.0.sql.insert };
        let answer_by = self.0.connections.limit(Moment::MAX);
        let turn = self.0.note_turns.wait(&Clock::system(), answer_by).await;
        let reply = self.0.write(statement, &args, answer_by).await?;
        drop(turn);
        if reply.affected == 0 && reply.rows.is_empty() {
            // On a read-only MySQL server, the update matches no row. Only a read reports that.
            self.read_note(name).await?;
        }
        Ok(reply.affected > 0)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let table = self.0.clone();
        let prefix = prefix.to_owned();
        let notes = async move {
            let sql = format!("{} AND l.key LIKE '%{NOTE_MARK}'", table.sql.scan_notes);
            let reply = table.run(&sql, &[Arg::Key(prefix.as_bytes())], Moment::MAX).await?;
            Ok::<_, Error>(stream::iter(reply.rows.into_iter().filter_map(listed)))
        };
        stream::once(notes).try_flatten().boxed()
    }
}

fn listed(row: Row) -> Option<Result<(LockKey, String)>> {
    let name = LockKey::new(String::from_utf8(row.key?).ok()?.strip_suffix(NOTE_MARK)?).ok()?;
    Some(checked(&name, row.record?).map(|text| (name, text)))
}

fn checked(name: &LockKey, text: String) -> Result<String> {
    if (1..=Note::MAX_BYTES).contains(&text.len()) && !text.bytes().any(|byte| byte.is_ascii_control()) {
        return Ok(text);
    }
    Err(Error::new(
        ErrorKind::Corrupt,
        format!("the row of the note {name} has other data; delete it if it is not needed"),
    ))
}
