//! [`Folder`]: keeps one JSON file per lock, and one per note.
//!
//! Writes are not flushed to the disk, so a power cut can undo them or leave a damaged file.

use async_trait::async_trait;
use dlock_core::backend::record::{Change, ClockReading, Purger, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::backend::{Capabilities, InspectFields, Note, NoteStore, TokenSurvives, TtlRange, Wake, random_id};
use dlock_core::{Clock, Effect, Error, ErrorKind, HolderId, LockKey, LocksBuilder, Moment, Result, StoreUrl, Ttl};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Semaphore;

/// How often a waiter reads the record.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The most file operations in flight. Each takes a thread and up to two open files.
const IN_FLIGHT: usize = 32;

/// Locks and notes have separate subfolders, so that no key can reach a note.
pub(crate) const LOCKS: &str = "keys";
const NOTES: &str = "notes";

/// A backend that keeps its locks in a folder.
pub type FolderBackend = RecordBackend<Folder>;

/// A record store that keeps its records in a folder.
// This store has no secret. If yours has a URL or a driver's options, write `Debug` by hand.
#[derive(Clone, Debug)]
pub struct Folder {
    root: PathBuf,
    slots: Arc<Semaphore>,
    /// Purging ends when this value is dropped.
    purger: Purger,
}

/// The content of a lock's or a note's file.
#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) key: String,
    /// A random number that changes with each write, so that a key never has the same version twice.
    pub(crate) version: u64,
    pub(crate) record: String,
    /// The time of the last write, which purging needs. A file without it is not purged.
    pub(crate) written: Option<SystemTime>,
}

impl Row {
    fn new(key: &LockKey, record: String) -> Self {
        Self { key: key.to_string(), version: random_id(), record, written: Some(SystemTime::now()) }
    }

    fn snapshot(row: Option<Self>) -> Result<Snapshot<u64>> {
        // The second argument is `None`, because dlock reads this store's clock through `read_clock`.
        Snapshot::decode(row.map(|row| (row.version, row.record)), None)
    }
}

impl Folder {
    /// Creates a store that keeps its locks in a folder. The folder must exist, and must be on a local disk.
    pub fn open(folder: impl AsRef<Path>) -> Result<Self> {
        let root = folder.as_ref().canonicalize().map_err(failed)?;
        Ok(Self { root, slots: Arc::new(Semaphore::new(IN_FLIGHT)), purger: Purger::default() })
    }

    /// Purges in the background if the URL has `purge_after`.
    pub fn with_purging(self, url: &StoreUrl) -> Result<Self> {
        // The task's copy of the store does not contain the new purger. Otherwise, the task would never end.
        let purger = Purger::for_url(self.clone(), url)?;
        Ok(Self { purger, ..self })
    }

    /// Returns the path of a key's file. The name contains the key's bytes in hexadecimal. Long names are split across
    /// nested folders, because file systems limit the length of file names.
    pub(crate) fn path(&self, kind: &str, key: &LockKey) -> PathBuf {
        let digits: String = key.as_str().bytes().map(|byte| format!("{byte:02x}")).collect();
        let parts = digits.as_bytes().chunks(200).map(|part| String::from_utf8_lossy(part).into_owned());
        let path: PathBuf = parts.collect();
        self.root.join(kind).join(path).with_extension("json")
    }

    /// Like [`Self::blocking_until`], for the calls that get no time limit.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.blocking_until(Clock::system().now() + LocksBuilder::OP_TIMEOUT, work).await
    }

    /// Runs `work` on a separate thread, because file operations block. Fails if it can't begin before `answer_by`.
    async fn blocking_until<T: Send + 'static>(
        &self,
        answer_by: Moment,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Some(Ok(slot)) = Clock::system().timeout_at(answer_by, self.slots.clone().acquire_owned()).await else {
            return Err(Error::new(ErrorKind::Unavailable, "earlier file operations have not ended; check the disk"));
        };
        let this = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            work(&this)
        });
        done.await.map_err(|error| {
            let error = Error::new(ErrorKind::Closed, "the runtime ended").with_source(error);
            error.with_effect(Effect::Unknown)
        })?
    }

    /// Prevents other processes from writing the record until the returned file is dropped.
    pub(crate) fn lock(&self, path: &Path, answer_by: Moment) -> Result<File> {
        fs::create_dir_all(path.parent().unwrap_or(&self.root)).map_err(failed)?;
        let file = File::create(path.with_extension("lock")).map_err(failed)?;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::Error(error)) => return Err(failed(error)),
                Err(TryLockError::WouldBlock) if Clock::system().now() < answer_by => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Err(TryLockError::WouldBlock) => {
                    let message = format!("another process keeps {} locked", path.display());
                    return Err(Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied));
                }
            }
        }
    }

    /// Lists the locks or the notes whose names begin with `prefix`.
    pub(crate) fn rows(&self, kind: &'static str, prefix: &str) -> BoxStream<'static, Result<Row>> {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let rows = async move {
            let rows = this.blocking(move |this| {
                let rows =
                    files(this.root.join(kind)).map_err(failed)?.into_iter().filter_map(|path| read(&path).transpose());
                // A damaged file becomes an error entry in the list, so that the other files are still listed.
                Ok(rows.filter(|row| row.as_ref().map_or(true, |row| row.key.starts_with(&prefix))).collect())
            });
            futures_util::stream::iter(rows.await.unwrap_or_else(|error| vec![Err(error)]))
        };
        futures_util::stream::once(rows).flatten().boxed()
    }

    /// Removes a lock's record, whatever its version is. The suite's `Fault::Purge` needs this.
    pub async fn purge(&self, key: &LockKey) -> Result<()> {
        let path = self.path(LOCKS, key);
        self.blocking(move |this| {
            let _lock = this.lock(&path, Clock::system().now() + LocksBuilder::OP_TIMEOUT)?;
            fs::remove_file(&path).map_err(failed)
        })
        .await
    }
}

