//! [`ZkStore`]: stores lock queues and sessions in ZooKeeper.

use crate::config::Settings;
use crate::counter::restart_counter;
use crate::election::{is_any_electing, is_no_leader, no_leader};
use crate::error::{from_zk, not_a_folder};
use crate::names::{entry, folder, is_past_the_counter, prefix, queue};
use async_trait::async_trait;
use dlock_core::backend::{Process, retry_connect};
use dlock_core::session::{EntryMetadata, Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue};
use dlock_core::{
    Capabilities, Clock, Effect, Error, ErrorKind, HolderId, InspectFields, Lifetime, LockInfo, LockKey, Mode, Request,
    Result, Standing, StoreUrl, TokenSurvives, Ttl, TtlRange, Wake, locked,
};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::{join, ready, select_all, try_join_all};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use zookeeper_client::{
    Client, CreateMode, Error as Zk, MultiReadResult, MultiWriteError, OneshotWatcher, SessionState, Stat, StateWatcher,
};

/// Locks in ZooKeeper. Clones share the same sessions.
pub type ZkBackend = SessionBackend<ZkStore>;

/// Stores lock queues and sessions in ZooKeeper.
pub struct ZkStore {
    settings: Settings,
    /// The longest session timeout that the servers allow.
    longest: Duration,
    /// The connection used to inspect locks while the client has no session.
    reader: tokio::sync::Mutex<Option<Arc<Client>>>,
}

/// A ZooKeeper session.
pub struct ZkSession {
    id: i64,
    /// `None` once the session has ended. The driver ends the session when the last clone is dropped.
    client: Mutex<Option<Arc<Client>>>,
    states: StateWatcher,
}

/// The maximum number of nodes to read in one request.
const READ_AT_ONCE: usize = 200;

/// The maximum number of holders listed in an error message.
const SHOWN: usize = 32;

/// The maximum number of nodes that a waiter watches individually. If a waiter needs to watch more nodes, it watches their parent
/// node instead. That is not the rule, because each change of the parent wakes all who watch it.
const MOST_WATCHES: usize = 16;

impl ZkSession {
    fn client(&self) -> Result<Arc<Client>> {
        locked(&self.client).clone().ok_or_else(|| from_zk(Zk::ClientClosed))
    }
}

impl dlock_core::session::HasSessionIds for ZkStore {
    fn session_id(session: &ZkSession) -> i64 {
        session.id
    }
}

impl ZkStore {
    async fn any_client(&self, session: Option<&ZkSession>) -> Result<Arc<Client>> {
        if let Some(session) = session {
            return session.client();
        }
        let mut reader = self.reader.lock().await;
        if let Some(client) = reader.as_ref().filter(|client| !client.state().is_terminated()) {
            return Ok(client.clone());
        }
        let client = Arc::new(self.settings.connect(self.longest).await.map_err(from_zk)?);
        Ok(reader.insert(client).clone())
    }

    fn folder(&self, key: &LockKey) -> String {
        folder(&self.settings.root, key)
    }

