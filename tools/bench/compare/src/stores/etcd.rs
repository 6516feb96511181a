//! On etcd, the benchmark compares dlock with the raw client and with etcd's own lock.

use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::Setup;
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, Role, RunningCount, Subject};
use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, EventType, GetOptions, LockOptions, PutOptions, SortOrder, SortTarget,
    Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OnceCell, oneshot};

/// The TTL of a client's lease, in seconds. It is long enough to outlast the benchmark.
const LEASE_TTL: i64 = 3_600;

const LOCKS: &[Rival] =
    &[Rival::rust("Lock RPC", |url| Box::new(lock_rpc(address(url)))), Rival::go("Go's mutex", "etcd")];

pub(crate) const RIVALS: Rivals = Rivals { store: "etcd", one_key: LOCKS, many_keys: LOCKS, in_overview: 2 };

pub(crate) fn add_subjects(setup: &mut Setup) -> Result<()> {
    let address = address(setup.plain_url());
    pairs(setup, address.clone());
    queue(setup, address.clone());
    own_lock(setup, address.clone());
    setup.request_counter = Some(Arc::new(Messages(address)));
    Ok(())
}

/// Returns the host and the port of `etcd://host:port/prefix`.
fn address(url: &str) -> String {
    url.split(['/', '?']).nth(2).unwrap_or_default().to_owned()
}

async fn connect(address: &str) -> Result<(Client, i64)> {
    let mut client = Client::connect([address], None).await?;
    let lease = client.lease_grant(LEASE_TTL, None).await?.id();
    Ok((client, lease))
}

/// One transaction acquires the lock by creating a key, and another releases it by deleting the key.
fn pairs(setup: &mut Setup, address: String) {
    let raw = subject(move || {
        let address = address.clone();
        async move {
            let (client, lease) = connect(&address).await?;
            Ok(move |key: String| {
                let mut client = client.clone();
                async move {
                    let absent = Compare::create_revision(key.as_str(), CompareOp::Equal, 0);
                    let put = TxnOp::put(key.as_str(), "", Some(PutOptions::new().with_lease(lease)));
                    let made = client.txn(Txn::new().when([absent]).and_then([put])).await?;
                    let revision = made.header().map_or(0, |header| header.revision());
                    if !made.succeeded() {
                        return Err("another holder has the lock".into());
                    }
                    Ok(async move { delete(&mut client, &key, revision).await })
                }
            })
        }
    });
    setup.add("raw txn + txn", Role::PairBaseline, "uses one connection, and one lease for all keys", raw);
}

async fn delete(client: &mut Client, key: &str, revision: i64) -> Result<()> {
    let ours = Compare::create_revision(key, CompareOp::Equal, revision);
    let done = client.txn(Txn::new().when([ours]).and_then([TxnOp::delete(key, None)])).await?;
    if done.succeeded() { Ok(()) } else { Err("the lock was lost".into()) }
}

#[derive(Default)]
struct Deletions {
    /// For each key, the waiter to notify when the key is deleted.
    waiters: HashMap<Vec<u8>, oneshot::Sender<()>>,
    /// Keys that were deleted while no task was waiting for them.
    deleted: HashSet<Vec<u8>>,
}

type SharedDeletions = Arc<Mutex<Deletions>>;

/// Watches for deleted keys. Call this function before the first waiter joins the queue. Otherwise, the watch would have to request past
/// events, which etcd delays by up to 100 ms.
async fn watch(client: &mut Client, key: &str) -> Result<SharedDeletions> {
    let shared = SharedDeletions::default();
    let mut events = client.watch(format!("{key}/"), Some(WatchOptions::new().with_prefix())).await?;
    let deletions = shared.clone();
    tokio::spawn(async move {
        while let Ok(Some(message)) = events.message().await {
            let deleted = message.events().iter().filter(|event| event.event_type() == EventType::Delete);
            for key in deleted.filter_map(|event| Some(event.kv()?.key().to_vec())) {
                let mut deletions = deletions.lock().expect("no task panicked");
                match deletions.waiters.remove(&key) {
                    // Sending fails if the waiter was cancelled.
                    Some(waiter) => drop(waiter.send(())),
                    None => drop(deletions.deleted.insert(key)),
                }
            }
        }
    });
    Ok(shared)
}

