//! [`Memory`]: locks within one process.

use crate::backend::{Note, NoteStore, NoteSwap};
use crate::record::{Change, ClockReading, Record, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier};
use crate::types::mutex::locked;
use crate::{
    Capabilities, Clock, Error, ErrorKind, HolderId, InspectFields, Lifetime, LockKey, Moment, Result, TokenSurvives,
    Ttl, TtlRange, Wake,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::Duration;

/// Locks within one process, for example for tests. Clones refer to the same client.
pub type Memory = RecordBackend<MemoryStore>;

static NAMED: LazyLock<Mutex<HashMap<String, Memory>>> = LazyLock::new(Mutex::default);

impl RecordBackend<MemoryStore> {
    /// The capabilities of this backend.
    pub const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_millis(10), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Lease,
        expires_after_ttls: 1,
        lateness: Duration::from_millis(50),
        // The store ends with its process.
        death_seen_within: Some(Duration::ZERO),
        token_survives: TokenSurvives { restart: false, data_loss: true },
        leases_survive_restart: false,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
    };

    /// Creates a new, empty store.
    pub fn new() -> Self {
        Self::with_clock(Clock::system())
    }

    /// Creates a new, empty store that uses this clock.
    pub fn with_clock(clock: Clock) -> Self {
        Self::with_store(MemoryStore { clock, table: Arc::default(), notifier: WaiterNotifier::with_holders() })
    }

    /// Returns the store with this name, which all callers in this process share.
    pub fn named(name: &str) -> Self {
        locked(&NAMED).entry(name.to_owned()).or_default().clone()
    }

    /// Creates another client of the same store.
    #[must_use]
    pub fn another_client(&self) -> Self {
        Self::with_store(self.store().clone())
    }

    /// Takes a lock from all its holders, which notice it immediately. `key` includes the client's prefix. Returns
    /// `false` if the lock was not held.
    pub fn lose(&self, key: &str) -> bool {
        let MemoryStore { clock, table, notifier } = self.store();
        let Ok(key) = LockKey::new(key) else { return false };
        let mut table = locked(table);
        let Ok(Snapshot { mut record, version: Some(_), .. }) = table.snapshot(&key) else { return false };
        let holders = std::mem::take(&mut record.holders);
        holders.iter().for_each(|holder| notifier.revoke(&holder.entry.id, clock.now()));
        table.write(&key, &record);
        notifier.notify_all();
        !holders.is_empty()
    }

    /// Switches the store off or on, for all its clients. It keeps its data. While it is off, calls fail with
    /// [`Unavailable`](ErrorKind::Unavailable) after their retries, which a short `op_timeout` ends soon.
    pub fn set_available(&self, is_available: bool) {
        locked(&self.store().table).is_off = !is_available;
        self.store().notifier.notify_all();
    }

    /// Returns `true` if no lock has a holder or a waiter.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of locks that have a holder or a waiter.
    pub fn len(&self) -> usize {
        locked(&self.store().table).records.len()
    }
}

impl Default for RecordBackend<MemoryStore> {
    fn default() -> Self {
        Self::new()
    }
}

/// The records of [`Memory`], which all clones share.
#[derive(Clone, Debug)]
pub struct MemoryStore {
    clock: Clock,
    table: Arc<Mutex<Table>>,
    notifier: WaiterNotifier,
}

#[derive(Debug, Default)]
struct Table {
    /// The version and the encoded record of each lock in use.
    records: BTreeMap<LockKey, (u64, Vec<u8>)>,
    notes: BTreeMap<LockKey, String>,
    is_off: bool,
    last_version: u64,
    /// The largest fencing token of all removed records.
    last_removed: u64,
}

impl Table {
    fn put(&mut self, key: &LockKey, record: Vec<u8>) -> u64 {
        self.last_version += 1;
        self.records.insert(key.clone(), (self.last_version, record));
        self.last_version
    }

