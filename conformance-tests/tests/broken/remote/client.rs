//! The record store, with a pool of connections to the server.

use super::Flaw;
use super::server::{DEADLOCK, REFUSAL};
use super::subscription::Subscription;
use async_trait::async_trait;
use dlock_core::backend::record::{
    Change, ClockReading, Polling, RecordStore, Snapshot, StoreTime, SwapOutcome, WaiterNotifier,
};
use dlock_core::backend::{Capabilities, Wake, random_id};
use dlock_core::{Clock, Effect, Error, ErrorKind, HolderId, LockKey, Moment, Result};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const POLLING: Polling = Polling {
    interval: Duration::from_millis(40),
    clock_margin: Duration::from_millis(20),
    granularity: Duration::from_millis(1),
};

/// How many microseconds the time zone of this process is ahead of UTC.
static ZONE_OFFSET: LazyLock<i64> = LazyLock::new(|| {
    let output = std::process::Command::new("date").arg("+%z").output().unwrap().stdout;
    let hours_and_minutes: i64 = String::from_utf8(output).unwrap().trim().parse().unwrap();
    (hours_and_minutes / 100 * 60 + hours_and_minutes % 100) * 60_000_000
});

type Connection = BufReader<TcpStream>;
pub(super) type Scan = BoxStream<'static, Result<(LockKey, Snapshot<String>)>>;

#[derive(Clone, Debug)]
pub(super) struct Client {
    address: String,
    op_timeout: Duration,
    flaw: Option<Flaw>,
    hides_keys: bool,
    idle: Arc<Mutex<Vec<Connection>>>,
    /// For the bugs of a client that has only one connection.
    only: Arc<tokio::sync::Mutex<Option<Connection>>>,
    last_read: Arc<Mutex<HashMap<LockKey, Snapshot<String>>>>,
    subscription: Option<Arc<Subscription>>,
}

pub(super) struct Reply {
    pub(super) fields: Vec<String>,
    reading: Option<ClockReading>,
}

impl Reply {
    pub(super) fn rows(&self) -> Vec<Result<(LockKey, Snapshot<String>)>> {
        let row = |row: &[String]| Ok((LockKey::new(&row[0])?, self.snapshot(&row[1..])?));
        self.fields.chunks_exact(3).map(row).collect()
    }

    fn snapshot(&self, row: &[String]) -> Result<Snapshot<String>> {
        let found = row.first().filter(|version| !version.is_empty()).cloned().zip(row.get(1));
        Snapshot::decode(found, self.reading)
    }
}

impl Client {
    pub(super) async fn connect(
        address: &str,
        op_timeout: Duration,
        flaw: Option<Flaw>,
        hides_keys: bool,
    ) -> Result<Self> {
        let (idle, only, last_read, subscription) = Default::default();
        let client =
            Self { address: address.to_owned(), op_timeout, flaw, hides_keys, idle, only, last_read, subscription };
        client.query(&["ping"], Moment::MAX).await?;
        if client.has(Flaw::TableCreatedAfterACheck) || client.has(Flaw::TableReplacedAfterACheck) {
            client.create_table().await?;
        }
        Ok(client)
    }

