//! The server. Each request and each reply is a line of fields, separated by tabs. A reply begins with the server's
//! time. After the request `listen`, a connection carries the id of each new holder, and empty lines as a heartbeat.

use super::Flaw;
use dlock_core::backend::record::Record;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::task::{AbortHandle, JoinSet};

/// The only field of the reply to a refused write.
pub(super) const REFUSAL: &str = "OOM";
/// The only field of the reply to a batch that has waited too long for a row.
pub(super) const DEADLOCK: &str = "DEADLOCK";
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);

/// The runtime of a case ends with the case.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

#[derive(Debug)]
pub(super) struct Server {
    pub(super) address: String,
    pub(super) refuses_writes: Arc<AtomicBool>,
    task: AbortHandle,
}

impl Server {
    pub(super) fn start(flaw: Option<Flaw>) -> Self {
        let _runtime = RUNTIME.enter();
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1024).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let refuses_writes = Arc::<AtomicBool>::default();
        let task = RUNTIME.spawn(accept(listener, flaw, refuses_writes.clone())).abort_handle();
        Self { address, refuses_writes, task }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, flaw: Option<Flaw>, refuses_writes: Arc<AtomicBool>) {
    let table = Arc::new(Mutex::new(Table { flaw, refuses_writes, ..Table::default() }));
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(stream, table.clone()));
    }
}

async fn serve(stream: TcpStream, table: Arc<Mutex<Table>>) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    // A client's first request is `ping`. With the bug, that request selects the database.
    let mut database = table.clone();
    if table.lock().unwrap().has(Flaw::DatabaseSelectedOnlyOnce) {
        database = Arc::default();
    }
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let Some(line) = line.strip_suffix('\n') else { return Ok(()) };
        if line == "ping" {
            database = table.clone();
        }
        if line == "listen" {
            return notify(stream, &table).await;
        }
        let request: Vec<_> = line.split('\t').collect();
        let reply = match lock_rows(&table, &request).await {
            Some(_locked) => database.lock().unwrap().answer(&request),
            None => vec![String::new(), DEADLOCK.to_owned()],
        };
        stream.write_all(format!("{}\n", reply.join("\t")).as_bytes()).await?;
    }
}

async fn notify(mut stream: BufReader<TcpStream>, table: &Mutex<Table>) -> std::io::Result<()> {
    let (sender, mut holders) = mpsc::unbounded_channel();
    table.lock().unwrap().listeners.push(sender);
    let mut line = String::new();
    loop {
        stream.write_all(format!("{line}\n").as_bytes()).await?;
        line = tokio::time::timeout(HEARTBEAT, holders.recv()).await.ok().flatten().unwrap_or_default();
    }
}

