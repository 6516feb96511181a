//! [`STORES`]: the stores that can be tested.

use crate::history::LosesLeases;
use crate::moving::{self, Move};
use crate::redis_failover::{DEPLOYMENTS, Deployment};
use dlock_fixtures::{ClusterKind, Peer, Servers, TestServer, with_parameters};
use rusqlite::{Connection, OpenFlags};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

/// A store that can be tested, and its configuration.
#[derive(Debug)]
pub struct Store {
    /// The store's name on the command line.
    pub name: &'static str,
    /// Whether a crash or a pause can make the store's server lose leases.
    pub loses_leases: LosesLeases,
    /// The number of servers.
    pub members: u32,
    /// The number of ports that each server uses for intra-cluster traffic. This is 0 if faults can't interrupt that
    /// traffic.
    pub(crate) peer_ports: usize,
    /// The store's row in the table of test servers. The local store and the moves have none.
    row: Option<&'static dlock_fixtures::Store>,
    /// The servers of a Redis that fails over.
    redis: Option<Deployment>,
    /// The machines of a cluster that runs in a network of its own.
    sick: Option<ClusterKind>,
}

/// All stores: the local store, each store that has a test server, and some moves.
pub static STORES: LazyLock<Vec<Store>> = LazyLock::new(|| {
    let local = Store {
        name: "local",
        loses_leases: LosesLeases::Never,
        members: 0,
        peer_ports: 0,
        row: None,
        redis: None,
        sick: None,
    };
    let with_servers = dlock_fixtures::STORES.iter().map(|row| Store {
        name: row.name,
        loses_leases: match row.name {
            "redis-volatile" | "gcs" => LosesLeases::WhenKilled,
            "etcd-3" => LosesLeases::WhenResumed,
            _ => LosesLeases::Never,
        },
        members: row.members,
        peer_ports: row.peer_ports,
        row: Some(row),
        redis: None,
        sick: None,
    });
    let moves = moving::NAMES.map(|name| Store { name, members: 2, ..local });
    std::iter::once(local).chain(with_servers).chain(moves).collect()
});

/// The stores that run only if they are named, because each of their server faults is a slow failover.
static FAILOVERS: LazyLock<[Store; 6]> = LazyLock::new(|| {
    DEPLOYMENTS.map(|(name, deployment)| Store {
        name,
        loses_leases: LosesLeases::Never,
        members: 1,
        peer_ports: 0,
        row: None,
        redis: Some(deployment),
        sick: None,
    })
});

/// The clusters whose members hang, lag, and lose each other while clients still reach them. They run only if they are
/// named, because they need root.
static SICK: LazyLock<[Store; 8]> = LazyLock::new(|| {
    let clusters = [
        ("redis-sentinel-sick", ClusterKind::Sentinel),
        ("redis-cluster-sick", ClusterKind::RedisCluster),
        ("etcd-sick", ClusterKind::Etcd),
        ("zk-sick", ClusterKind::ZooKeeper),
        ("consul-sick", ClusterKind::Consul),
        ("nats-sick", ClusterKind::Nats),
        ("galera-sick", ClusterKind::Galera),
        ("mongo-sick", ClusterKind::Mongo),
    ];
    clusters.map(|(name, kind)| Store {
        name,
        loses_leases: if kind == ClusterKind::Etcd { LosesLeases::WhenResumed } else { LosesLeases::Never },
        members: kind.size(),
        peer_ports: 0,
        row: None,
        redis: None,
        sick: Some(kind),
    })
});

/// How long a member of a sick Redis, Galera or MongoDB cluster must be silent before the others give it up.
const FAIL_AFTER: Duration = Duration::from_millis(1_500);

impl Store {
    /// Whether a run must first [enter a network](dlock_fixtures::Network::enter) of its own.
    pub(crate) fn needs_network(&self) -> bool {
        self.sick.is_some()
    }

