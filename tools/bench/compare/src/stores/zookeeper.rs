//! On ZooKeeper, the benchmark compares dlock with Curator.

use crate::harness::{Rival, Rivals};
use async_trait::async_trait;
use dlock_bench::{RequestCounter, Result, RunningCount};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const LOCKS: &[Rival] = &[Rival::java("Curator", "curator")];

pub(crate) const RIVALS: Rivals =
    Rivals { store: "ZooKeeper", one_key: LOCKS, many_keys: LOCKS, short_holds: LOCKS, in_overview: 1 };

/// Counts the packets that the server received, including pings.
pub(super) struct Packets(pub(super) String);
/// The server's address, and its packet count at the start of the measurement.
struct PacketsBefore(String, u64);

async fn count(address: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"mntr").await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let packets = text.lines().find_map(|line| line.strip_prefix("zk_packets_received"));
    Ok(packets.ok_or("the server does not allow the command mntr")?.trim().parse()?)
}

#[async_trait]
impl RequestCounter for Packets {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        Ok(Box::new(PacketsBefore(self.0.clone(), count(&self.0).await?)))
    }
}

#[async_trait]
impl RunningCount for PacketsBefore {
    async fn stop(self: Box<Self>) -> Result<u64> {
        Ok((count(&self.0).await? - self.1).saturating_sub(1))
    }
}
