//! [`ItemTable`]: one record with an inbox, behind a network. Like DynamoDB, it returns the present record with a
//! conflict, notifies no waiter, and charges each write by the kilobyte.

use super::busy_keys::Connect;
use super::remote::{Route, Site};
use crate::memory::Memory;
use crate::record::{
    Change, ClockReading, GrantPause, Inboxes, Record, RecordBackend, RecordStore, Snapshot, StoreTime, SwapOutcome,
    WithInbox,
};
use crate::{
    Capabilities, Clock, Effect, Error, ErrorKind, HolderId, LockKey, Locks, Moment, Result, Ttl, Wake, locked,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

type Version = WithInbox<u64>;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The bytes of an item besides its record and its inbox.
const OTHER_ATTRIBUTES: usize = 200;

/// What a client does about inboxes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Poster {
    Posts,
    /// It applies the posts of others, but the store refuses its own.
    LacksRight,
    /// It drops the inbox, as a user's wrapper of the store can. As in SQL, a post still stops its write.
    Old,
}

/// What happens to one client.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The next write fails before it reaches the store.
    pub(super) resets_connection: bool,
    /// The reply to the next successful write begins a pause of the grants. The client then loses every race, until it
    /// sends a post, which gets no reply.
    pub(super) fails_over: bool,
    paused_until: Option<Moment>,
    loses_races: bool,
    /// That post, which has not reached the store yet.
    late_post: Option<(LockKey, String)>,
}

/// Clones refer to the same table.
#[derive(Clone, Debug, Default)]
pub(super) struct ItemTable(Arc<Mutex<Items>>);

#[derive(Debug, Default)]
struct Items {
    rows: BTreeMap<LockKey, (Version, Record)>,
    last_version: u64,
    write_units: usize,
    requests: usize,
}

impl ItemTable {
    pub(super) fn connect(&self, site: &Site, poster: Poster) -> Connect {
        let (table, site) = (self.clone(), site.clone());
        Arc::new(move |route: &Route| table.client(&site, poster, route.round_trip).0)
    }

    pub(super) fn client(&self, site: &Site, poster: Poster, round_trip: Duration) -> (Locks, Arc<Mutex<Faults>>) {
        let faults = Arc::<Mutex<Faults>>::default();
        let client =
            ItemClient { table: self.clone(), clock: site.clock.clone(), round_trip, poster, faults: faults.clone() };
        (Locks::new(RecordBackend::with_store(client)).unwrap(), faults)
    }

    pub(super) fn deliver_late_post(&self, faults: &Mutex<Faults>) {
        let (key, text) = locked(faults).late_post.take().expect("the client has sent a post");
        locked(&self.0).rows.get_mut(&key).unwrap().0.inbox.push(text);
    }

    pub(super) fn write_units(&self) -> usize {
        locked(&self.0).write_units
    }

    pub(super) fn requests(&self) -> usize {
        locked(&self.0).requests
    }
}

impl Items {
    /// A refused write costs as much as the present item.
    fn charge(&mut self, key: &LockKey) {
        let size = |(version, record): &(Version, Record)| record.encode().len() + version.inbox.concat().len();
        self.write_units += (OTHER_ATTRIBUTES + self.rows.get(key).map_or(0, size)).div_ceil(1_024);
    }
}

#[derive(Debug)]
struct ItemClient {
    table: ItemTable,
    clock: Clock,
    round_trip: Duration,
    poster: Poster,
    faults: Arc<Mutex<Faults>>,
}

fn no_reply() -> Error {
    Error::new(ErrorKind::Unavailable, "the connection was reset").with_effect(Effect::Unknown)
}

impl ItemClient {
    /// Returns the result of `request`, and the record afterwards.
    async fn send<T>(&self, key: &LockKey, request: impl FnOnce(&mut Items) -> T) -> (T, Snapshot<Version>) {
        let sent = self.clock.now();
        self.clock.sleep(self.round_trip / 2).await;
        let at = StoreTime(1_800_000_000_000_000) + self.clock.now().since(Moment::MIN);
        let (output, row) = {
            let mut items = locked(&self.table.0);
            items.requests += 1;
            (request(&mut items), items.rows.get(key).cloned())
        };
        self.clock.sleep(self.round_trip / 2).await;
        let granularity = Duration::from_micros(1);
        let reading = ClockReading { at, granularity, unix_micros: at.0, sent, received: self.clock.now() };
        (output, Snapshot::new(row, Some(reading)))
    }