/// A lock whose queue consists of etcd keys. Each waiter adds a key, and waits until the previous key is deleted.
fn queue(setup: &mut Setup, address: String) {
    let raw = subject(move || {
        let address = address.clone();
        async move {
            let (client, lease) = connect(&address).await?;
            let watched = Arc::new(OnceCell::new());
            Ok(move |key: String| {
                let mut client = client.clone();
                let watched = watched.clone();
                async move {
                    let shared: &SharedDeletions = watched.get_or_try_init(|| watch(&mut client, &key)).await?;
                    let own = format!("{key}/{}", uuid::Uuid::new_v4().simple());
                    let put = TxnOp::put(own.as_str(), "", Some(PutOptions::new().with_lease(lease)));
                    let last_two = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Descend);
                    let get = TxnOp::get(format!("{key}/"), Some(last_two.with_limit(2).with_keys_only()));
                    let made = client.txn(Txn::new().and_then([put, get])).await?;
                    let revision = made.header().map_or(0, |header| header.revision());
                    let before = made.op_responses().iter().find_map(|answer| match answer {
                        TxnOpResponse::Get(found) => found.kvs().get(1).map(|kv| kv.key().to_vec()),
                        _ => None,
                    });
                    if let Some(before) = before {
                        let (sender, deleted) = oneshot::channel();
                        let must_wait = {
                            let mut shared = shared.lock().expect("no task panicked");
                            !shared.deleted.remove(&before) && shared.waiters.insert(before, sender).is_none()
                        };
                        if must_wait {
                            deleted.await?;
                        }
                    }
                    Ok(async move { delete(&mut client, &own, revision).await })
                }
            })
        }
    });
    let note = "uses one connection, one lease and one watch on the queue; leaves keys behind after errors";
    setup.add("raw queue, one watch", Role::HandOverBaseline, note, raw);
}

fn own_lock(setup: &mut Setup, address: String) {
    let peer = subject(move || {
        let address = address.clone();
        async move {
            let client = Client::connect([&address], None).await?;
            Ok(move |key: String| {
                let mut client = client.clone();
                async move {
                    // Each acquisition needs its own etcd lease, because two acquisitions with the same lease would both get the
                    // lock.
                    let held = client.lock(key, None).await?;
                    Ok(async move {
                        client.unlock(held.key()).await?;
                        Ok(())
                    })
                }
            })
        }
    });
    let note = "uses the server's lock service, with a lease of 60 s for each acquisition, which is not renewed";
    setup.add("etcd-client lock()", Role::Peer, note, peer);
}

/// The server's lock service at its fastest, with one lease per client. The tasks of a client don't exclude each other.
fn lock_rpc(address: String) -> impl Subject {
    subject(move || {
        let address = address.clone();
        async move {
            let (client, lease) = connect(&address).await?;
            let client = client.lock_client();
            Ok(move |key: String| {
                let mut client = client.clone();
                async move {
                    let held = client.lock(key, Some(LockOptions::new().with_lease(lease))).await?;
                    Ok(async move {
                        client.unlock(held.key()).await?;
                        Ok(())
                    })
                }
            })
        }
    })
}

/// Leaves as many deleted entries in the folder of dlock's lock as `count` holds would.
pub(crate) async fn leave_deleted_entries(url: &str, key: &str, count: u32) -> Result<()> {
    /// The server's default limit.
    const PER_TRANSACTION: u32 = 128;
    let mut client = Client::connect([address(url)], None).await?;
    let folder = format!("dlock/{key}/");
    let locks = dlocks::connect(url).await?;
    let guard = locks.lock(key).acquire().await?;
    if client.get(folder.as_str(), Some(GetOptions::new().with_prefix())).await?.count() != 1 {
        return Err(format!("the lock's entry is not in {folder}; use a URL without a path or a prefix").into());
    }
    guard.release().await?;
    locks.close().await?;
    for first in (0..count).step_by(PER_TRANSACTION as usize) {
        let put = |_| TxnOp::put(format!("{folder}x-{}", uuid::Uuid::new_v4().simple()), "", None);
        let puts: Vec<_> = (first..count.min(first + PER_TRANSACTION)).map(put).collect();
        client.txn(Txn::new().and_then(puts)).await?;
    }
    client.delete(folder, Some(DeleteOptions::new().with_prefix())).await?;
    Ok(())
}

/// Counts the gRPC messages that the server has received.
struct Messages(String);
/// The server's address, and its message count at the start of the measurement.
struct MessagesBefore(String, u64);

async fn count(address: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let counts = text.lines().filter(|line| line.starts_with("grpc_server_msg_received_total{"));
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count as text")]
    Ok(counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64)
}

#[async_trait]
impl RequestCounter for Messages {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        Ok(Box::new(MessagesBefore(self.0.clone(), count(&self.0).await?)))
    }
}

#[async_trait]
impl RunningCount for MessagesBefore {
    async fn stop(self: Box<Self>) -> Result<u64> {
        Ok(count(&self.0).await? - self.1)
    }
}