    /// Creates the folder of a lock. The server removes the folder after it has been empty for a while.
    async fn create_folder(&self, client: &Client, folder: &str) -> Result<(), Zk> {
        let container = self.settings.options(CreateMode::Container);
        for root_is_missing in [false, true] {
            if root_is_missing {
                client.mkdir(&self.settings.root, &self.settings.options(CreateMode::Persistent)).await?;
            }
            match client.create(folder, &[], &container).await {
                Err(Zk::NoNode) if !root_is_missing => {}
                Ok(_) | Err(Zk::NodeExists) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Creates the request's node, and reads the queue.
    async fn create(&self, session: &ZkSession, request: &Request) -> Result<(QueueEntry, Queue)> {
        let client = session.client()?;
        let folder = self.folder(request.key());
        let id = request.holder();
        let mode = request.mode();
        let prefix = format!("{folder}/{}", prefix(&id, mode));
        loop {
            // Send both requests at once. The server creates the node first, so the list contains the new node.
            let options = self.settings.options(CreateMode::EphemeralSequential);
            let create = client.create(&prefix, &EntryMetadata::write(request), &options);
            let (created, listed) = join(create, client.get_children(&folder)).await;
            match created {
                Ok((stat, sequence)) => {
                    let name = format!("{prefix}{sequence}");
                    let own = QueueEntry { name, id, mode, revision: Some(stat.czxid), metadata: None };
                    let queue = read_folder(&folder, listed).map_err(|error| error.with_effect(Effect::Unknown))?;
                    return Ok((own, queue));
                }
                Err(Zk::NoNode) => {
                    let created = self.create_folder(&client, &folder).await;
                    created.map_err(|error| from_zk(error).with_effect(Effect::NotApplied))?;
                }
                Err(error) => return Err(from_zk(error)),
            }
        }
    }

    /// Finds the node created by an earlier request, even if the reply was lost. The server carries out the requests of a
    /// session in order, so the list of nodes reflects all earlier requests (rule R3). Nodes owned by other sessions are ignored (rule
    /// Q4).
    async fn find(&self, session: &ZkSession, request: &Request) -> Result<Option<(QueueEntry, Queue)>> {
        let client = session.client()?;
        let queue = read_latest(&client, &self.folder(request.key())).await?;
        for entry in queue.entries.iter().filter(|entry| entry.id == request.holder()) {
            let stat = client.check_stat(&entry.name).await.map_err(from_zk)?;
            if let Some(stat) = stat.filter(|stat| stat.ephemeral_owner == session.id) {
                let own = QueueEntry { revision: Some(stat.czxid), ..entry.clone() };
                return Ok(Some((own, queue)));
            }
        }
        Ok(None)
    }

    /// Checks whether this request got the lock, and deletes its node if it did not.
    async fn hold_or_leave(
        &self,
        session: &ZkSession,
        key: &LockKey,
        own: QueueEntry,
        mut queue: Queue,
    ) -> Result<TryEnqueue> {
        let client = session.client()?;
        loop {
            match queue.standing_of(&own) {
                Some(Standing::Holds) => return Ok(TryEnqueue::Holds(own)),
                Some(Standing::Waits { .. }) => {}
                Some(Standing::Disagrees(other)) => {
                    self.delete(session, &own).await?;
                    return Ok(TryEnqueue::Disagrees(other));
                }
                None => {
                    return Err(Error::new(ErrorKind::Unavailable, "another client deleted the node of this attempt"));
                }
            }
            let mut others = queue.clone();
            others.entries.retain(|entry| entry.name != own.name);
            others.entries.truncate(SHOWN);
            let (read, left) = join(read_notes(&client, &mut others.entries), leave(&client, &own, &queue)).await;
            if left.map_err(from_zk)? {
                read.map_err(from_zk)?;
                others.check_format()?;
                return Ok(TryEnqueue::Held(others.info(key)));
            }
            queue = self.queue(session, key).await?;
        }
    }
}

/// Deletes this client's node if other nodes still block it. Returns `false` if the node remains in the queue.
///
/// The check and the deletion happen in one transaction. Otherwise, two concurrent attempts could both fail even though the lock is free
/// (rule Q4).
async fn leave(client: &Client, own: &QueueEntry, queue: &Queue) -> Result<bool, Zk> {
    // An exclusive node can hold the lock only if it is first in the queue. So just check that the current first node still
    // exists.
    let blocking = if own.mode == Mode::Exclusive { &queue.entries[..1] } else { queue.blocking(own) };
    let mut transaction = client.new_multi_writer();
    for entry in blocking {
        transaction.add_check_version(&entry.name, -1)?;
    }
    transaction.add_delete(&own.name, None)?;
    match transaction.commit().await {
        Ok(_) => Ok(true),
        // `index` identifies the operation that failed. If the deletion failed, the node was already gone.
        Err(MultiWriteError::OperationFailed { index, source: Zk::NoNode }) => Ok(index >= blocking.len()),
        Err(error) => Err(error.into()),
    }
}

/// Reads the label and the join time of each queue entry. Only dlock's own nodes contain these values.
async fn read_notes(client: &Client, entries: &mut [QueueEntry]) -> Result<(), Zk> {
    for entries in entries.chunks_mut(READ_AT_ONCE) {
        let mut reader = client.new_multi_reader();
        for entry in &*entries {
            reader.add_get_data(&entry.name)?;
        }
        for (entry, result) in entries.iter_mut().zip(reader.commit().await?) {
            if let MultiReadResult::Data { data, stat } = result {
                (entry.revision, entry.metadata) = (Some(stat.czxid), EntryMetadata::read(&data));
            }
        }
    }
    Ok(())
}

/// Fails if the data of a node shows a newer format. A waiter sees such data only when it sets its watches.
fn check_format<'a>(entries: &[QueueEntry], data: impl Iterator<Item = &'a [u8]>) -> Result<()> {
    let with_data =
        |(entry, data): (&QueueEntry, _)| QueueEntry { metadata: EntryMetadata::read(data), ..entry.clone() };
    Queue { revision: 0, entries: entries.iter().zip(data).map(with_data).collect() }.check_format()
}

/// Reads the queue of a lock. The result includes all changes that were made before this call.
async fn read_latest(client: &Client, folder: &str) -> Result<Queue> {
    // Send both requests at once. The server carries out `sync` first.
    let (synced, listed) = join(client.sync(folder), client.get_children(folder)).await;
    synced.map_err(from_zk)?;
    read_folder(folder, listed)
}

/// Returns the queue in a lock's folder. The queue is empty if the folder does not exist.
fn read_folder(folder: &str, listed: Result<(Vec<String>, Stat), Zk>) -> Result<Queue> {
    match listed {
        Ok((_, stat)) if stat.ephemeral_owner != 0 => Err(not_a_folder()),
        Ok((children, _)) => Ok(queue(folder, &children)),
        Err(Zk::NoNode) => Ok(Queue::default()),
        Err(error) => Err(from_zk(error)),
    }
}

/// Resolves when the watch fires or the session ends.
async fn event(watch: OneshotWatcher) {
    // The driver panics here if its own task has ended.
    let _ = AssertUnwindSafe(watch.changed()).catch_unwind().await;
}

async fn terminated(mut states: StateWatcher) {
    while !states.state().is_terminated() {
        states.changed().await;
    }
}

async fn disconnected(mut states: StateWatcher) {
    while states.state() != SessionState::Disconnected {
        states.changed().await;
    }
}

#[async_trait]
impl SessionStore for ZkStore {
    type Session = ZkSession;

    const NAME: &'static str = "zookeeper";

    /// The longest TTL is the servers' `maxSessionTimeout`, which is 20 times `tickTime` by default.
    const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_secs(1), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
        lifetime: Lifetime::Session,
        // The server removes expired sessions once per tick. By default, a tick is 2 s.
        lateness: Duration::from_millis(2_500),
        token_survives: TokenSurvives { restart: true, data_loss: false },
        leases_survive_restart: true,
        fence_floor: true,
        shows: InspectFields { label: true, remaining: false, since: true, waiters: true },
        ..Capabilities::BASE
    };

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Self::CAPABILITIES;
        capabilities.ttl.max = self.longest;
        capabilities
    }