    async fn write(&self, change: &Change<Version>, kept: Option<&str>) -> Result<SwapOutcome<Version>> {
        if std::mem::take(&mut locked(&self.faults).resets_connection) {
            return Err(no_reply());
        }
        let swap = |items: &mut Items| {
            let mut faults = locked(&self.faults);
            if faults.loses_races {
                items.last_version += 1;
                items.rows.get_mut(&change.key).unwrap().0 = Version::written(items.last_version, None);
            }
            let is_expected = items.rows.get(&change.key).map(|(version, _)| version) == change.expected.as_ref();
            if is_expected {
                items.last_version += 1;
                items
                    .rows
                    .insert(change.key.clone(), (Version::written(items.last_version, kept), change.next.clone()));
            }
            if is_expected && std::mem::take(&mut faults.fails_over) {
                faults.paused_until = Some(self.clock.now() + Duration::from_secs(8));
                faults.loses_races = true;
            }
            items.charge(&change.key);
            is_expected
        };
        Ok(match self.send(&change.key, swap).await {
            (true, Snapshot { version, reading, .. }) => SwapOutcome::Written { version, reading },
            (false, present) => SwapOutcome::Conflict(Some(present)),
        })
    }
}

#[async_trait]
impl RecordStore for ItemClient {
    type Version = Version;

    fn name(&self) -> &'static str {
        "items"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { wake: Wake::Poll(POLL_INTERVAL), ..Memory::CAPABILITIES }
    }

    fn clock(&self) -> Clock {
        self.clock.clone()
    }

    fn charges_by_size(&self) -> bool {
        true
    }

    fn inboxes(&self) -> Option<&dyn Inboxes<Version>> {
        (self.poster != Poster::Old).then_some(self)
    }

    fn may_pause_grants(&self) -> bool {
        locked(&self.faults).paused_until.is_some()
    }

    async fn grant_pause(&self, _: Ttl, _: Moment) -> Result<Option<GrantPause>> {
        let until = locked(&self.faults).paused_until.filter(|until| self.clock.now() < *until);
        Ok(until.map(|until| GrantPause { until, reason: "the store has failed over".to_owned() }))
    }

    async fn read(&self, key: &LockKey, _: Moment) -> Result<Snapshot<Version>> {
        Ok(self.send(key, |_| ()).await.1)
    }

    async fn swap(&self, change: &Change<Version>) -> Result<SwapOutcome<Version>> {
        self.write(change, None).await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&Version>, at_most: Duration) -> Result<()> {
        self.clock.sleep(at_most.min(POLL_INTERVAL)).await;
        Ok(())
    }

    fn scan(&self, _: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<Version>)>> {
        futures_util::stream::once(async { Err(Error::new(ErrorKind::Unsupported, "no load lists locks")) }).boxed()
    }
}

#[async_trait]
impl Inboxes<Version> for ItemClient {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    async fn post(&self, key: &LockKey, text: &str, _: Moment) -> Result<Option<Snapshot<Version>>> {
        if self.poster == Poster::LacksRight {
            self.clock.sleep(self.round_trip).await;
            return Err(Error::new(ErrorKind::Unauthorized, "this user may not post"));
        }
        if std::mem::take(&mut locked(&self.faults).loses_races) {
            locked(&self.faults).late_post = Some((key.clone(), text.to_owned()));
            return Err(no_reply());
        }
        let post = |items: &mut Items| {
            let is_posted = items.rows.get_mut(key).map(|(version, _)| version.inbox.push(text.to_owned())).is_some();
            items.charge(key);
            is_posted
        };
        let (is_posted, present) = self.send(key, post).await;
        Ok(is_posted.then_some(present))
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        self.write(change, Some(text)).await
    }
}
