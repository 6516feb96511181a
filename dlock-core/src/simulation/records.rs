//! [`Records`]: a remote record store in memory, with batches and, in some runs, gates and inboxes.

use super::gates::GateLocks;
use super::network::Link;
use super::notes::Notes;
use super::rules::{Rule, Sighting};
use crate::backend::NoteStore;
use crate::memory::Memory;
use crate::record::gate::{Gates, Take};
use crate::record::{
    Change, ClockReading, Entry, Inboxes, Purge, Purger, Record, RecordStore, Snapshot, StoreTime, SwapOutcome,
    WaiterNotifier, WithInbox,
};
use crate::{Capabilities, Clock, Effect, Error, HolderId, LockKey, Mode, Moment, Result, Ttl, locked};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(super) const CLOCK_MARGIN_MILLIS: u64 = 200;
/// The time limit of the requests that get none from their caller.
const SCAN_LIMIT: Duration = Duration::from_secs(5);

pub(super) type Version = WithInbox<u64>;
type Rows = BoxStream<'static, Result<(LockKey, Snapshot<Version>)>>;

#[derive(Debug, Default)]
pub(super) struct Table {
    rows: BTreeMap<LockKey, (Version, Record)>,
    written: BTreeMap<LockKey, StoreTime>,
    /// The time of each row's last write without a gate.
    changed: BTreeMap<LockKey, StoreTime>,
    pub(super) gates: GateLocks,
    has_gates: bool,
    combines_reads: bool,
    has_inboxes: bool,
    /// The time of the present statement.
    now: StoreTime,
    /// The records that a purge has deleted, and whether each was still needed.
    pub(super) purged: Vec<(LockKey, bool)>,
    pub(super) sightings: Vec<Sighting>,
    last_version: u64,
    /// How far the store's clock is ahead.
    pub(super) clock_step: Duration,
    notifier: WaiterNotifier,
}

impl Table {
    /// The lock `ahead` was last used before the store's clock was set back by a day, so its tokens are ahead of that
    /// clock.
    pub(super) fn new(ahead: Option<&str>, has_gates: bool) -> Self {
        let mut table = Self { has_gates, combines_reads: has_gates || super::chance::one_in(2), ..Self::default() };
        table.has_inboxes = !super::chance::one_in(4);
        table.now = table.time_at(Moment::MIN);
        if let Some(key) = ahead {
            let last_token = (table.now + Ttl::MAX_DURATION).0;
            table.put(&LockKey::new(key).unwrap(), Record { last_token, ..Record::default() }, None);
        }
        table
    }

    fn time_at(&self, moment: Moment) -> StoreTime {
        StoreTime(1_800_000_000_000_000) + moment.since(Moment::MIN) + self.clock_step
    }

