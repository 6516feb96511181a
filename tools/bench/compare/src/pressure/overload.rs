//! [`Overload`]: calls arrive at a fixed rate, whether or not the earlier ones have finished.

use super::throttle::{Cost, Throttle};
use super::{heap, warnings};
use crate::harness::{Target, new_key};
use dlock_bench::Result;
use dlock_fixtures::with_parameters;
use dlocks::{Error, ErrorKind, Locks};
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const LIMIT: Duration = Duration::from_secs(1);
const HOLD: Duration = Duration::from_millis(50);
/// At the default capacity, the highest load needs ten permits. So the server decides the rate.
const PERMITS: u32 = 50;
/// The locks that the clients hold throughout.
const HELD: usize = 10;
/// The highest load outlasts this TTL, so a lock survives only if its renewals get through.
const TTL: &str = "ttl=10s";
/// The load before and after the overload, as a multiple of the capacity.
const CALM: f64 = 0.5;
/// Each load, and its measured seconds.
const STEPS: [(f64, f64); 5] = [(CALM, 2.0), (1.0, 4.0), (2.0, 4.0), (3.0, 4.0), (5.0, 14.0)];
/// The seconds of each load before its measured part.
const SETTLING: f64 = 2.0;
/// Calls that begin this many seconds after the overload should succeed.
const RECOVERY: f64 = 5.0;
const AFTERWARDS: f64 = 8.0;
/// The capacity of a table with 50 write units.
const CAPACITY_OF_TABLE: f64 = 25.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Caller {
    /// `wait_at_most` on a new key
    Waits,
    /// `try_acquire` on a new key, under a timeout
    Tries,
    /// `wait_at_most` on one key with permits
    Permits,
    /// `acquire` on a new key, until the end of the overload
    Unlimited,
}

/// Each kind of caller, and its number of clients.
const RUNS: [(Caller, usize); 7] = [
    (Caller::Waits, 1),
    (Caller::Tries, 1),
    (Caller::Waits, 10),
    (Caller::Tries, 10),
    (Caller::Waits, 20),
    (Caller::Permits, 1),
    (Caller::Unlimited, 10),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Overload {
    #[command(flatten)]
    target: Target,
    /// The calls per second that the slowed server can serve
    #[arg(long, default_value_t = 40.0)]
    capacity: f64,
    /// Throttle the writes to DynamoDB, instead of slowing its server
    #[arg(long)]
    throttled: bool,
    /// Measure only these callers
    #[arg(long, value_delimiter = ',')]
    callers: Vec<Caller>,
}

impl Overload {
    pub(crate) async fn measure(&self) -> Result<()> {
        heap::start_counting();
        warnings::start_counting()?;
        let mut rows = Vec::new();
        for (caller, clients) in
            RUNS.into_iter().filter(|(caller, _)| self.callers.is_empty() || self.callers.contains(caller))
        {
            rows.push(self.run(caller, clients).await?);
            self.target.write(&rows)?;
        }
        Ok(())
    }

    fn capacity(&self) -> f64 {
        if self.throttled { CAPACITY_OF_TABLE } else { self.capacity }
    }

    async fn run(&self, caller: Caller, count: usize) -> Result<Value> {
        let store = if self.throttled { "throttled table" } else { self.target.title()? };
        let load = format!("{caller:?}, {count} client{}", if count == 1 { "" } else { "s" }).to_lowercase();
        let throttle =
            Throttle::start(self.target.port, if self.throttled { Cost::Writes } else { Cost::Bytes }).await?;
        let url = with_parameters(&self.target.url_at(throttle.port)?, TTL);
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.push(dlocks::connect(&url).await?);
        }
        let mut calls = Calls {
            clients: clients.clone(),
            caller,
            shared_key: new_key(),
            running: JoinSet::new(),
            tally: Tally::default(),
        };
        let cost_per_call = self.cost_per_call(&mut calls, &throttle).await?;
        let mut held = Vec::new();
        for locks in clients.iter().cycle().take(HELD) {
            // In the group of the short calls, the client would warn that these holds are unusually long.
            held.push(locks.lock(new_key()).group("held").acquire().await?);
        }
        let lost = || held.iter().filter(|guard| !guard.is_valid()).count();
        let cost_per_second = cost_per_call * self.capacity();
        throttle.limit(cost_per_second);
        warnings::take();
        let heap_before = heap::live_bytes();
        let mut steps = Vec::new();
        for (factor, seconds) in STEPS {
            calls.send(factor * self.capacity(), SETTLING).await?;
            throttle.take_cost();
            let rate = calls.send(factor * self.capacity(), seconds).await?;
            let busy = throttle.take_cost() / seconds / cost_per_second;
            println!(
                "{store}, {load}: load {factor}, {rate:.1} completed/s, server {:.0}% busy, {} locks lost",
                busy * 100.0,
                lost()
            );
            steps.push(json!({ "factor": factor, "rate": rate, "busy": busy }));
        }
        if caller == Caller::Unlimited {
            calls.running.shutdown().await;
        }
        calls.send(CALM * self.capacity(), RECOVERY).await?;
        calls.tally.recovered_at = Some(Instant::now());
        calls.send(CALM * self.capacity(), AFTERWARDS).await?;
        calls.finish().await?;
        let row = json!({
            "store": store,
            "load": load,
            "capacity": self.capacity(),
            "cost_per_call": cost_per_call,
            "steps": steps,
            "held": HELD,
            "lost": lost(),
            "late_calls": calls.tally.late_calls,
            "late_failures": calls.tally.late_failures,
            "failures": calls.tally.failures,
            "warnings": warnings::take(),
            "heap_before": heap_before,
            "heap_peak": calls.tally.heap_peak,
        });
        throttle.limit(f64::INFINITY);
        drop(held);
        for error in join_all(clients.iter().map(Locks::close)).await.into_iter().filter_map(Result::err) {
            eprintln!("{store}, {load}: a client did not close cleanly: {error}");
        }
        Ok(row)
    }

    /// Measures what a call sends to a healthy server. The first calls don't count, because they open connections.
    async fn cost_per_call(&self, calls: &mut Calls, throttle: &Throttle) -> Result<f64> {
        for _ in 0..2 {
            calls.tally = Tally::default();
            throttle.take_cost();
            calls.send(CALM * self.capacity(), SETTLING).await?;
            calls.finish().await?;
        }
        if !calls.tally.failures.is_empty() {
            return Err(format!("calls failed before the server was slowed: {:?}", calls.tally.failures).into());
        }
        Ok(throttle.take_cost() / f64::from(calls.tally.completed))
    }
}

