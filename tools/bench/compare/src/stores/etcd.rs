//! On etcd, the benchmark compares dlock with the server's lock service, and with the mutex of Go's client.

use super::address;
use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, RunningCount, Subject};
use etcd_client::{Client, DeleteOptions, GetOptions, LockOptions, Txn, TxnOp};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

/// The TTL of a lease, in seconds. It is long enough to outlast the benchmark.
const LEASE_TTL: i64 = 3_600;

const LOCKS: &[Rival] =
    &[Rival::rust("Lock RPC", |url, tasks| Box::new(lock_rpc(address(url), tasks))), Rival::go("Go's mutex", "etcd")];

pub(crate) const RIVALS: Rivals =
    Rivals { store: "etcd", one_key: LOCKS, many_keys: LOCKS, short_holds: LOCKS, in_overview: 2 };

/// The server's lock service. Two tasks with the same lease would both get the lock, so each task has its own.
fn lock_rpc(address: String, tasks: u32) -> impl Subject {
    subject(move || {
        let address = address.clone();
        async move {
            let mut client = Client::connect([address], None).await?;
            let mut leases = Vec::new();
            for _ in 0..tasks {
                leases.push(client.lease_grant(LEASE_TTL, None).await?.id());
            }
            let idle = Arc::new(Mutex::new(leases));
            let client = client.lock_client();
            Ok(move |key: String| {
                let mut client = client.clone();
                let idle = idle.clone();
                async move {
                    let lease = idle.lock().await.pop().ok_or("more tasks than leases")?;
                    let held = client.lock(key, Some(LockOptions::new().with_lease(lease))).await?;
                    Ok(async move {
                        client.unlock(held.key()).await?;
                        idle.lock().await.push(lease);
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
pub(super) struct Messages(pub(super) String);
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