    async fn connect(url: &StoreUrl) -> Result<Self> {
        let settings = Settings::read(url)?;
        // The driver does all its I/O on one global thread, which a forked child does not have.
        static DRIVER: LazyLock<Process> = LazyLock::new(Process::current);
        if !DRIVER.is_current() {
            let message = "the ZooKeeper driver can't work in a process that was forked after its parent had used the driver; \
                           connect only after the fork";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let attempt = || async {
            // The server caps this TTL at its maximum session timeout.
            let client = match settings.connect(Ttl::MAX_DURATION).await {
                Err(Zk::NoHosts) if is_any_electing(url).await => return Err(no_leader()),
                client => client.map_err(from_zk)?,
            };
            // Check that the server supports `list_ephemerals`, which was added in ZooKeeper 3.6.
            client.list_ephemerals(&settings.root).await.map_err(from_zk)?;
            Ok(client.session_timeout())
        };
        let clock = Clock::system();
        let longest = retry_connect(&clock, clock.now() + settings.op_timeout, is_no_leader, attempt).await?;
        Ok(Self { settings, longest, reader: tokio::sync::Mutex::default() })
    }

    async fn open(&self, ttl: Duration) -> Result<(ZkSession, Duration)> {
        let client = self.settings.connect(ttl).await.map_err(from_zk)?;
        let granted = client.session_timeout();
        if granted < ttl {
            let message = format!(
                "the server keeps sessions for {granted:?} at most, which is less than the TTL; use a shorter TTL, or raise the server's \
                 maxSessionTimeout"
            );
            return Err(Error::new(ErrorKind::InvalidConfig, message));
        }
        let id = client.session_id().0;
        let states = client.state_watcher();
        Ok((ZkSession { id, client: Mutex::new(Some(Arc::new(client))), states }, granted))
    }

    /// Sends a `sync`, which only the leader answers. A read is not enough, because a partitioned server may still answer reads after the
    /// session has ended.
    async fn keep_alive(&self, session: &ZkSession) -> Result<()> {
        self.settings.reload();
        session.client()?.sync(&self.settings.root).await.map_err(from_zk)
    }

    async fn ended(&self, session: &ZkSession) {
        terminated(session.states.clone()).await;
    }

    async fn end(&self, session: &ZkSession) -> Result<()> {
        let client = locked(&session.client).take();
        drop(client);
        self.ended(session).await;
        Ok(())
    }

    async fn close(&self) {
        let Some(reader) = self.reader.lock().await.take() else { return };
        let states = reader.state_watcher();
        // The driver ends the session when the last clone is dropped.
        drop(reader);
        terminated(states).await;
    }

    async fn entries(&self, session: &ZkSession) -> Result<Vec<QueueEntry>> {
        let client = session.client()?;
        let root = &self.settings.root;
        let (synced, listed) = join(client.sync(root), client.list_ephemerals(root)).await;
        synced.map_err(from_zk)?;
        Ok(listed.map_err(from_zk)?.iter().filter_map(|path| entry(path)).collect())
    }

    async fn enqueue(&self, session: &ZkSession, request: &Request, is_repeated: bool) -> Result<(QueueEntry, Queue)> {
        let mut found = if is_repeated { self.find(session, request).await? } else { None };
        loop {
            let (own, queue) = match found.take() {
                Some(found) => found,
                None => self.create(session, request).await?,
            };
            if !is_past_the_counter(&own.name) {
                return Ok((own, queue));
            }
            let client = session.client()?;
            delete(&client, &own).await.map_err(|error| error.with_effect(Effect::Unknown))?;
            restart_counter(&client, &self.folder(request.key())).await?;
        }
    }

    async fn try_enqueue(&self, session: &ZkSession, request: &Request, is_repeated: bool) -> Result<TryEnqueue> {
        let (own, queue) = self.enqueue(session, request, is_repeated).await?;
        let tried = self.hold_or_leave(session, request.key(), own, queue).await;
        tried.map_err(|error| error.with_effect(Effect::Unknown))
    }

    /// The connected server may lag behind the cluster, but its data is never older than this session's last read or write.
    async fn queue(&self, session: &ZkSession, key: &LockKey) -> Result<Queue> {
        let folder = self.folder(key);
        let listed = session.client()?.get_children(&folder).await;
        read_folder(&folder, listed)
    }

    async fn watch(
        &self,
        session: &ZkSession,
        key: &LockKey,
        _: &Queue,
        entries: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        let client = session.client()?;
        let folder = self.folder(key);
        let watched = if entries.len() > MOST_WATCHES {
            let watched = client.get_and_watch_children(&folder).await;
            watched.map(|(children, _, watch)| (vec![watch], Some(queue(&folder, &children))))
        } else {
            let watches = try_join_all(entries.iter().map(|entry| client.get_and_watch_data(&entry.name))).await;
            if let Ok(watches) = &watches {
                check_format(entries, watches.iter().map(|(data, ..)| data.as_slice()))?;
            }
            watches.map(|watches| (watches.into_iter().map(|(_, _, watch)| watch).collect(), None))
        };
        match watched {
            Ok((watches, latest)) => {
                let events = watches.into_iter().map(|watch| event(watch).boxed());
                // The future also resolves when the connection is lost, because no events arrive without a connection.
                let events = events.chain([disconnected(session.states.clone()).boxed()]);
                Ok((select_all(events).map(drop).boxed(), latest))
            }
            // One of the nodes is gone, so read the queue again.
            Err(Zk::NoNode) => Ok((ready(()).boxed(), Some(self.queue(session, key).await?))),
            Err(error) => Err(from_zk(error)),
        }
    }

    async fn delete(&self, session: &ZkSession, entry: &QueueEntry) -> Result<bool> {
        let client = session.client()?;
        delete(&client, entry).await
    }

    async fn withdraw(&self, session: &ZkSession, request: &Request) -> Result<()> {
        match self.find(session, request).await? {
            Some((own, _)) => self.delete(session, &own).await.map(drop),
            None => Ok(()),
        }
    }

    async fn inspect(&self, session: Option<&ZkSession>, key: &LockKey) -> Result<LockInfo> {
        let client = self.any_client(session).await?;
        let mut queue = read_latest(&client, &self.folder(key)).await?;
        read_notes(&client, &mut queue.entries).await.map_err(from_zk)?;
        Ok(queue.info(key))
    }

    async fn keys(&self, session: Option<&ZkSession>, prefix: &str) -> Result<Vec<LockKey>> {
        let client = self.any_client(session).await?;
        let root = &self.settings.root;
        let (synced, listed) = join(client.sync(root), client.list_children(root)).await;
        synced.map_err(from_zk)?;
        let folders = match listed {
            Err(Zk::NoNode) => Vec::new(),
            listed => listed.map_err(from_zk)?,
        };
        let keys = folders.iter().filter_map(|folder| LockKey::from_segment(folder));
        Ok(keys.filter(|key| key.as_str().starts_with(prefix)).collect())
    }

    async fn break_lock(&self, session: Option<&ZkSession>, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let client = self.any_client(session).await?;
        let queue = read_latest(&client, &self.folder(key)).await?;
        match queue.entries.iter().find(|entry| entry.id == *holder) {
            Some(entry) => delete(&client, entry).await,
            None => Ok(false),
        }
    }
}

/// Deletes a node. Returns whether the node existed.
async fn delete(client: &Client, entry: &QueueEntry) -> Result<bool> {
    match client.delete(&entry.name, None).await {
        Ok(()) => Ok(true),
        Err(Zk::NoNode) => Ok(false),
        Err(error) => Err(from_zk(error)),
    }
}

impl fmt::Debug for ZkStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZkStore").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl fmt::Debug for ZkSession {
    /// Formats the session id as it appears in the server's `dump` output.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.id)
    }
}
