//! [`Memory`]: locks within one process.

use crate::backend::{Note, NoteStore};
use crate::record::{Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome, WaiterNotifier};
use crate::types::mutex::locked;
use crate::{
    Capabilities, Clock, HolderId, InspectFields, Lifetime, LockKey, Moment, Result, TokenSurvives, Ttl, TtlRange, Wake,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock, Mutex};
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
        death_seen_within: None,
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
        Self::with_store(MemoryStore { clock, table: Arc::default(), notifier: WaiterNotifier::default() })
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

#[doc(hidden)]
#[deprecated(note = "use `MemoryStore`")]
pub type Store = MemoryStore;

#[derive(Debug, Default)]
struct Table {
    /// The version and the encoded record of each lock in use.
    records: BTreeMap<LockKey, (u64, Vec<u8>)>,
    notes: BTreeMap<LockKey, String>,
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

    fn snapshot(&self, key: &LockKey) -> Result<Snapshot<u64>> {
        let found = self.records.get(key).map(|(version, record)| (*version, record));
        let mut snapshot = Snapshot::decode(found, None)?;
        if snapshot.version.is_none() {
            snapshot.record.last_token = self.last_removed;
        }
        Ok(snapshot)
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

    fn notifier(&self) -> WaiterNotifier {
        self.notifier.clone()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, _answer_by: Moment) -> Result<Snapshot<u64>> {
        locked(&self.table).snapshot(key)
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        let Change { key, next, .. } = change;
        let mut table = locked(&self.table);
        let version = table.records.get(key).map(|(version, _)| *version);
        // A client that was paused before this write may have an outdated token (rule E2).
        let is_outdated = version.is_none() && !next.is_idle() && next.first_token() <= table.last_removed;
        if version != change.expected || is_outdated {
            return Ok(SwapOutcome::Conflict(Some(table.snapshot(key)?)));
        }
        let version = if next.is_idle() {
            table.records.remove(key);
            table.last_removed = table.last_removed.max(next.last_token);
            None
        } else {
            Some(table.put(key, next.encode().into_bytes()))
        };
        Ok(SwapOutcome::Written { version, reading: None })
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        // The waiter is notified when it gets the lock, so polling is not needed.
        self.clock.sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        let table = locked(&self.table);
        let keys = table.records.keys().filter(|key| key.as_str().starts_with(prefix));
        let found = keys.map(|key| Ok((key.clone(), table.snapshot(key)?))).collect::<Vec<_>>();
        futures_util::stream::iter(found).boxed()
    }
}

#[async_trait]
impl NoteStore for MemoryStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        Ok(locked(&self.table).notes.get(name).map(|text| Note::new(text, "")))
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let notes = &mut locked(&self.table).notes;
        let is_expected = notes.get(name) == expected.map(|note| &note.text);
        if is_expected {
            notes.insert(name.clone(), text.to_owned());
        }
        Ok(is_expected)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let mut notes = locked(&self.table).notes.clone();
        notes.retain(|name, _| name.as_str().starts_with(prefix));
        futures_util::stream::iter(notes).map(Ok).boxed()
    }
}