pub(crate) fn read(path: &Path) -> Result<Option<Row>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(failed)?,
    };
    let corrupt = |error| Error::new(ErrorKind::Corrupt, format!("can't read {}", path.display())).with_source(error);
    serde_json::from_slice(&bytes).map(Some).map_err(corrupt)
}

/// Replaces a file atomically. The caller holds the file's lock.
fn write(path: &Path, row: &Row) -> Result<()> {
    let text = serde_json::to_vec(row).map_err(|error| failed(error.into()))?;
    let draft = path.with_extension("draft");
    fs::write(&draft, text).and_then(|()| fs::rename(&draft, path)).map_err(failed)
}

/// Returns the paths of all records in a folder and its subfolders.
fn files(folder: PathBuf) -> io::Result<Vec<PathBuf>> {
    let mut folders = vec![folder];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        let entries = match fs::read_dir(folder) {
            // The first write creates the folder.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "json") {
                files.push(path);
            }
        }
    }
    Ok(files)
}

/// Only `Unavailable` counts as an outage, and waiting does not help against a missing permission.
pub(crate) fn failed(error: io::Error) -> Error {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let kind = if is_denied { ErrorKind::Unauthorized } else { ErrorKind::Unavailable };
    Error::new(kind, "can't use the folder of locks").with_source(error)
}

#[async_trait]
impl RecordStore for Folder {
    type Version = u64;

    fn name(&self) -> &'static str {
        "folder"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            shared: true,
            permits: true,
            fifo: true,
            wake: Wake::Poll(POLL_INTERVAL),
            ttl: TtlRange { min: Duration::from_millis(100), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
            lateness: Duration::from_millis(100),
            token_survives: TokenSurvives { restart: true, data_loss: true },
            leases_survive_restart: true,
            fence_floor: true,
            shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
            ..Capabilities::BASE
        }
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&Clock::system()))
    }

    async fn read(&self, key: &LockKey, _answer_by: Moment) -> Result<Snapshot<u64>> {
        // Reading needs no file lock, because writes replace the file atomically.
        let path = self.path(LOCKS, key);
        self.blocking(move |_| Row::snapshot(read(&path)?)).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        let path = self.path(LOCKS, &change.key);
        let change = change.clone();
        self.blocking_until(change.answer_by, move |this| {
            let _lock = this.lock(&path, change.answer_by)?;
            let present = read(&path)?;
            if present.as_ref().map(|row| row.version) != change.expected {
                return Ok(SwapOutcome::Conflict(Some(Row::snapshot(present)?)));
            }
            let row = Row::new(&change.key, change.next.encode());
            write(&path, &row)?;
            Ok(SwapOutcome::Written { version: Some(row.version), reading: None })
        })
        .await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        // The random factor spreads out the reads of many waiters.
        let interval = POLL_INTERVAL.mul_f64(rand::random_range(0.7..=1.0));
        Clock::system().sleep(at_most.min(interval)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        let lock = |row: Row| Ok((LockKey::new(&row.key)?, Row::snapshot(Some(row))?));
        self.rows(LOCKS, prefix).map(move |row| row.and_then(lock)).boxed()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.purger.stop();
        Ok(())
    }
}

#[async_trait]
impl NoteStore for Folder {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let path = self.path(NOTES, name);
        // The version is empty, because `swap_note` compares the text.
        self.blocking(move |_| Ok(read(&path)?.map(|row| Note::new(row.record, "")))).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let path = self.path(NOTES, name);
        let expected = expected.map(|note| note.text.clone());
        let row = Row::new(name, text.to_owned());
        self.blocking(move |this| {
            let _lock = this.lock(&path, Clock::system().now() + LocksBuilder::OP_TIMEOUT)?;
            if read(&path)?.map(|row| row.record) != expected {
                return Ok(false);
            }
            write(&path, &row).map(|()| true)
        })
        .await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.rows(NOTES, prefix).map(|row| row.and_then(|row| Ok((LockKey::new(&row.key)?, row.record)))).boxed()
    }
}
