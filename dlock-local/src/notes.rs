//! [`Notes`]: the table `notes`, which the first note creates. Clients that don't know the table ignore it.

use crate::error::JobResult;
use crate::lock_file::LockFile;
use async_trait::async_trait;
use dlock_core::__private::with_texts;
use dlock_core::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use dlock_core::{LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use rusqlite::Connection;
use std::sync::Arc;
use std::time::Duration;

/// How long a call waits for other processes and for the disk.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// A name, and its text unless that was skipped.
type Row = (String, Option<Vec<u8>>);

#[derive(Clone, Debug)]
pub(crate) struct Notes(pub(crate) Arc<LockFile>);

impl Notes {
    fn deadline(&self) -> Moment {
        self.0.clock.now() + TIME_LIMIT
    }

    /// Returns the names and the texts of the rows that match `condition`.
    async fn select(self, condition: &'static str, argument: String, skipped: SkippedTexts) -> Result<Vec<Row>> {
        let select = move |_: &LockFile, connection: &mut Connection| {
            if !connection.prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = 'notes'")?.exists([])? {
                return Ok(Vec::new());
            }
            let text = "CASE WHEN instr(name, ?2) = 0 THEN CAST(text AS BLOB) END";
            let mut statement =
                connection.prepare_cached(&format!("SELECT name, {text} FROM notes WHERE {condition}"))?;
            let rows = statement.query_map([argument.as_str(), skipped.part_of_name()], |row| row.try_into())?;
            Ok(rows.collect::<rusqlite::Result<_>>()?)
        };
        self.0.run(self.deadline(), select).await
    }
}

/// Makes `write` wait for the disk. A power failure ends all locks anyway, but a lost note would repeat a job.
fn durably<T>(connection: &Connection, write: impl FnOnce() -> rusqlite::Result<T>) -> JobResult<T> {
    let usual: i64 = connection.pragma_query_value(None, "synchronous", |row| row.get(0))?;
    // On macOS, only `fullfsync` empties the disk's cache.
    connection.execute_batch("PRAGMA synchronous = full; PRAGMA fullfsync = on")?;
    let written = write();
    // If this fails, later writes are only slower.
    let _ = connection.execute_batch(&format!("PRAGMA synchronous = {usual}; PRAGMA fullfsync = off"));
    Ok(written?)
}

fn swap(connection: &Connection, name: &str, expected: Option<&str>, text: &str) -> JobResult<bool> {
    connection.execute_batch("CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, text TEXT NOT NULL) STRICT")?;
    let write = || match expected {
        Some(expected) => {
            connection.execute("UPDATE notes SET text = ?2 WHERE name = ?1 AND text = ?3", [name, text, expected])
        }
        None => {
            connection.execute("INSERT INTO notes (name, text) VALUES (?1, ?2) ON CONFLICT DO NOTHING", [name, text])
        }
    };
    Ok(durably(connection, write)? > 0)
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let rows = self.clone().select("name = ?1", name.as_str().to_owned(), SkippedTexts::None).await?;
        rows.into_iter().find_map(|(_, text)| text).map(|text| Note::decode(name, &text, "")).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let name = name.clone();
        let expected = expected.map(|note| note.text.clone());
        let text = text.to_owned();
        let swap = move |_: &LockFile, connection: &mut Connection| {
            swap(connection, name.as_str(), expected.as_deref(), &text)
        };
        self.0.write(self.deadline(), swap, |is_swapped| *is_swapped).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let decode = |(name, text): Row| {
            let name = LockKey::new(name)?;
            let note = text.map(|text| Note::decode(&name, &text, "")).transpose()?;
            Ok((name, note.map(|note| note.text)))
        };
        let rows = self.clone().select("substr(name, 1, length(?1)) = ?1", prefix.to_owned(), skipped);
        stream::once(rows).map_ok(move |rows| stream::iter(rows).map(decode)).try_flatten().boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_writes_of_notes_wait_for_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let connection = crate::schema::open(&folder.path().join("locks.db")).unwrap();
        assert!(swap(&connection, "a", None, "1").unwrap());
        let trigger = "CREATE TEMP TABLE seen (level);
            CREATE TEMP TRIGGER see AFTER UPDATE ON notes BEGIN INSERT INTO seen SELECT * FROM pragma_synchronous; END";
        connection.execute_batch(trigger).unwrap();
        assert!(swap(&connection, "a", Some("1"), "2").unwrap());
        let levels = connection.query_row("SELECT * FROM seen, pragma_synchronous", [], |row| row.try_into());
        assert_eq!(levels, Ok((2, 1)), "`full` during the write, and `normal` afterwards");
    }
}