    /// When other clients may take over from each holder.
    pub(super) fn holders<'a>(&'a self, key: &LockKey) -> impl Iterator<Item = (&'a HolderId, Moment)> + use<'a> {
        let origin = self.time_at(Moment::MIN);
        let margin = Duration::from_millis(CLOCK_MARGIN_MILLIS);
        let holders = self.rows.get(key).into_iter().flat_map(|(_, record)| &record.holders);
        holders.map(move |holder| (&holder.entry.id, Moment::MIN + holder.expires.since(origin) + margin))
    }

    pub(super) fn has_entries(&self, key: &LockKey) -> bool {
        self.rows.get(key).is_some_and(|(_, record)| !record.is_idle())
    }

    /// Whether the lock has holders, and none of them has this label.
    pub(super) fn blocks(&self, key: &LockKey, label: &str, now: Moment) -> bool {
        let Some((_, record)) = self.rows.get(key) else { return false };
        let now = self.time_at(now);
        let margin = Duration::from_millis(CLOCK_MARGIN_MILLIS);
        let holders = || record.holders.iter().filter(|holder| now < holder.expires + margin);
        holders().next().is_some() && !holders().any(|holder| holder.entry.label.ends_with(label))
    }

    /// The labels of the holders and waiters that have not expired.
    pub(super) fn labels(&self, key: &LockKey, now: Moment) -> Vec<String> {
        let entries = self.rows.get(key).into_iter().flat_map(|(_, record)| record.entries());
        entries.filter(|(_, end)| self.time_at(now) < *end).map(|(entry, _)| entry.label.clone()).collect()
    }

    /// Whether the clock has stepped, and the record has an entry that has expired.
    pub(super) fn has_distrusted_entries(&self, key: &LockKey, now: Moment) -> bool {
        let mut entries = self.rows.get(key).into_iter().flat_map(|(_, record)| record.entries());
        self.has_stepped() && entries.any(|(_, end)| end <= self.time_at(now))
    }

    pub(super) fn has_stepped(&self) -> bool {
        !self.clock_step.is_zero()
    }

    /// If the client has seen a wrong time, it can't tell how long a record has been unused, so the record stays.
    fn delete(&mut self, key: &LockKey, version: &Version, is_misled: bool) -> bool {
        let Some((_, record)) = self.rows.get(key).filter(|(present, _)| present == version) else { return false };
        let last_end = record.entries().map(|(_, end)| end).max().unwrap_or_default();
        let unused_for = self.now.since(last_end.max(self.written[key])) + Duration::from_millis(CLOCK_MARGIN_MILLIS);
        let is_needed = match is_misled {
            true => self.now < last_end,
            false => unused_for < Purger::MIN_UNUSED || self.now.0 <= record.last_token,
        };
        self.purged.push((key.clone(), is_needed));
        !is_misled && self.rows.remove(key).is_some()
    }

    pub(super) fn row(&self, key: &LockKey) -> Option<(Version, Record)> {
        self.rows.get(key).cloned()
    }

    pub(super) fn take(&mut self, key: &LockKey, take: &Take, now: Moment) {
        self.now = self.time_at(now);
        let (version, record) = self.row(key).unwrap_or_default();
        let changed = self.changed.get(key).copied().unwrap_or_default();
        if version.inbox.is_empty()
            && let Some(next) = take.apply(&record, changed, self.now)
        {
            self.put_at_gate(key, next, None);
        }
    }

    pub(super) fn swap_at_gate(&mut self, change: &Change<Version>, kept: Option<&str>) -> Option<Version> {
        self.is_expected(change).then(|| self.put_at_gate(&change.key, change.next.clone(), kept))
    }

    fn is_expected(&self, change: &Change<Version>) -> bool {
        self.rows.get(&change.key).map(|(version, _)| version) == change.expected.as_ref()
    }

    fn put(&mut self, key: &LockKey, record: Record, kept: Option<&str>) -> Version {
        self.changed.insert(key.clone(), self.now);
        self.put_at_gate(key, record, kept)
    }

    /// A write may grant the lock only to entries that were ahead of all waiters that it leaves in the queue.
    fn check_order(&mut self, key: &LockKey, next: &Record) {
        let Some((_, before)) = self.rows.get(key) else { return };
        let place = |id: &HolderId| before.entries().position(|(entry, _)| entry.id == *id);
        // After a lost reply, one write can remove a request's expired lease or place, and add the request to the end
        // of the queue.
        let has_joined_again = |entry: &Entry| {
            before
                .entries()
                .any(|(earlier, end)| earlier.id == entry.id && earlier.since != entry.since && end <= self.now)
        };
        let stayed = next.queue.iter().filter(|waiter| !has_joined_again(&waiter.entry));
        let Some(first_waiter) = stayed.filter_map(|waiter| place(&waiter.entry.id)).min() else { return };
        let was_exclusive = before.holders.iter().any(|holder| holder.entry.mode == Mode::Exclusive);
        let overtaker = next.holders.iter().find(|holder| match place(&holder.entry.id) {
            Some(place) => place > first_waiter,
            // Parking and adopting replace an exclusive holder (rule P1).
            None => !(was_exclusive && holder.entry.mode == Mode::Exclusive),
        });
        let has_room = |mode: Mode| {
            let allows = |other: Mode| mode.is_compatible_with(other) && next.holders.len() < other.permits();
            allows(mode) && next.holders.iter().all(|holder| allows(holder.entry.mode))
        };
        if overtaker.is_some() || next.queue.iter().any(|waiter| has_room(waiter.entry.mode)) {
            let violation = overtaker.map(|holder| format!("{:?} got {key} ahead of a waiter", holder.entry.label));
            self.sightings.push(Sighting { rule: Rule::NobodyOvertakesAWaiter, violation });
        }
    }

    fn put_at_gate(&mut self, key: &LockKey, record: Record, kept: Option<&str>) -> Version {
        self.check_order(key, &record);
        self.changed.entry(key.clone()).or_insert(self.now);
        self.last_version += 1;
        self.written.insert(key.clone(), self.now);
        let version = Version::written(self.last_version, kept);
        self.rows.insert(key.clone(), (version.clone(), record));
        version
    }

    fn post(&mut self, key: &LockKey, text: String) -> Option<(Version, Record)> {
        self.rows.get_mut(key)?.0.inbox.push(text);
        self.changed.insert(key.clone(), self.now);
        self.sightings.push(Sighting { rule: Rule::PostsKeepTheRules, violation: None });
        self.row(key)
    }

    /// Returns the new version, unless the row has another version than expected.
    fn swap(&mut self, change: &Change<Version>, kept: Option<&str>) -> Option<Version> {
        self.is_expected(change).then(|| self.put(&change.key, change.next.clone(), kept))
    }
}

