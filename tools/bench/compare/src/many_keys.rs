//! [`ManyKeys`]: the tasks of a few clients lock a key per order, while a relay delays all traffic.

use crate::network::{AtUrl, DELAY, Probe};
use crate::setup::dlock;
use dlock_bench::{Client, Result, Subject, rate_text, time_text};
use dlock_fixtures::Relay;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The tasks of each client.
const TASKS: u32 = 50;
const HOLD: Duration = Duration::from_millis(5);
const WARM_UP: Duration = Duration::from_millis(1_500);
const MEASURED: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(crate) struct ManyKeys {
    /// postgres, mariadb, redis or mongodb
    store: String,
    /// The store's URL for dlock
    url: String,
    /// The server's port on 127.0.0.1
    #[arg(long)]
    port: u16,
    /// The number of runs for each lock
    #[arg(long)]
    rounds: u32,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: PathBuf,
}

/// The locks that dlock is compared with, and the name of their store.
pub(crate) struct Rivals {
    pub(crate) store: &'static str,
    pub(crate) locks: &'static [(&'static str, AtUrl)],
}

#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    clients: u32,
    /// Whether some calls use the same keys as others.
    is_mixed: bool,
    delay: Duration,
}

const LOADS: [Load; 3] = [
    Load { name: "new keys", clients: 1, is_mixed: false, delay: DELAY },
    Load { name: "mix", clients: 3, is_mixed: true, delay: DELAY },
    Load { name: "new keys, 50 ms", clients: 1, is_mixed: false, delay: Duration::from_millis(50) },
];

/// Times are in nanoseconds.
#[derive(Clone, Copy)]
struct Outcome {
    rate: f64,
    median_acquire: u64,
    round_trip: u64,
    connections: usize,
}

impl ManyKeys {
    pub(crate) async fn compare_all(&self) -> Result<()> {
        let rivals = crate::stores::rivals(&self.store)?;
        let own: (&str, AtUrl) = ("dlock", |url| Box::new(dlock(url)));
        let locks: Vec<_> = std::iter::once(own).chain(rivals.locks.iter().copied()).collect();
        let mut rows: Vec<Value> = Vec::new();
        for load in LOADS {
            println!("{}, {}", rivals.store, load.name);
            let mut outcomes = vec![Vec::new(); locks.len()];
            // Each run may slow down the one after it, so each round begins with another lock.
            for index in (0..self.rounds as usize).flat_map(|round| round..round + locks.len()) {
                let (name, subject) = locks[index % locks.len()];
                let outcome = self.run(subject, load).await.map_err(|error| format!("{name}: {error:?}"))?;
                let [median, round_trip] = [outcome.median_acquire, outcome.round_trip].map(time_text);
                println!(
                    "  {name:<18}{:>6}/s, median acquire {median}, round trip {round_trip}",
                    rate_text(outcome.rate)
                );
                outcomes[index % locks.len()].push(outcome);
            }
            for ((name, _), mut rounds) in locks.iter().zip(outcomes) {
                rounds.sort_by(|one, other| one.rate.total_cmp(&other.rate));
                let Outcome { rate, median_acquire, round_trip, connections } = rounds[rounds.len() / 2];
                rows.push(json!({
                    "store": rivals.store,
                    "load": load.name,
                    "lock": name,
                    "rate": rate,
                    "median_acquire": median_acquire,
                    "round_trip": round_trip,
                    "connections": connections,
                }));
            }
        }
        Ok(std::fs::write(&self.json, serde_json::to_string_pretty(&rows)?)?)
    }

    async fn run(&self, subject: AtUrl, load: Load) -> Result<Outcome> {
        let relay = Relay::slow(self.port, load.delay);
        let subject: Box<dyn Subject> = subject(&relay.url(&self.url));
        let mut clients = Vec::new();
        for _ in 0..load.clients {
            clients.push(subject.client().await?);
        }
        let probe = Probe::start(load.delay)?;
        let run = Arc::new(Run {
            prefix: uuid::Uuid::new_v4().simple().to_string()[..8].to_owned(),
            is_mixed: load.is_mixed,
            from: Instant::now() + WARM_UP,
            held: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for client in (0..TASKS).flat_map(|_| &clients) {
            tasks.spawn(run.clone().work(client.clone()));
        }
        let mut acquires = Vec::new();
        while let Some(of_task) = tasks.join_next().await {
            acquires.extend(of_task??);
        }
        let round_trip = probe.median()?;
        for client in clients {
            client.close().await?;
        }
        acquires.sort_unstable();
        Ok(Outcome {
            rate: f64::from(u32::try_from(acquires.len())?) / MEASURED.as_secs_f64(),
            median_acquire: u64::try_from(acquires.get(acquires.len() / 2).ok_or("no call got its lock")?.as_nanos())?,
            round_trip,
            connections: relay.peak_connections(),
        })
    }
}

struct Run {
    prefix: String,
    is_mixed: bool,
    /// The end of the warm-up.
    from: Instant,
    held: Mutex<HashSet<String>>,
}

impl Run {
    /// Of a hundred calls in the mix, one locks the same key, and nine lock one of a hundred keys.
    fn key(&self) -> String {
        let (order, chance) = uuid::Uuid::new_v4().as_u64_pair();
        match chance % 100 {
            0 if self.is_mixed => format!("{}/stock", self.prefix),
            1..10 if self.is_mixed => format!("{}/customer/{}", self.prefix, chance / 100 % 100),
            _ => format!("{}/order/{order:016x}", self.prefix),
        }
    }

    /// Returns how long each measured acquisition took.
    async fn work(self: Arc<Self>, client: Arc<dyn Client>) -> Result<Vec<Duration>> {
        let measured = self.from..self.from + MEASURED;
        let held = || self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let mut acquires = Vec::new();
        while Instant::now() < measured.end {
            let key = self.key();
            let requested = Instant::now();
            let lock = client.acquire(&key).await?;
            let acquired = Instant::now();
            if !held().insert(key.clone()) {
                return Err(format!("two tasks held {key} at the same time").into());
            }
            // The timer of tokio rounds up, by half a millisecond on average.
            tokio::time::sleep(HOLD - Duration::from_micros(500)).await;
            held().remove(&key);
            lock.release().await?;
            acquires.extend(measured.contains(&acquired).then_some(acquired - requested));
        }
        Ok(acquires)
    }
}
