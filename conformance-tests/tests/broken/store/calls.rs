//! The calls of a record store with an injected bug.

use super::{Flaw, POLL_INTERVAL, Row, Store, Table, micros, unix_micros};
use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Failovers, GrantPause, Record, RecordStore, Snapshot, StoreTime, SwapOutcome, WaiterNotifier,
};
use dlock_core::backend::{Capabilities, NoteStore, TokenSurvives};
use dlock_core::memory::Memory;
use dlock_core::{Clock, HolderId, LockKey, Moment, Result, Ttl};
use futures_util::stream::BoxStream;
use std::collections::HashMap;
use std::time::Duration;

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl RecordStore for Store {
    type Version = u64;

    fn name(&self) -> &'static str {
        "broken"
    }

    fn capabilities(&self) -> Capabilities {
        let token_survives = TokenSurvives { restart: true, data_loss: true };
        let death_seen_within = self.has(Flaw::DeathIsOnlyDeclared).then_some(Duration::ZERO);
        Capabilities { token_survives, death_seen_within, leases_survive_restart: true, ..Memory::CAPABILITIES }
    }

    fn clock(&self) -> Clock {
        Clock::system()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        let now = Clock::system().now();
        let unix_micros = unix_micros();
        let at = match self.flaw {
            Some(Flaw::ClientWallClock) => unix_micros,
            Some(Flaw::ClockInMilliseconds) => micros(now) / 1000,
            _ => micros(now - self.lag),
        };
        let granularity = Duration::from_micros(1);
        Some(ClockReading { at: StoreTime(at), granularity, unix_micros, sent: now, received: now })
    }

    fn may_pause_grants(&self) -> bool {
        false
    }

    async fn grant_pause(&self, _: Ttl, _: Moment) -> Result<Option<GrantPause>> {
        Ok(None)
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        None
    }

    fn clock_margin(&self) -> Duration {
        Duration::ZERO
    }

    fn charges_by_size(&self) -> bool {
        false
    }

    fn max_queue(&self) -> usize {
        128
    }

    fn parked_origin(&self) -> Option<String> {
        None
    }

    fn origin(&self) -> Option<String> {
        None
    }

    fn expect_turn(&self, _: &LockKey, _: &HolderId, _: &Record) -> Option<Duration> {
        None
    }

    fn can_combine_reads(&self) -> bool {
        true
    }

    fn inboxes(&self) -> Option<&dyn dlock_core::backend::record::Inboxes<u64>> {
        None
    }

    fn gates(&self) -> Option<&dyn dlock_core::__private::gate::Gates<u64>> {
        None
    }

    async fn read(&self, key: &LockKey, _answer_by: Moment) -> Result<Snapshot<u64>> {
        if self.has(Flaw::OverwritesGarbage) && self.with(|table| self.snapshot(table.rows.get(key.as_str())).is_err())
        {
            self.remove(key);
        }
        let mut snapshot = self.with(|table| self.snapshot(table.rows.get(key.as_str())))?;
        let is_recent = |row: &Row| micros(self.clock().now()) < row.written + 50_000;
        if self.has(Flaw::StaleReads) && self.with(|table| table.rows.get(key.as_str()).is_some_and(is_recent)) {
            snapshot = self.snapshot(None)?;
        }
        if self.has(Flaw::TryTakesOverHalfway) {
            let now = StoreTime(micros(Clock::system().now()));
            snapshot.record.holders.retain(|holder| holder.expires.since(now) > holder.entry.ttl() / 2);
        }
        Ok(snapshot)
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        if self.reads_then_writes(change) {
            let present = self.with(|table| table.rows.get(change.key.as_str()).map(|row| row.version));
            if present != change.expected {
                return Ok(SwapOutcome::Conflict(None));
            }
            self.clock().sleep(Duration::from_millis(1)).await;
        }
        let mut outcome = self.with(|table| self.write(table, change))?;
        if let (Some(Flaw::SwapReturnsTheOldVersion), SwapOutcome::Written { version, .. }) = (self.flaw, &mut outcome)
        {
            *version = change.expected.or(*version);
        }
        if let (Some(Flaw::VersionFromSecondRequest), SwapOutcome::Written { version, .. }) = (self.flaw, &mut outcome)
        {
            self.clock().sleep(Duration::from_millis(1)).await;
            *version = self.with(|table| table.rows.get(change.key.as_str()).map(|row| row.version));
        }
        Ok(outcome)
    }

    fn poll_interval(&self) -> Option<Duration> {
        None
    }

    fn max_bulk_size(&self) -> usize {
        1
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<Self::Version>>>> {
        Ok(futures_util::future::join_all(keys.iter().map(|key| self.read(key, answer_by))).await)
    }

    fn max_batch_size(&self) -> usize {
        if self.has(Flaw::BatchResultsSorted) || self.has(Flaw::BatchCutShort) { 100 } else { 1 }
    }

    async fn swap_many(&self, changes: &[Change<u64>]) -> Result<Vec<SwapOutcome<u64>>> {
        let mut outcomes = Vec::new();
        for (index, change) in changes.iter().enumerate() {
            let version = |table: &mut Table| table.rows.get(change.key.as_str()).map(|row| row.version);
            if self.has(Flaw::BatchReadsThenWrites) && self.with(version) == change.expected {
                self.clock().sleep(Duration::from_millis(1)).await;
                let unchecked = Change { expected: self.with(version), ..change.clone() };
                outcomes.push((&change.key, self.swap(&unchecked).await?));
                continue;
            }
            let is_ignored = self.has(Flaw::BatchCutShort) && index >= 3;
            let ignored = SwapOutcome::Written { version: change.expected, reading: None };
            outcomes.push((&change.key, if is_ignored { ignored } else { self.swap(change).await? }));
        }
        if self.has(Flaw::BatchResultsSorted) {
            outcomes.sort_by_key(|(key, _)| *key);
        }
        if self.has(Flaw::BatchCountsByKey) {
            let written = outcomes.iter().filter_map(|(key, outcome)| match outcome {
                SwapOutcome::Written { version, .. } => Some((*key, *version)),
                SwapOutcome::Conflict(_) | SwapOutcome::Throttled(_) => None,
            });
            let written: HashMap<_, _> = written.collect();
            for (key, outcome) in &mut outcomes {
                if let Some(version) = written.get(key) {
                    *outcome = SwapOutcome::Written { version: *version, reading: None };
                }
            }
        }
        Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
    }

    fn notifier(&self) -> WaiterNotifier {
        self.notifier.clone()
    }

    async fn wait_for_change(
        &self,
        _key: &LockKey,
        waiter: &HolderId,
        _since: Option<&u64>,
        at_most: Duration,
    ) -> Result<()> {
        if self.has(Flaw::ListensTooLate) {
            // Simulate the time it takes for the subscription to reach the store.
            self.clock().sleep(Duration::from_millis(2)).await;
            self.shared.listening.lock().unwrap().insert(waiter.clone());
        }
        if self.has(Flaw::WaitBlocksBriefly) {
            std::thread::sleep(Duration::from_millis(5));
            self.clock().sleep(at_most.min(POLL_INTERVAL)).await;
            return Ok(());
        }
        let polls = self.shared.file.is_some();
        self.clock().sleep(if polls { at_most.min(POLL_INTERVAL) } else { at_most }).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.scan_with_flaw(prefix)
    }

    fn read_times_may_lag(&self) -> bool {
        false
    }

    fn scan_used(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.scan(prefix)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.shared.notes.store().notes()
    }

    async fn diagnose(&self) -> Result<dlock_core::Diagnosis> {
        Ok(dlock_core::Diagnosis::default())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }

    fn is_kept_by_command(&self, _: &str) -> bool {
        false
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
}