/// The connection of one client.
#[derive(Clone, Debug)]
pub(super) struct Records {
    pub(super) link: Link,
    pub(super) notes: Notes,
    pub(super) table: Arc<Mutex<Table>>,
    /// How far the clock of this connection's server is ahead.
    pub(super) clock_error: Duration,
    /// Whether the client drops the inbox, as a user's wrapper of the store can.
    pub(super) ignores_inboxes: bool,
}

impl Records {
    /// Runs a statement, and reads the store's clock.
    async fn run<T: Send + 'static>(
        &self,
        effect: Effect,
        answer_by: Moment,
        statement: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Result<(T, Option<ClockReading>)> {
        let Self { link, table, clock_error, .. } = self.clone();
        let clock = self.link.clock();
        let sent = clock.now();
        let request = move || {
            let mut table = locked(&table);
            table.now = table.time_at(link.clock().now());
            (statement(&mut table), table.now + clock_error)
        };
        let answer = match effect {
            Effect::Unknown => clock.timeout_at(answer_by, self.link.write(request)).await,
            Effect::NotApplied => clock.timeout_at(answer_by, self.link.read(request)).await,
        };
        let (output, at) = answer.unwrap_or_else(|| Err(Error::no_answer(effect)))?;
        let granularity = Duration::from_micros(1);
        Ok((output, Some(ClockReading { at, granularity, unix_micros: at.0, sent, received: clock.now() })))
    }

    /// The store's clock, as a reply shows it that arrives now.
    pub(super) fn reading(&self, sent: Moment) -> Option<ClockReading> {
        let received = self.link.clock().now();
        let at = locked(&self.table).time_at(received) + self.clock_error;
        Some(ClockReading { at, granularity: Duration::from_micros(1), unix_micros: at.0, sent, received })
    }

    /// `swap` returns the new version, or `None` after a conflict.
    pub(super) async fn write(
        &self,
        answer_by: Moment,
        swap: impl FnOnce(&mut Table) -> Option<Version> + Send + 'static,
    ) -> Result<SwapOutcome<Version>> {
        let (version, reading) = self.run(Effect::Unknown, answer_by, swap).await?;
        Ok(if version.is_some() { SwapOutcome::Written { version, reading } } else { SwapOutcome::Conflict(None) })
    }

    fn select(&self, prefix: &str, unused_for: Duration) -> Rows {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let unused_for = unused_for.saturating_sub(self.clock_error);
        let select = move |table: &mut Table| {
            let is_wanted =
                |key: &LockKey| key.as_str().starts_with(&prefix) && table.now.since(table.written[key]) >= unused_for;
            table.rows.iter().filter(|(key, _)| is_wanted(key)).map(|(key, row)| (key.clone(), row.clone())).collect()
        };
        let scan = async move {
            let answer_by = this.link.clock().now() + SCAN_LIMIT;
            let (rows, reading): (Vec<_>, _) = this.run(Effect::NotApplied, answer_by, select).await?;
            Ok::<_, Error>(stream::iter(rows).map(move |(key, row)| Ok((key, Snapshot::new(Some(row), reading)))))
        };
        stream::once(scan).try_flatten().boxed()
    }

    async fn rows(&self, keys: Vec<LockKey>, answer_by: Moment) -> Result<Vec<Snapshot<Version>>> {
        let read = move |table: &mut Table| keys.iter().map(|key| table.rows.get(key).cloned()).collect::<Vec<_>>();
        let (rows, reading) = self.run(Effect::NotApplied, answer_by, read).await?;
        Ok(rows.into_iter().map(|row| Snapshot::new(row, reading)).collect())
    }
}