/// With the bug, a batch locks its rows one after the other. Returns `None` after a deadlock.
async fn lock_rows(table: &Mutex<Table>, request: &[&str]) -> Option<Vec<OwnedMutexGuard<()>>> {
    let mut locked = Vec::new();
    if request[0] != "swap-many" || !table.lock().unwrap().has(Flaw::BatchLocksRowsInTheGivenOrder) {
        return Some(locked);
    }
    let mut keys = Vec::new();
    for key in request[1..].iter().step_by(4) {
        if keys.contains(key) {
            continue;
        }
        keys.push(key);
        let row = table.lock().unwrap().row_locks.entry((*key).to_owned()).or_default().clone();
        locked.push(tokio::time::timeout(Duration::from_secs(3), row.lock_owned()).await.ok()?);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Some(locked)
}

/// A version and a record. Both are empty if the key has no record.
type Row = [String; 2];

#[derive(Default)]
struct Table {
    flaw: Option<Flaw>,
    refuses_writes: Arc<AtomicBool>,
    rows: BTreeMap<String, Row>,
    /// The rows before their last writes.
    replica: BTreeMap<String, Row>,
    /// When each row was last written.
    written: BTreeMap<String, Instant>,
    listeners: Vec<mpsc::UnboundedSender<String>>,
    row_locks: BTreeMap<String, Arc<tokio::sync::Mutex<()>>>,
    /// Only the clients with a bug in their setup create the table.
    is_created: bool,
    /// How many clients have found no table.
    creators: u32,
}

impl Table {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn name<'a>(&self, key: &'a str) -> &'a str {
        if self.has(Flaw::KeysLoseTrailingSpaces) { key.trim_end() } else { key }
    }

    fn get(&self, key: &str) -> Row {
        self.rows.get(self.name(key)).cloned().unwrap_or_default()
    }

    fn put(&mut self, key: &str, version: &str, record: &str) {
        let key = self.name(key).to_owned();
        let end = if self.has(Flaw::ValuesCutAt16K) { 1 << 14 } else { usize::MAX };
        let record = String::from_utf8_lossy(&record.as_bytes()[..end.min(record.len())]).into_owned();
        let old = self.rows.insert(key.clone(), [version.to_owned(), record]);
        self.written.insert(key.clone(), Instant::now());
        self.replica.insert(key, old.unwrap_or_default());
    }

    fn notify_new_holders(&mut self, key: &str, record: &str) {
        if self.listeners.is_empty() || self.has(Flaw::OnlyTheSharedNotifierWakes) {
            return;
        }
        let [_, old] = self.get(key);
        let [old, new] = [&old, record].map(|text| Record::decode(text.as_bytes()).unwrap_or_default());
        for holder in new.holders.iter().filter(|holder| old.holder(&holder.entry.id).is_none()) {
            self.listeners.retain(|listener| listener.send(holder.entry.id.to_string()).is_ok());
        }
    }

    /// Returns whether the statement has succeeded.
    fn create(&mut self) -> bool {
        let existed = std::mem::replace(&mut self.is_created, true);
        if self.has(Flaw::TableReplacedAfterACheck) {
            self.rows.clear();
            return true;
        }
        !existed
    }

    fn swap(&mut self, is_batch: bool, change: &[&str]) -> String {
        let &[key, expected, version, record] = change else { panic!("a change has four fields") };
        let [present, _] = self.get(key);
        let is_expected = present == expected
            || self.has(Flaw::VersionsComparedWithoutCase) && present.eq_ignore_ascii_case(expected)
            || self.has(Flaw::BatchWithoutCondition) && is_batch
            || self.has(Flaw::BatchOverwritesInsteadOfCreating) && is_batch && expected.is_empty();
        if is_expected {
            self.notify_new_holders(key, record);
            self.put(key, version, record);
        }
        is_expected.to_string()
    }

    fn scan(&self, prefix: &str, unused_for: Duration) -> Vec<String> {
        let rows = self.rows.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        let rows = rows.filter(|(key, _)| self.written[*key].elapsed() >= unused_for);
        rows.flat_map(|(key, [version, record])| [key, version, record]).cloned().collect()
    }

    fn answer(&mut self, request: &[&str]) -> Vec<String> {
        let keeps_times = self.has(Flaw::BatchKeepsTheTime) && request[0] == "swap-many";
        let old_times = if keeps_times { self.written.clone() } else { BTreeMap::new() };
        let fields: Vec<String> = match *request {
            ["swap" | "swap-many" | "delete", ..] if self.refuses_writes.load(Ordering::SeqCst) => {
                vec![REFUSAL.to_owned()]
            }
            ["get-many", ref keys @ ..] if self.has(Flaw::BulkReadsFromAReplica) => {
                keys.iter().flat_map(|key| self.replica.get(*key).cloned().unwrap_or_default()).collect()
            }
            ["get" | "get-many", ref keys @ ..] => keys.iter().flat_map(|key| self.get(key)).collect(),
            [name @ ("swap" | "swap-many"), ref changes @ ..] => {
                changes.chunks(4).map(|change| self.swap(name == "swap-many", change)).collect()
            }
            ["find-table"] if self.is_created => vec![0.to_string()],
            ["find-table"] => {
                self.creators += 1;
                vec![self.creators.to_string()]
            }
            ["create-table"] => vec![self.create().to_string()],
            ["scan", prefix] => self.scan(prefix, Duration::ZERO),
            ["scan", prefix, millis] => self.scan(prefix, Duration::from_millis(millis.parse().unwrap())),
            ["delete", key] => vec![self.rows.remove(key).is_some().to_string()],
            ["delete", key, version] => {
                vec![(self.get(key)[0] == version && self.rows.remove(key).is_some()).to_string()]
            }
            _ => Vec::new(),
        };
        self.written.extend(old_times);
        [SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros().to_string()].into_iter().chain(fields).collect()
    }
}