/// The start of a call, and its result.
type Call = (Instant, Result<(), Failure>);

struct Failure {
    step: &'static str,
    error: Error,
}

struct Calls {
    clients: Vec<Locks>,
    caller: Caller,
    /// The key with permits.
    shared_key: String,
    running: JoinSet<Call>,
    tally: Tally,
}

#[derive(Default)]
struct Tally {
    /// The calls that have acquired and released their lock without an error.
    completed: u32,
    /// For each step and kind of error, the count and the first message.
    failures: BTreeMap<String, (u32, String)>,
    /// Calls that begin after this time are late calls.
    recovered_at: Option<Instant>,
    late_calls: u32,
    late_failures: u32,
    heap_peak: isize,
}

impl Calls {
    /// Starts calls at this rate. Returns the rate at which calls completed meanwhile.
    async fn send(&mut self, rate: f64, seconds: f64) -> Result<f64> {
        let begun = Instant::now();
        let before = self.tally.completed;
        for (number, locks) in (1..=(rate * seconds).round() as u32).zip(self.clients.iter().cycle()) {
            let caller = self.caller;
            let lock = match caller {
                Caller::Permits => locks.lock(self.shared_key.as_str()).permits(PERMITS),
                _ => locks.lock(new_key()),
            };
            self.running.spawn(async move { (Instant::now(), call(caller, lock).await) });
            sleep_until(begun + Duration::from_secs_f64(f64::from(number) / rate)).await;
            self.tally.heap_peak = self.tally.heap_peak.max(heap::live_bytes());
            while let Some(call) = self.running.try_join_next() {
                self.tally.add(call?);
            }
        }
        Ok(f64::from(self.tally.completed - before) / begun.elapsed().as_secs_f64())
    }

    async fn finish(&mut self) -> Result<()> {
        let hangs = |_| "a call did not return for a minute";
        while let Some(call) = timeout(Duration::from_secs(60), self.running.join_next()).await.map_err(hangs)? {
            self.tally.add(call?);
        }
        Ok(())
    }
}

async fn call(caller: Caller, lock: dlocks::Lock) -> Result<(), Failure> {
    let acquired = match caller {
        Caller::Waits | Caller::Permits => lock.wait_at_most(LIMIT).acquire().await,
        Caller::Unlimited => lock.acquire().await,
        Caller::Tries => match timeout(LIMIT, lock.try_acquire()).await {
            Ok(tried) => {
                tried.and_then(|guard| guard.ok_or_else(|| Error::new(ErrorKind::Unexpected, "a new key is held")))
            }
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "the caller's timeout is over")),
        },
    };
    let guard = acquired.map_err(|error| Failure { step: "acquire", error })?;
    sleep(HOLD).await;
    guard.release().await.map_err(|error| Failure { step: "release", error })
}

impl Tally {
    fn add(&mut self, (begun, result): Call) {
        if self.recovered_at.is_some_and(|at| begun >= at) {
            self.late_calls += 1;
            self.late_failures += u32::from(result.is_err());
        }
        match result {
            Ok(()) => self.completed += 1,
            Err(Failure { step, error }) => {
                let of_kind = self.failures.entry(format!("{step}: {:?}", error.kind()));
                of_kind.or_insert_with(|| (0, error.to_string())).0 += 1;
            }
        }
    }
}