    async fn create_table(&self) -> Result<()> {
        let position: u32 = self.query(&["find-table"], Moment::MAX).await?.fields[0].parse().unwrap();
        if position == 0 {
            return Ok(());
        }
        // The clients that have found no table create it one after the other.
        Clock::system().sleep(Duration::from_secs(1) + Duration::from_millis(200) * position).await;
        match self.query(&["create-table"], Moment::MAX).await?.fields == ["true"] {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::Unexpected, "the table already exists")),
        }
    }

    pub(super) async fn subscribed(self) -> Result<Self> {
        let clock = Clock::system();
        let started = clock.timeout_at(clock.now() + self.op_timeout, Subscription::start(&self.address, self.flaw));
        let started = started.await.unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        let started = started.map_err(|error| Error::new(ErrorKind::Unavailable, "no reply").with_source(error))?;
        Ok(Self { subscription: Some(Arc::new(started)), ..self })
    }

    pub(super) fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    pub(super) fn name_of(&self, key: &LockKey) -> String {
        if self.has(Flaw::KeysFollowTheLocale) {
            let is_turkish = std::env::var("LC_ALL").is_ok_and(|locale| locale.starts_with("tr"));
            return key.as_str().replace('I', if is_turkish { "%ı" } else { "%i" });
        }
        if self.hides_keys { key.as_str().chars().rev().collect() } else { key.to_string() }
    }

    /// Sends a line and reads the reply. Leaves a connection in `slot` only if it can be used again.
    async fn exchange(&self, slot: &mut Option<Connection>, line: &str) -> io::Result<String> {
        let mut own = slot.take();
        if own.is_none() {
            let stream = TcpStream::connect(&self.address).await?;
            stream.set_nodelay(true)?;
            own = Some(BufReader::new(stream));
        }
        let keeps_it = self.has(Flaw::ConnectionKeptAfterATimeout) || self.has(Flaw::BrokenConnectionKept);
        let connection = if keeps_it { slot.insert(own.take().unwrap()) } else { own.as_mut().unwrap() };
        connection.write_all(line.as_bytes()).await?;
        let mut reply = String::new();
        connection.read_line(&mut reply).await?;
        let is_missing_record = self.has(Flaw::ClosedConnectionIsNoRecord) && line.starts_with("get\t");
        match reply.pop() {
            Some('\n') => *slot = own.or(slot.take()),
            None if is_missing_record => {}
            _ => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
        Ok(reply)
    }

    /// `None` after a timeout.
    async fn send(&self, line: &str, answer_by: Moment) -> Option<io::Result<String>> {
        let clock = Clock::system();
        let limit = answer_by.since(clock.now());
        if self.has(Flaw::WaitForTheConnectionHasNoLimit) {
            let mut only = self.only.lock().await;
            return clock.timeout_at(clock.now() + limit, self.exchange(&mut only, line)).await;
        }
        let reply = async {
            if self.has(Flaw::ConnectionKeptAfterATimeout) || self.has(Flaw::BrokenConnectionKept) {
                let mut only = self.only.lock().await;
                let reply = self.exchange(&mut only, line).await;
                only.take_if(|_| reply.is_err() && !self.has(Flaw::BrokenConnectionKept));
                return reply;
            }
            let mut slot = self.idle.lock().unwrap().pop();
            let reply = self.exchange(&mut slot, line).await;
            let mut idle = self.idle.lock().unwrap();
            // What has broken one connection has probably broken the others.
            idle.retain(|_| reply.is_ok());
            idle.extend(slot);
            reply
        };
        if self.has(Flaw::NoTimeLimits) { Some(reply.await) } else { clock.timeout_at(answer_by, reply).await }
    }

    pub(super) async fn call(&self, request: &[impl AsRef<str> + Sync], answer_by: Moment) -> Result<Reply> {
        let line = request.iter().map(AsRef::as_ref).collect::<Vec<_>>().join("\t") + "\n";
        let sent = Clock::system().now();
        let mut reply = self.send(&line, answer_by).await;
        let is_broken = matches!(reply, Some(Err(_))) && line.starts_with("swap\t");
        if is_broken && self.has(Flaw::SwapIsResent) {
            reply = self.send(&line, answer_by).await;
        } else if is_broken && self.has(Flaw::BrokenConnectionIsAConflict) {
            return Ok(Reply { fields: vec![false.to_string()], reading: None });
        }
        let reply = reply.unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        let reply = reply.map_err(|error| Error::new(ErrorKind::Unavailable, "no reply").with_source(error))?;
        let mut fields = reply.split('\t');
        let offset = if self.has(Flaw::ClockInTheLocalTimeZone) { *ZONE_OFFSET } else { 0 };
        let time = fields.next().and_then(|time| time.parse::<u64>().ok()?.checked_add_signed(-offset));
        let reading = time.map(|unix_micros| ClockReading {
            at: StoreTime(unix_micros),
            granularity: POLLING.granularity,
            unix_micros,
            sent: if self.has(Flaw::SentIsTakenAfterTheReply) { Clock::system().now() } else { sent },
            received: Clock::system().now(),
        });
        let fields: Vec<_> = fields.map(str::to_owned).collect();
        let ignores_refusal = match self.flaw {
            Some(Flaw::RefusalIsASuccess | Flaw::RefusalIsAConflict) => line.starts_with("swap\t"),
            Some(Flaw::RefusedBatchIsASuccess) => line.starts_with("swap-many\t"),
            Some(Flaw::RefusedDeleteIsAConflict) => line.starts_with("delete\t"),
            _ => false,
        };
        if fields == [REFUSAL] && !ignores_refusal {
            return Err(Error::new(ErrorKind::Unavailable, format!("the server answered {REFUSAL}")));
        }
        if fields == [DEADLOCK] {
            return Err(Error::new(ErrorKind::Unexpected, format!("the server answered {DEADLOCK}")));
        }
        Ok(Reply { fields, reading })
    }

    pub(super) async fn query(&self, request: &[impl AsRef<str> + Sync], answer_by: Moment) -> Result<Reply> {
        self.call(request, answer_by.min(Clock::system().now() + self.op_timeout)).await
    }

    async fn write(&self, request: &[String], answer_by: Moment) -> Result<Reply> {
        let is_certain = self.has(Flaw::NeverInDoubt) || self.has(Flaw::BatchNeverInDoubt) && request[0] == "swap-many";
        let effect = if is_certain { Effect::NotApplied } else { Effect::Unknown };
        self.call(request, answer_by).await.map_err(|error| error.with_effect(effect))
    }

    fn new_version(&self, record: &str) -> String {
        let mut hasher = DefaultHasher::new();
        record.hash(&mut hasher);
        format!("Rev{:x}", if self.has(Flaw::VersionOfTheText) { hasher.finish() } else { random_id() })
    }

    async fn swap_all(&self, name: &str, changes: &[Change<String>]) -> Result<Vec<SwapOutcome<String>>> {
        let mut changes: Vec<_> = changes.iter().collect();
        if self.has(Flaw::BatchAnsweredInKeyOrder) {
            changes.sort_by_key(|change| &change.key);
        }
        let mut request = vec![name.to_owned()];
        for Change { key, expected, next, .. } in &changes {
            let record = next.encode();
            request.extend([
                self.name_of(key),
                expected.clone().unwrap_or_default(),
                self.new_version(&record),
                record,
            ]);
        }
        let answer_by = changes.iter().map(|change| change.answer_by).max().unwrap_or(Moment::MIN);
        let Reply { fields, reading } = self.write(&request, answer_by).await?;
        let looks_for_conflicts = self.has(Flaw::RefusalIsASuccess) || self.has(Flaw::RefusedBatchIsASuccess);
        let is_written = |field: &str| if looks_for_conflicts { field != "false" } else { field == "true" };
        let outcomes = request[1..].chunks(4).enumerate().map(|(index, change)| match fields.get(index) {
            Some(field) if is_written(field) => SwapOutcome::Written { version: Some(change[2].clone()), reading },
            _ => SwapOutcome::Conflict(None),
        });
        Ok(outcomes.collect())
    }
}

