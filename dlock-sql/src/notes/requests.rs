//! The reads and writes of notes that gather share statements, as those of locks do.

use crate::batch::outcome::{Versions, WriteOutcome, write_outcomes};
use crate::batch::{note_refusal, parts};
use crate::dialect::Dialect;
use crate::error::{driver_error, is_locked, no_row};
use crate::lock_table::LockTable;
use crate::statements::Arg;
use crate::statements::columns::Columns;
use crate::statements::reply::Row;
use crate::statements::rows::Fields;
use dlock_core::__private::Batchable;
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use futures_util::future::join_all;
use std::collections::HashMap;

/// The version and the text of a row, if it exists.
type Stored = Option<(i64, String)>;

#[derive(Clone)]
pub(super) struct Read {
    pub(super) key: String,
    pub(super) answer_by: Moment,
}

/// The writes of one batch are all insertions, or all updates.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) row: Read,
    pub(super) expected: Option<i64>,
    pub(super) next: i64,
    pub(super) text: String,
}

impl Read {
    fn fields(&self) -> Fields<'_> {
        Fields::named(&self.key)
    }

    async fn alone<DB: Dialect>(&self, table: &LockTable<DB>) -> Result<Stored> {
        let _turn = table.note_turns.wait(&Clock::system(), self.answer_by).await;
        let mut reply = table.run(&table.sql.read, &[Arg::Key(self.key.as_bytes())], self.answer_by).await?;
        let Row { version, record, .. } = reply.rows.pop().ok_or_else(no_row)?;
        Ok(version.zip(record))
    }
}

impl Write {
    fn fields(&self) -> Fields<'_> {
        Columns::default().into_row(&self.row.key, self.expected, self.next, self.text.clone())
    }

    pub(super) async fn alone<DB: Dialect>(&self, table: &LockTable<DB>) -> Result<bool> {
        let columns = Columns::default();
        let mut args = columns.args(self.next, &self.text, &self.row.key);
        args.extend([Arg::Int(self.expected), Arg::Text("[]")]);
        let statement = if self.expected.is_some() { &table.sql.update } else { &table.sql.insert };
        let turn = table.note_turns.wait(&Clock::system(), self.row.answer_by).await;
        let reply = table.write(statement, &args, self.row.answer_by).await?;
        drop(turn);
        if reply.affected == 0 && reply.rows.is_empty() {
            // On a read-only MySQL server, the update matches no row. Only a read reports that.
            self.row.alone(table).await?;
        }
        Ok(reply.affected > 0)
    }
}

async fn read_together<DB: Dialect>(table: &LockTable<DB>, reads: Vec<&Read>) -> Result<Vec<Stored>> {
    let answer_by = reads.iter().map(|read| read.answer_by).max().unwrap_or(Moment::MAX);
    let names = DB::rows(&Vec::from_iter(reads.iter().map(|read| read.fields())));
    let _turn = table.note_turns.wait(&Clock::system(), answer_by).await;
    let reply = table.run(&table.sql.read_many, &names.args(), answer_by).await;
    let reply = reply.inspect_err(|error| note_refusal(table, error))?;
    let rows: HashMap<_, _> = reply.rows.iter().map(|row| (row.key.as_deref(), row)).collect();
    let find = |read: &Read| rows.get(&Some(read.key.as_bytes())).map(|row| row.version.zip(row.record.clone()));
    reads.into_iter().map(|read| find(read).ok_or_else(no_row)).collect()
}

async fn write_together<DB: Dialect>(table: &LockTable<DB>, writes: &[Write]) -> Result<Vec<WriteOutcome>> {
    let answer_by = writes.iter().map(|write| write.row.answer_by).max().unwrap_or(Moment::MAX);
    let statement = if writes[0].expected.is_some() { &table.sql.update_many } else { &table.sql.insert_many };
    let rows = DB::rows(&Vec::from_iter(writes.iter().map(Write::fields)));
    let turn = table.note_turns.wait(&Clock::system(), answer_by).await;
    let reply = table.write(statement, &rows.args(), answer_by).await;
    drop(turn);
    let affected = match reply.inspect_err(|error| note_refusal(table, error)) {
        Ok(reply) => reply.affected,
        Err(error) if driver_error(&error).is_some_and(is_locked) => 0,
        Err(error) if !error.is_retryable() && error.effect() == Effect::NotApplied => {
            return Ok(vec![WriteOutcome::Skipped; writes.len()]);
        }
        Err(error) => return Err(error),
    };
    if affected >= writes.len() as u64 {
        return Ok(vec![WriteOutcome::Written; writes.len()]);
    }
    let reads = writes.iter().map(|write| &write.row).collect();
    let present = read_together(table, reads).await.map_err(|error| error.with_effect(Effect::Unknown))?;
    let versions_of = |(write, stored): (&Write, Stored)| Versions {
        expected: write.expected,
        next: write.next,
        present: stored.map(|(version, _)| version),
    };
    let rows: Vec<_> = writes.iter().zip(present).map(versions_of).collect();
    Ok(write_outcomes(&rows, affected))
}

async fn read_part<DB: Dialect>(table: &LockTable<DB>, reads: &[Read]) -> Vec<Result<Stored>> {
    if reads.len() > 1 {
        match read_together(table, reads.iter().collect()).await {
            Ok(found) => return found.into_iter().map(Ok).collect(),
            Err(error) if error.is_retryable() => return vec![Err(error); reads.len()],
            Err(_) => {}
        }
    }
    let alone: Vec<_> = reads.iter().map(|read| read.alone(table)).collect();
    join_all(alone).await
}

async fn write_part<DB: Dialect>(table: &LockTable<DB>, writes: &[Write]) -> Vec<Result<Option<bool>>> {
    if let [write] = writes {
        return vec![write.alone(table).await.map(Some)];
    }
    let reply = |outcome| match outcome {
        WriteOutcome::Written => Ok(Some(true)),
        WriteOutcome::Outdated => Ok(Some(false)),
        WriteOutcome::Skipped => Ok(None),
        WriteOutcome::Unknown => {
            let message = "another client has changed the job's history before this write was confirmed";
            Err(Error::new(ErrorKind::Unavailable, message).with_effect(Effect::Unknown))
        }
    };
    match write_together(table, writes).await {
        Ok(outcomes) => outcomes.into_iter().map(reply).collect(),
        Err(error) => vec![Err(error); writes.len()],
    }
}

impl<DB: Dialect> Batchable<LockTable<DB>> for Read {
    type Reply = Stored;

    fn answer_by(&self) -> Moment {
        self.answer_by
    }

    async fn send(table: &LockTable<DB>, reads: Vec<Self>) -> Vec<Result<Stored>> {
        let parts: Vec<_> = parts(table, &reads, Self::fields).into_iter().map(|part| read_part(table, part)).collect();
        join_all(parts).await.into_iter().flatten().collect()
    }
}

impl<DB: Dialect> Batchable<LockTable<DB>> for Write {
    /// `None` if the caller must send its write alone. The others then don't wait for its row.
    type Reply = Option<bool>;

    fn answer_by(&self) -> Moment {
        self.row.answer_by
    }

    async fn send(table: &LockTable<DB>, writes: Vec<Self>) -> Vec<Result<Option<bool>>> {
        let parts: Vec<_> =
            parts(table, &writes, Self::fields).into_iter().map(|part| write_part(table, part)).collect();
        join_all(parts).await.into_iter().flatten().collect()
    }
}