#[async_trait]
impl RecordStore for Records {
    type Version = Version;

    fn name(&self) -> &'static str {
        "records"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { lateness: self.clock_margin() * 2, ..Memory::CAPABILITIES }
    }

    fn clock(&self) -> Clock {
        self.link.clock().clone()
    }

    fn clock_margin(&self) -> Duration {
        Duration::from_millis(CLOCK_MARGIN_MILLIS)
    }

    fn notifier(&self) -> WaiterNotifier {
        locked(&self.table).notifier.clone()
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<Version>> {
        Ok(self.rows(vec![key.clone()], answer_by).await?.remove(0))
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        let own = change.clone();
        self.write(change.answer_by, move |table| table.swap(&own, None)).await
    }

    fn gates(&self) -> Option<&dyn Gates<Version>> {
        locked(&self.table).has_gates.then_some(self)
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        (locked(&self.table).has_inboxes && !self.ignores_inboxes).then_some(self)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    fn max_batch_size(&self) -> usize {
        64
    }

    /// Half of the stores without gates combine only writes, as MongoDB does.
    fn can_combine_reads(&self) -> bool {
        locked(&self.table).combines_reads
    }

    fn max_bulk_size(&self) -> usize {
        64
    }

    /// The first reply only counts the written rows, so a second request must find out which they are.
    async fn swap_many(&self, changes: &[Change<Version>]) -> Result<Vec<SwapOutcome<Version>>> {
        let answer_by = changes.iter().map(|change| change.answer_by).max().unwrap();
        let own = changes.to_vec();
        let swap = move |table: &mut Table| own.iter().map(|change| table.swap(change, None)).collect::<Vec<_>>();
        let (versions, reading) = self.run(Effect::Unknown, answer_by, swap).await?;
        let written = |version| SwapOutcome::Written { version, reading };
        if versions.iter().all(Option::is_some) {
            return Ok(versions.into_iter().map(written).collect());
        }
        let rows = self.rows(changes.iter().map(|change| change.key.clone()).collect(), answer_by).await;
        let rows = rows.map_err(|error| error.with_effect(Effect::Unknown))?;
        let has_found_all =
            versions.iter().zip(&rows).all(|(version, row)| version.is_none() || row.version == *version);
        let outcome = |(version, row): (Option<Version>, Snapshot<Version>)| match version {
            Some(_) if row.version == version => written(version),
            _ => SwapOutcome::Conflict(has_found_all.then_some(row)),
        };
        Ok(versions.into_iter().zip(rows).map(outcome).collect())
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<Version>>>> {
        Ok(self.rows(keys.to_vec(), answer_by).await?.into_iter().map(Ok).collect())
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&Version>, at_most: Duration) -> Result<()> {
        self.link.clock().sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> Rows {
        self.select(prefix, Duration::ZERO)
    }
}

#[async_trait]
impl Inboxes<Version> for Records {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    /// A proxy may repeat the request, even after its reply.
    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> Result<Option<Snapshot<Version>>> {
        let (this, key, text) = (self.clone(), key.clone(), text.to_owned());
        let post = move |table: &mut Table| {
            let row = table.post(&key, text.clone());
            if super::chance::one_in(3) {
                this.link.clone().deliver(super::chance::up_to(500), move || {
                    let mut table = locked(&this.table);
                    table.now = table.time_at(this.link.network().clock.now());
                    table.post(&key, text);
                });
            }
            row
        };
        let (row, reading) = self.run(Effect::Unknown, answer_by, post).await?;
        Ok(row.map(|row| Snapshot::new(Some(row), reading)))
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        let (own, text) = (change.clone(), text.to_owned());
        self.write(change.answer_by, move |table| table.swap(&own, Some(&text))).await
    }
}

#[async_trait]
impl Purge for Records {
    fn scan_unused(&self, prefix: &str, unused_for: Duration) -> Rows {
        self.select(prefix, unused_for)
    }

    async fn delete(&self, key: &LockKey, version: &Version) -> Result<bool> {
        let key = key.clone();
        let version = version.clone();
        let is_misled = !self.clock_error.is_zero();
        let delete = move |table: &mut Table| table.delete(&key, &version, is_misled);
        Ok(self.run(Effect::Unknown, self.link.clock().now() + SCAN_LIMIT, delete).await?.0)
    }
}