    /// Returns the new version, or `None` for an idle record, which is removed.
    fn write(&mut self, key: &LockKey, record: &Record) -> Option<u64> {
        if !record.is_idle() {
            return Some(self.put(key, record.encode().into_bytes()));
        }
        self.records.remove(key);
        self.last_removed = self.last_removed.max(record.last_token);
        None
    }

    fn snapshot(&self, key: &LockKey) -> Result<Snapshot<u64>> {
        let found = self.records.get(key).map(|(version, record)| (*version, record));
        let mut snapshot = Snapshot::decode(found, None)?;
        if snapshot.version.is_none() {
            snapshot.record.last_token = self.last_removed;
        }
        Ok(snapshot)
    }
}

impl MemoryStore {
    fn reach(&self) -> Result<MutexGuard<'_, Table>> {
        let table = Some(locked(&self.table)).filter(|table| !table.is_off);
        table.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the store is switched off"))
    }

    fn listing<T: Send + 'static>(&self, list: impl FnOnce(&Table) -> Vec<Result<T>>) -> BoxStream<'static, Result<T>> {
        futures_util::stream::iter(self.reach().map_or_else(|error| vec![Err(error)], |table| list(&table))).boxed()
    }
}

/// Helpers for tests that inspect or corrupt records.
impl MemoryStore {
    /// Stores arbitrary bytes under a key, even if they are not a valid record.
    pub fn put_bytes(&self, key: &LockKey, bytes: &[u8]) {
        locked(&self.table).put(key, bytes.to_vec());
    }

    /// The encoded record of a key.
    pub fn bytes(&self, key: &LockKey) -> Option<Vec<u8>> {
        locked(&self.table).records.get(key).map(|(_, bytes)| bytes.clone())
    }

    /// Removes the record of a key, and forgets its last fencing token.
    pub fn purge(&self, key: &LockKey) {
        locked(&self.table).records.remove(key);
    }

    /// Removes all records.
    pub fn clear(&self) {
        locked(&self.table).records.clear();
    }
}

#[async_trait]
impl RecordStore for MemoryStore {
    type Version = u64;

    fn name(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        Memory::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.clock.clone()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&self.clock))
    }

    fn may_pause_grants(&self) -> bool {
        false
    }

    fn notifier(&self) -> WaiterNotifier {
        self.notifier.clone()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, _answer_by: Moment) -> Result<Snapshot<u64>> {
        self.reach()?.snapshot(key)
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        let Change { key, next, .. } = change;
        let mut table = self.reach()?;
        let version = table.records.get(key).map(|(version, _)| *version);
        // A client that was paused before this write may have an outdated token (rule E2).
        let is_outdated = version.is_none() && !next.is_idle() && next.first_token() <= table.last_removed;
        if version != change.expected || is_outdated {
            return Ok(SwapOutcome::Conflict(Some(table.snapshot(key)?)));
        }
        Ok(SwapOutcome::Written { version: table.write(key, next), reading: None })
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        // The waiter is notified when it gets the lock, so polling is not needed.
        self.clock.sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.listing(|table| {
            let keys = table.records.keys().filter(|key| key.as_str().starts_with(prefix));
            keys.map(|key| Ok((key.clone(), table.snapshot(key)?))).collect()
        })
    }
}

#[async_trait]
impl NoteStore for MemoryStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        Ok(self.reach()?.notes.get(name).map(|text| Note::new(text, "")))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let notes = &mut self.reach()?.notes;
        let is_expected = notes.get(name) == expected.map(|note| &note.text);
        if is_expected {
            notes.insert(name.clone(), text.to_owned());
        }
        Ok(is_expected)
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        Ok(NoteSwap::new(self.swap_note(name, expected, text).await?, Some(String::new())))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.listing(|table| {
            let notes = table.notes.iter().filter(|(name, _)| name.as_str().starts_with(prefix));
            notes.map(|(name, text)| Ok((name.clone(), text.clone()))).collect()
        })
    }
}