    /// Finds a store by its name.
    ///
    /// # Errors
    /// Fails if there is no such store. The error message lists the available stores.
    pub fn named(name: &str) -> Result<&'static Self, String> {
        let all = || STORES.iter().chain(FAILOVERS.iter()).chain(SICK.iter());
        all().find(|store| store.name == name).ok_or_else(|| {
            let names: Vec<_> = all().map(|store| store.name).collect();
            format!("unknown store {name:?}; choose from {}", names.join(", "))
        })
    }

    /// Starts the servers. `peers` lists each server's ports for intra-cluster traffic.
    pub(crate) fn start(&self, folder: &Path, peers: &[Vec<Peer>]) -> Servers {
        if let Some(stores) = Move::named(self.name) {
            return stores.start();
        }
        if let Some(deployment) = self.redis {
            return vec![deployment.start()];
        }
        if let Some(kind) = self.sick {
            return kind.start(FAIL_AFTER).into_iter().map(|machine| Box::new(machine) as _).collect();
        }
        match self.row {
            None => vec![Box::new(LockFile { path: lock_file(folder), write_lock: Mutex::default() })],
            Some(row) if row.name == "azure" => vec![Box::new(NeverKilled(row.start().0))],
            Some(row) => row.start_members(peers),
        }
    }

    /// The URL for servers that listen on these ports on 127.0.0.1.
    pub(crate) fn url(&self, ports: &[u16], folder: &Path) -> String {
        self.url_with(ports, folder, "op_timeout=2s")
    }

    /// Like [`url`](Self::url), with other parameters instead of the short timeout.
    pub(crate) fn url_with(&self, ports: &[u16], folder: &Path, parameters: &str) -> String {
        let url = match (self.sick, self.redis, self.row) {
            (Some(kind), ..) => sick_url(kind, ports),
            (_, Some(deployment), _) => deployment.url(ports[0]),
            (.., Some(row)) => row.url_at(ports),
            (None, None, None) => format!("local:{}", lock_file(folder)),
        };
        let url = Move::named(self.name).map_or(url, |stores| stores.url(ports));
        with_parameters(&url, parameters)
    }
}

/// Each URL begins with another machine.
fn sick_url(kind: ClusterKind, ports: &[u16]) -> String {
    static URLS: AtomicUsize = AtomicUsize::new(0);
    let mut rotated = ports.to_vec();
    rotated.rotate_left(URLS.fetch_add(1, Ordering::Relaxed) % ports.len());
    kind.url_at(&rotated)
}

fn lock_file(folder: &Path) -> String {
    folder.join("locks.db").display().to_string()
}

/// A server that is paused instead of killed. Azure's test server keeps its data in memory. After a restart, the
/// container would be missing, and all requests would fail.
#[derive(Debug)]
struct NeverKilled(Box<dyn TestServer>);

impl TestServer for NeverKilled {
    fn url(&self) -> String {
        self.0.url()
    }
    fn port(&self) -> u16 {
        self.0.port()
    }
    fn kill(&mut self) {
        self.0.pause();
    }
    fn restart_process(&mut self) {
        self.0.resume();
    }
    fn pause(&self) {
        self.0.pause();
    }
    fn resume(&self) {
        self.0.resume();
    }
}

/// A local store's file. To pause the store, this type holds SQLite's write lock on the file.
#[derive(Debug)]
pub(crate) struct LockFile {
    pub(crate) path: String,
    write_lock: Mutex<Option<Connection>>,
}

impl TestServer for LockFile {
    fn url(&self) -> String {
        format!("local:{}", self.path)
    }

    fn port(&self) -> u16 {
        0
    }

    fn kill(&mut self) {}

    fn restart_process(&mut self) {}

    fn pause(&self) {
        // If the workers have not created the file yet, there is nothing to pause.
        let Ok(connection) = Connection::open_with_flags(&self.path, OpenFlags::SQLITE_OPEN_READ_WRITE) else { return };
        let locked =
            connection.busy_timeout(Duration::from_secs(2)).and_then(|()| connection.execute_batch("BEGIN IMMEDIATE"));
        *self.write_lock.lock().unwrap_or_else(PoisonError::into_inner) = locked.is_ok().then_some(connection);
    }

    fn resume(&self) {
        // When the connection is closed, SQLite rolls the transaction back and releases the write lock.
        *self.write_lock.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
