//! [`Network`]: compares dlock with a store's usual lock while a relay delays all traffic.

use crate::setup::dlock;
use dlock_bench::contention::{Comparison, Contention, Outcome};
use dlock_bench::{Result, Subject, rate_text, time_text};
use dlock_fixtures::Relay;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// What the relay adds to a round trip. Its threads wake up a little late, so [`Probe`] measures the result.
pub(crate) const DELAY: Duration = Duration::from_micros(1_250);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Network {
    /// postgres, mariadb, redis or mongodb
    store: String,
    /// The store's URL for dlock
    url: String,
    /// The server's port on 127.0.0.1
    #[arg(long)]
    port: u16,
    /// How long a client holds the lock, in milliseconds
    #[arg(long, required = true)]
    holds: Vec<u64>,
    /// The numbers of clients
    #[arg(long, required = true)]
    clients: Vec<u32>,
    /// The number of runs for each lock
    #[arg(long)]
    rounds: u32,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    json: PathBuf,
}

/// The lock that people use on a store if they don't use dlock.
pub(crate) struct UsualLock {
    pub(crate) store: &'static str,
    pub(crate) name: &'static str,
    pub(crate) subject: AtUrl,
}

pub(crate) type AtUrl = fn(&str) -> Box<dyn Subject>;

impl Network {
    /// Writes the results of all comparisons that succeed, and fails if any other one is left.
    pub(crate) async fn compare_all(&self) -> Result<()> {
        let usual_lock = crate::stores::usual_lock(&self.store)?;
        let mut comparisons = Vec::new();
        for hold in self.holds.iter().copied().map(Duration::from_millis) {
            for &clients in &self.clients {
                println!("{}, {clients} clients, holds of {hold:?}", usual_lock.store);
                match self.compare(&usual_lock, Contention { clients, hold }).await {
                    Ok(comparison) => comparisons.push(comparison),
                    Err(error) => eprintln!("  not measured: {error}"),
                }
            }
        }
        std::fs::write(&self.json, serde_json::to_string_pretty(&comparisons)?)?;
        if comparisons.iter().any(|comparison| comparison.dlock.overlaps > 0) {
            return Err("two clients of dlock held the lock at the same time".into());
        }
        match self.holds.len() * self.clients.len() - comparisons.len() {
            0 => Ok(()),
            failed => Err(format!("{failed} comparisons failed; their errors are above").into()),
        }
    }

    async fn compare(&self, usual_lock: &UsualLock, contention: Contention) -> Result<Comparison> {
        let locks: [(&str, AtUrl); 2] = [("dlock", |url| Box::new(dlock(url))), (usual_lock.name, usual_lock.subject)];
        let mut outcomes = [Vec::new(), Vec::new()];
        for round in 0..self.rounds {
            // Each run may slow down the one after it.
            for index in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                let (name, subject) = locks[index];
                let outcome = self.run(subject, contention).await.map_err(|error| format!("{name}: {error:?}"))?;
                println!("  {name:<14}{}", progress(&outcome));
                outcomes[index].push(outcome);
            }
        }
        let [dlock, usual] = outcomes.map(|rounds| Outcome::of_rounds(&rounds));
        Ok(Comparison { store: usual_lock.store.into(), usual_lock: usual_lock.name.into(), contention, dlock, usual })
    }

    /// Each run has its own key and its own relay, so nothing that an earlier run left behind is counted.
    async fn run(&self, subject: AtUrl, contention: Contention) -> Result<Outcome> {
        let relay = Relay::slow(self.port, DELAY);
        let probe = Probe::start(DELAY)?;
        let key = format!("bench-{}", uuid::Uuid::new_v4().simple());
        let outcome = contention.run(&*subject(&relay.url(&self.url)), &key).await?;
        Ok(Outcome { connections: relay.peak_connections(), round_trip: probe.median()?, ..outcome })
    }
}

fn progress(outcome: &Outcome) -> String {
    let Outcome { overtaken, fewest_turns, connections, .. } = outcome;
    format!(
        "{:>6}/s, longest wait {}, overtaken {overtaken}, fewest turns {fewest_turns}, {connections} connections, round trip {}",
        rate_text(outcome.rate),
        time_text(outcome.longest_wait),
        time_text(outcome.round_trip),
    )
}

/// Measures round trips to an echo server through another relay. They show whether a busy machine made the relays late.
pub(crate) struct Probe {
    stop: mpsc::Sender<()>,
    times: JoinHandle<io::Result<Vec<Duration>>>,
}

impl Probe {
    pub(crate) fn start(delay: Duration) -> io::Result<Self> {
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Relay::slow(echo.local_addr()?.port(), delay);
        thread::spawn(move || echo.accept().and_then(|(stream, _)| io::copy(&mut &stream, &mut &stream)));
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port()))?;
        let (stop, stopped) = mpsc::channel();
        let times = thread::spawn(move || {
            let mut times = Vec::new();
            while stopped.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let sent = Instant::now();
                stream.write_all(&[0])?;
                stream.read_exact(&mut [0])?;
                times.push(sent.elapsed());
            }
            Ok(times)
        });
        Ok(Self { stop, times })
    }

    /// Stops the probe, and returns the median round trip in nanoseconds.
    pub(crate) fn median(self) -> Result<u64> {
        drop(self.stop);
        let mut times = self.times.join().map_err(|_| "the probe of the relay panicked")??;
        times.sort_unstable();
        let median = times.get(times.len() / 2).ok_or("the probe of the relay got no reply")?;
        Ok(u64::try_from(median.as_nanos())?)
    }
}
