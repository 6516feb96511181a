//! The records, inboxes and pauses of the store with the optional parts.

use super::{Flaw, Server, Version};
use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Failovers, GrantPause, Inboxes, Record, RecordStore, Snapshot, SwapOutcome, WaiterNotifier,
};
use dlock_core::backend::{Capabilities, NoteStore, TokenSurvives, random_id};
use dlock_core::memory::Memory;
use dlock_core::{HolderId, LockKey, Moment, Result, Ttl};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Client {
    flaw: Option<Flaw>,
    server: Arc<Mutex<Server>>,
    notifier: WaiterNotifier,
    /// The last restart that a reply has shown, and how often that has changed.
    seen: Mutex<(Option<Moment>, u64)>,
}

impl Client {
    pub(super) fn connect(server: &Arc<Mutex<Server>>, flaw: Option<Flaw>) -> Self {
        let notifier = WaiterNotifier::default();
        let mut state = server.lock().unwrap();
        state.notifiers.push(notifier.clone());
        Self { flaw, server: server.clone(), notifier, seen: Mutex::new((state.restarted, 0)) }
    }

    pub(super) fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// Begins a request, whose reply shows which server has sent it.
    pub(super) fn request(&self) -> MutexGuard<'_, Server> {
        let server = self.server.lock().unwrap();
        let mut seen = self.seen.lock().unwrap();
        let is_other = seen.0 != server.restarted && !self.has(Flaw::OnlyTheFirstConnectionSeesARestart);
        if is_other || self.has(Flaw::EachRequestIsAFailover) {
            *seen = (server.restarted, seen.1 + u64::from(!self.has(Flaw::FailoverNotCounted)));
        }
        server
    }

    /// Lets other clients act between two requests of a call.
    pub(super) async fn round_trip(&self) {
        self.clock().sleep(Duration::from_millis(1)).await;
    }

    /// The bug `drops_inbox` returns the record without its inbox.
    fn snapshot(&self, row: Option<&(Version, Record)>, drops_inbox: Option<Flaw>) -> Snapshot<Version> {
        let mut snapshot = Snapshot::new(row.cloned(), None);
        if drops_inbox.is_some_and(|flaw| self.has(flaw)) {
            snapshot.version.iter_mut().for_each(|version| version.inbox.clear());
        }
        snapshot
    }

    fn write(&self, change: &Change<Version>, kept: Option<&str>) -> SwapOutcome<Version> {
        let mut server = self.request();
        let row = server.rows.get(&change.key);
        let present = row.map(|(version, _)| version.clone());
        let is_expected = match self.has(Flaw::SwapIgnoresTheInbox) {
            true => present.as_ref().map(|it| it.version) == change.expected.as_ref().map(|it| it.version),
            false => present == change.expected,
        };
        if !is_expected {
            return SwapOutcome::Conflict(Some(self.snapshot(row, Some(Flaw::ConflictLacksTheInbox))));
        }
        let mut version = Version::written(random_id(), kept);
        let before = present.unwrap_or_default().inbox;
        match self.flaw {
            Some(Flaw::SwapLeavesTheInbox) => version.inbox.extend(before),
            Some(Flaw::KeepsTheFirstText) if !before.is_empty() => version.inbox = before[..1].to_vec(),
            _ => {}
        }
        server.rows.insert(change.key.clone(), (version.clone(), change.next.clone()));
        if kept.is_none() || !self.has(Flaw::SwapAndKeepNotifiesNobody) {
            for notifier in &server.notifiers {
                change.granted.iter().for_each(|waiter| notifier.notify(waiter));
            }
        }
        SwapOutcome::Written { version: Some(version), reading: None }
    }
}

#[async_trait]
impl RecordStore for Client {
    type Version = Version;

    fn name(&self) -> &'static str {
        "optional"
    }

    fn capabilities(&self) -> Capabilities {
        let token_survives = TokenSurvives { restart: true, data_loss: true };
        Capabilities { token_survives, leases_survive_restart: false, ..Memory::CAPABILITIES }
    }

    fn read_clock(&self) -> Option<ClockReading> {
        Some(ClockReading::of_this_machine(&self.clock()))
    }

    fn notifier(&self) -> WaiterNotifier {
        self.notifier.clone()
    }

    fn may_pause_grants(&self) -> bool {
        self.seen.lock().unwrap().0.is_some() && !self.has(Flaw::PauseIsNeverAskedFor)
    }

    async fn grant_pause(&self, ttl: Ttl, _: Moment) -> Result<Option<GrantPause>> {
        let pause = if self.has(Flaw::PauseEndsEarly) { Duration::from_secs(1) } else { ttl.get() };
        let until = self.seen.lock().unwrap().0.map(|restarted| restarted + pause);
        let until = until.filter(|until| self.clock().now() < *until);
        Ok(until.map(|until| GrantPause { until, reason: "the server has restarted".to_owned() }))
    }

    fn failovers(&self) -> Option<&dyn Failovers> {
        Some(self)
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        Some(self)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, _: Moment) -> Result<Snapshot<Version>> {
        Ok(self.snapshot(self.request().rows.get(key), None))
    }

    async fn read_many(&self, keys: &[LockKey], _: Moment) -> Result<Vec<Result<Snapshot<Version>>>> {
        let server = self.request();
        Ok(keys.iter().map(|key| Ok(self.snapshot(server.rows.get(key), Some(Flaw::BulkReadLacksTheInbox)))).collect())
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        Ok(self.write(change, None))
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&Version>, at_most: Duration) -> Result<()> {
        self.clock().sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        let server = self.request();
        let rows = server.rows.iter().filter(|(key, _)| key.as_str().starts_with(prefix));
        stream::iter(Vec::from_iter(rows.map(|(key, row)| Ok((key.clone(), self.snapshot(Some(row), None)))))).boxed()
    }
}

#[async_trait]
impl Failovers for Client {
    fn count(&self) -> u64 {
        self.seen.lock().unwrap().1
    }

    async fn probe(&self) {
        drop(self.request());
    }
}

#[async_trait]
impl Inboxes<Version> for Client {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    async fn post(&self, key: &LockKey, text: &str, _: Moment) -> Result<Option<Snapshot<Version>>> {
        let mut server = self.request();
        if self.has(Flaw::PostInserts) {
            server.rows.entry(key.clone()).or_default();
        }
        let Some(row) = server.rows.get_mut(key) else { return Ok(None) };
        match self.flaw {
            Some(Flaw::PostSetsItsOwnVersion) => row.0.version = text.len() as u64,
            Some(Flaw::PostReplacesTheLastOne) => drop(row.0.inbox.pop()),
            _ => {}
        }
        row.0.inbox.push(text.to_owned());
        Ok(Some(self.snapshot(Some(row), None)))
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        let mut outcome = self.write(change, Some(text));
        if let (Some(Flaw::KeptVersionFromSecondRequest), SwapOutcome::Written { version, .. }) =
            (self.flaw, &mut outcome)
        {
            self.round_trip().await;
            *version = self.read(&change.key, Moment::MAX).await?.version;
        }
        Ok(outcome)
    }
}
