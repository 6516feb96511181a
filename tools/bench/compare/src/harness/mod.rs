//! Measures one lock under one [`Load`], while a relay delays all traffic. Locks in all languages share the schedule
//! and the arithmetic.

mod capacity;
mod load;
mod message;
mod meter;
mod probe;
mod program;
mod relay;
mod rival;
mod row;
mod tasks;

pub(crate) use load::{HOLD, Keys, Load};
pub(crate) use message::Message;
pub(crate) use probe::Probe;
pub(crate) use relay::Relay;
pub(crate) use rival::{DLOCK, Rival, Rivals};
pub(crate) use row::Row;

use async_trait::async_trait;
use dlock_bench::{Result, Sample, now};
use meter::Meter;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long connecting, stopping, or the wait for the next grant may take.
const PATIENCE: Duration = Duration::from_secs(120);

/// The server to measure, and the file for the results.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// redis, etcd, zookeeper, dynamodb, postgres, mariadb or mongodb
    pub(crate) store: String,
    /// The store's URL for dlock
    pub(crate) url: String,
    /// The server's port on 127.0.0.1
    #[arg(long)]
    pub(crate) port: u16,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: PathBuf,
}

impl Target {
    /// The store's name in reports.
    pub(crate) fn title(&self) -> Result<&'static str> {
        Ok(crate::stores::rivals(&self.store)?.store)
    }

    /// Returns the URL with the port of a relay.
    pub(crate) fn url_at(&self, port: u16) -> Result<String> {
        let server = format!(":{}", self.port);
        if !self.url.contains(&server) {
            return Err(format!("the URL must contain the port {}", self.port).into());
        }
        Ok(self.url.replace(&server, &format!(":{port}")))
    }

    pub(crate) fn write(&self, rows: &[impl serde::Serialize]) -> Result<()> {
        Ok(std::fs::write(&self.json, serde_json::to_string_pretty(rows)?)?)
    }
}

pub(crate) fn new_key() -> String {
    format!("bench-{:08x}", uuid::Uuid::new_v4().as_fields().0)
}

/// Tasks that acquire, hold and release locks in a loop.
#[async_trait(?Send)]
trait Loops {
    /// Connects the clients, and starts their tasks. Each client first locks a key of its own, because some connect
    /// only then.
    async fn start(&mut self, url: &str, key: &str, load: &Load) -> Result<()>;
    /// The number of grants since the start.
    async fn count(&mut self) -> Result<u64>;
    /// Lets each task finish its turn without a further hold, and closes the clients. Returns all turns.
    async fn stop(&mut self) -> Result<Vec<Sample>>;
}

/// A lock under measurement. Its process serves all runs, so that Java stays warm.
pub(crate) struct Runner {
    rival: Rival,
    peers: PathBuf,
    /// A run that fails drops the loops, which ends them.
    idle: Option<Box<dyn Loops>>,
}

impl Runner {
    /// `peers` is the folder with the programs of locks in other languages.
    pub(crate) fn new(rival: Rival, peers: &Path) -> Self {
        Self { rival, peers: peers.to_owned(), idle: None }
    }

    /// Uses another form of the same lock for the next runs, such as one with a pool.
    pub(crate) fn switch_to(&mut self, rival: Rival) {
        if rival.is_rust() {
            self.rival = rival;
            self.idle = None;
        }
    }

    async fn start(&mut self, url: &str, key: &str, load: &Load) -> Result<Box<dyn Loops>> {
        let mut loops = match self.idle.take() {
            Some(loops) => loops,
            None => self.rival.loops(&self.peers)?,
        };
        let started = timeout(PATIENCE, loops.start(url, key, load)).await;
        started.map_err(|_| format!("the clients did not connect within {PATIENCE:?}"))??;
        Ok(loops)
    }

    async fn stop(&mut self, mut loops: Box<dyn Loops>) -> Result<Vec<Sample>> {
        let stopped = timeout(PATIENCE, loops.stop()).await;
        let samples = stopped.map_err(|_| format!("a client still waited {PATIENCE:?} after the end"))??;
        self.idle = Some(loops);
        Ok(samples)
    }

    /// Runs at full speed, so that Java compiles the code of the client and the server. A few tasks leave CPU time for
    /// the compiler.
    pub(crate) async fn warm_up(&mut self, target: &Target, time: Duration) -> Result<()> {
        let new_keys = Load { tasks: 4, hold: Duration::ZERO, ..Load::new_keys() };
        for (load, time) in [(Load::one_key(4, Duration::ZERO), time / 3), (new_keys, time * 2 / 3)] {
            let loops = self.start(&target.url, &new_key(), &load).await?;
            sleep(time).await;
            self.stop(loops).await?;
        }
        Ok(())
    }

    /// Each run has its own keys and its own relay, so nothing that an earlier run left behind is counted.
    pub(crate) async fn run(&mut self, target: &Target, load: &Load, delay: Duration) -> Result<Row> {
        let key = new_key();
        #[cfg(feature = "etcd")]
        if load.deleted_entries > 0 {
            crate::stores::etcd::leave_deleted_entries(&target.url, &key, load.deleted_entries).await?;
        }
        let (meter, port) = Meter::start(target).await?;
        let relay = Relay::slow(port, delay)?;
        let mut loops = self.start(&target.url_at(relay.port())?, &key, load).await?;
        // After one turn per client, the queue is full, and the waits have their final length.
        run_for(&mut *loops, load.warm_up, load.turns.min(1) * load.clients).await?;
        let probe = Probe::start(delay)?;
        let before = meter.read().await?;
        let from = now();
        run_for(&mut *loops, load.measured, load.turns * load.clients).await?;
        let until = now();
        let after = meter.read().await?;
        let round_trip = probe.median()?;
        let mut samples = self.stop(loops).await?;
        let mut row = Row::new(target.title()?, self.rival.name, load, &mut samples, from..until)?;
        row.outcome.round_trip = round_trip;
        row.outcome.connections = relay.peak_connections();
        let seconds = Duration::from_nanos(until - from).as_secs_f64();
        row.per_second = after.into_iter().map(|(name, count)| (name, (count - before[name]) / seconds)).collect();
        Ok(row)
    }
}

/// Waits until this time has passed, and the tasks have had this many further grants.
async fn run_for(loops: &mut dyn Loops, time: Duration, grants: u32) -> Result<()> {
    let mut count = loops.count().await?;
    let goal = count + u64::from(grants);
    sleep(time).await;
    let mut last_progress = Instant::now();
    loop {
        let previous = std::mem::replace(&mut count, loops.count().await?);
        if count >= goal {
            return Ok(());
        } else if count > previous {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > PATIENCE {
            return Err(format!("no client got the lock for {PATIENCE:?}").into());
        }
        sleep(Duration::from_millis(100)).await;
    }
}
