//! On Redis, the benchmark compares dlock with the raw client, rslock and distributed-lock.

use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::{Setup, plain_url};
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, Role, RunningCount, Subject};
use futures_util::StreamExt;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, Client, Script};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// The default TTL of dlock.
const TTL: Duration = Duration::from_secs(30);

pub(crate) fn add_subjects(setup: &mut Setup) -> Result<()> {
    let client = Client::open(setup.plain_url())?;
    pairs(setup, client.clone());
    baton(setup, client.clone());
    let note = "polls after up to 200 ms (its default); has no queue and no fencing token, and does not renew locks";
    setup.add("rslock", Role::Peer, note, rslock(setup.plain_url().to_owned()));
    #[cfg(feature = "distributed-lock")]
    distributed_lock(setup);
    setup.request_counter = Some(Arc::new(Monitor(client)));
    Ok(())
}

/// Deletes all keys of the Redis database, which only the benchmark uses.
pub(crate) async fn clear(url: &str) -> Result<()> {
    let mut connection = Client::open(url)?.get_multiplexed_async_connection().await?;
    Ok(redis::cmd("FLUSHDB").exec_async(&mut connection).await?)
}

const DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";

/// A lock that sends as few requests as possible. It has no queue, fencing tokens or renewals.
fn pairs(setup: &mut Setup, client: Client) {
    let raw = subject(move || {
        let client = client.clone();
        async move {
            let connection = connect(&client).await?;
            let delete = Arc::new(Script::new(DELETE));
            Ok(move |key: String| {
                let mut connection = connection.clone();
                let delete = delete.clone();
                async move {
                    let id = uuid::Uuid::new_v4().simple().to_string();
                    let mut set = redis::cmd("SET");
                    set.arg(&key).arg(&id).arg("NX").arg("PX").arg(TTL.as_millis() as u64);
                    let done: Option<String> = set.query_async(&mut connection).await?;
                    done.ok_or("another holder has the lock")?;
                    Ok(async move {
                        let deleted: u64 = delete.key(key).arg(id).invoke_async(&mut connection).await?;
                        if deleted == 1 { Ok(()) } else { Err("the lock was lost".into()) }
                    })
                }
            })
        }
    });
    let note =
        "uses one connection; one command acquires the lock, and a script deletes the key if it still has our value";
    setup.add("raw SET NX PX + script", Role::PairBaseline, note, raw);
}

/// The fastest way to hand over a lock in Redis: `RPUSH` wakes the client that has been blocked in `BLPOP` the longest.
fn baton(setup: &mut Setup, client: Client) {
    let raw = subject(move || {
        let client = client.clone();
        async move {
            let idle: Arc<Mutex<Vec<MultiplexedConnection>>> = Arc::default();
            Ok(move |key: String| {
                let client = client.clone();
                let idle = idle.clone();
                async move {
                    let kept = idle.lock().await.pop();
                    let mut connection = match kept {
                        Some(connection) => connection,
                        None => connect_and_create_baton(&client, &key).await?,
                    };
                    let _: (String, String) = redis::cmd("BLPOP").arg(&key).arg(0).query_async(&mut connection).await?;
                    Ok(async move {
                        let _: u64 = connection.rpush(&key, 1).await?;
                        idle.lock().await.push(connection);
                        Ok(())
                    })
                }
            })
        }
    });
    let note = "uses a connection for each task; has no holder and no TTL";
    setup.add("raw BLPOP baton", Role::HandOverBaseline, note, raw);
}

/// Connects without a response timeout. The default is 500 ms.
async fn connect(client: &Client) -> Result<MultiplexedConnection> {
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
}

async fn connect_and_create_baton(client: &Client, key: &str) -> Result<MultiplexedConnection> {
    let mut connection = connect(client).await?;
    // The lock is a Redis list with one element. Only the first client adds this element.
    let is_first: bool = connection.set_nx(format!("{key}:created"), 1).await?;
    if is_first {
        let _: u64 = connection.rpush(key, 1).await?;
    }
    Ok(connection)
}

const REDISSON: Rival = Rival::java("Redisson", "redisson");

pub(crate) const RIVALS: Rivals =
    Rivals { store: "Redis", one_key: &[REDISSON, RSLOCK], many_keys: &[REDISSON, RSLOCK], in_overview: 1 };

const RSLOCK: Rival = Rival::rust("rslock", |url| Box::new(rslock(plain_url(url).to_owned())));

fn rslock(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let manager = rslock::LockManager::new(vec![url.as_str()]);
            Ok(move |key: String| {
                let manager = manager.clone();
                async move {
                    let guard = manager.acquire(key.as_str(), TTL).await?;
                    Ok(async move {
                        guard.release().await;
                        Ok(())
                    })
                }
            })
        }
    })
}

#[cfg(feature = "distributed-lock")]
fn distributed_lock(setup: &mut Setup) {
    use distributed_lock_core::{DistributedLock, LockHandle, LockProvider};
    /// The maximum time that a task waits for the lock.
    const WAIT: Duration = Duration::from_secs(60);
    let url = setup.plain_url().to_owned();
    let peer = subject(move || {
        let url = url.clone();
        async move {
            let provider = distributed_lock_redis::RedisLockProvider::builder().url(url).expiry(TTL).build().await?;
            let provider = Arc::new(provider);
            Ok(move |key: String| {
                let provider = provider.clone();
                async move {
                    let handle = provider.create_lock(&key).acquire(Some(WAIT)).await?;
                    Ok(async move { Ok(handle.release().await?) })
                }
            })
        }
    });
    setup.add("distributed-lock", Role::Peer, "polls and renews its locks; has no queue and no fencing token", peer);
}

/// Uses `MONITOR` to count requests. Ignores the commands that Lua scripts run.
struct Monitor(Client);

struct MonitorCount {
    requests: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

#[async_trait]
impl RequestCounter for Monitor {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let mut lines = self.0.get_async_monitor().await?.into_on_message::<String>();
        let requests = Arc::new(AtomicU64::new(0));
        let task = tokio::spawn({
            let requests = requests.clone();
            async move {
                while let Some(line) = lines.next().await {
                    requests.fetch_add(u64::from(!line.contains(" lua] ")), Ordering::Relaxed);
                }
            }
        });
        Ok(Box::new(MonitorCount { requests, task }))
    }
}

#[async_trait]
impl RunningCount for MonitorCount {
    async fn stop(self: Box<Self>) -> Result<u64> {
        // The output of MONITOR arrives with a small delay.
        tokio::time::sleep(Duration::from_millis(50)).await;
        self.task.abort();
        Ok(self.requests.load(Ordering::Relaxed))
    }
}
