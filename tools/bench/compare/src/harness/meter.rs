//! [`Meter`]: counts what a run costs the server.

use super::Target;
use super::capacity::CapacityMeter;
use dlock_bench::Result;
use std::collections::BTreeMap;

pub(super) type Counts = BTreeMap<&'static str, f64>;

pub(super) enum Meter {
    Nothing,
    RaftProposals { port: u16 },
    CapacityUnits(CapacityMeter),
}

impl Meter {
    /// Returns the store's meter, and the port to which the traffic must go.
    pub(super) async fn start(target: &Target) -> Result<(Self, u16)> {
        let port = target.port;
        match target.store.as_str() {
            "etcd" => Ok((Self::RaftProposals { port }, port)),
            "dynamodb" => CapacityMeter::start(port).await.map(|(meter, port)| (Self::CapacityUnits(meter), port)),
            _ => Ok((Self::Nothing, port)),
        }
    }

    pub(super) async fn read(&self) -> Result<Counts> {
        match self {
            Self::Nothing => Ok(Counts::new()),
            &Self::RaftProposals { port } => {
                let reply = tokio::task::spawn_blocking(move || dlock_fixtures::http(port, "GET /metrics")).await?;
                let (_, metrics) = reply.ok_or("etcd did not send its metrics")?;
                let count =
                    metrics.lines().find_map(|line| line.strip_prefix("etcd_server_proposals_committed_total "));
                Ok(Counts::from([("proposals", count.ok_or("etcd's metrics have no count of proposals")?.parse()?)]))
            }
            Self::CapacityUnits(meter) => meter.read(),
        }
    }
}