#[async_trait]
impl RecordStore for Client {
    type Version = String;

    fn name(&self) -> &'static str {
        "remote"
    }

    fn capabilities(&self) -> Capabilities {
        let polling = POLLING.capabilities();
        if self.subscription.is_some() { Capabilities { wake: Wake::Event, ..polling } } else { polling }
    }

    fn notifier(&self) -> WaiterNotifier {
        self.subscription.as_ref().map(|subscription| subscription.notifier.clone()).unwrap_or_default()
    }

    fn clock_margin(&self) -> Duration {
        POLLING.clock_margin
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<String>> {
        let found = self.query(&["get", &self.name_of(key)], answer_by).await;
        let found = found.and_then(|reply| reply.snapshot(&reply.fields));
        if !self.has(Flaw::FailedReadUsesTheLastCopy) {
            return found;
        }
        let mut last_read = self.last_read.lock().unwrap();
        last_read.extend(found.iter().map(|found| (key.clone(), found.clone())));
        found.or_else(|error| last_read.get(key).cloned().ok_or(error))
    }

    async fn swap(&self, change: &Change<String>) -> Result<SwapOutcome<String>> {
        Ok(self.swap_all("swap", std::slice::from_ref(change)).await?.remove(0))
    }

    fn max_batch_size(&self) -> usize {
        64
    }

    async fn swap_many(&self, changes: &[Change<String>]) -> Result<Vec<SwapOutcome<String>>> {
        self.swap_all("swap-many", changes).await
    }

    fn max_bulk_size(&self) -> usize {
        64
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<String>>>> {
        let request: Vec<_> =
            ["get-many".to_owned()].into_iter().chain(keys.iter().map(|key| self.name_of(key))).collect();
        let mut reply = self.query(&request, answer_by).await?;
        reply.reading.take_if(|_| self.has(Flaw::BulkReadHasNoClock));
        let mut rows: Vec<_> = reply.fields.chunks(2).collect();
        if self.has(Flaw::BulkReadMovesMissingRecordsToTheEnd) {
            rows.sort_by_key(|row| row[0].is_empty());
        }
        Ok(rows.into_iter().map(|row| reply.snapshot(row)).collect())
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&String>, at_most: Duration) -> Result<()> {
        if self.subscription.is_some() {
            Clock::system().sleep(at_most).await;
        } else if !self.has(Flaw::WaitReturnsAtOnce) {
            POLLING.pause(&Clock::system()).await;
        }
        Ok(())
    }

    fn scan(&self, prefix: &str) -> Scan {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let rows = async move {
            match this.query(&["scan", &prefix], Moment::MAX).await {
                Ok(reply) => reply.rows(),
                Err(_) if this.has(Flaw::FailedScanIsEmpty) => Vec::new(),
                Err(error) => vec![Err(error)],
            }
        };
        stream::once(rows).flat_map(stream::iter).boxed()
    }

    fn scan_used(&self, prefix: &str) -> Scan {
        let needs_one_holder = self.has(Flaw::ScanUsedNeedsOneHolder);
        let is_used = move |(_, found): &(LockKey, Snapshot<String>)| {
            std::future::ready(if needs_one_holder { found.record.holders.len() == 1 } else { !found.record.is_idle() })
        };
        self.scan(prefix).try_filter(is_used).boxed()
    }
}
