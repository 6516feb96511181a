//! On Redis, the benchmark compares dlock with Redisson, rslock and a bare `SET NX`.

use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::plain_url;
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, RunningCount, Subject};
use futures_util::StreamExt;
use redis::Client;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The default TTL of dlock.
const TTL: Duration = Duration::from_secs(30);

/// Deletes all keys of the Redis database, which only the benchmark uses.
pub(crate) async fn clear(url: &str) -> Result<()> {
    let mut connection = Client::open(url)?.get_multiplexed_async_connection().await?;
    Ok(redis::cmd("FLUSHDB").exec_async(&mut connection).await?)
}

const REDISSON: Rival = Rival::java("Redisson", "redisson");

pub(crate) const RIVALS: Rivals = Rivals {
    store: "Redis",
    one_key: &[REDISSON, RSLOCK],
    many_keys: &[REDISSON, RSLOCK],
    short_holds: &[REDISSON, SET_NX],
    in_overview: 1,
};

const RSLOCK: Rival = Rival::rust("rslock", |url, _| Box::new(rslock(plain_url(url).to_owned())));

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

const SET_NX: Rival = Rival::rust("bare SET NX", |url, _| Box::new(set_nx(plain_url(url).to_owned())));
/// How long a bare `SET NX` pauses if its key is held.
const PAUSE: Duration = Duration::from_millis(5);
const DELETE_OWN: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('del', KEYS[1]) end";

/// The least that a lock can do. It has no queue, no fencing token and no renewal.
fn set_nx(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let connection = Client::open(url)?.get_multiplexed_async_connection().await?;
            let delete_own = Arc::new(redis::Script::new(DELETE_OWN));
            Ok(move |key: String| {
                let mut connection = connection.clone();
                let delete_own = delete_own.clone();
                async move {
                    let owner = uuid::Uuid::new_v4().to_string();
                    let mut set = redis::cmd("SET");
                    set.arg(&key).arg(&owner).arg("NX").arg("EX").arg(TTL.as_secs());
                    while !set.query_async::<bool>(&mut connection).await? {
                        tokio::time::sleep(PAUSE).await;
                    }
                    Ok(async move { Ok(delete_own.key(key).arg(owner).invoke_async(&mut connection).await?) })
                }
            })
        }
    })
}

/// Uses `MONITOR` to count requests. Ignores the commands that Lua scripts run.
pub(super) struct Monitor(pub(super) String);

struct MonitorCount {
    requests: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

#[async_trait]
impl RequestCounter for Monitor {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let mut lines = Client::open(self.0.as_str())?.get_async_monitor().await?.into_on_message::<String>();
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
