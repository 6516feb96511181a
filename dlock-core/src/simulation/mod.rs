//! A seeded simulation of whole clients. Real [`Locks`](crate::Locks) use the public API, on manual clocks and on one thread.
//!
//! | module | job |
//! |---|---|
//! | `world` | one run: its settings, its processes, and how it ends |
//! | `hosts` | gives each process a runtime and a clock, so that it can be paused |
//! | `call` | one use of the API: how patient its caller is, and how long it may take |
//! | `work`, `scopes`, `jobs`, `schedules`, `tickets`, `elections` | what the programs do |
//! | `faults`, `rollout`, `purging`, `observer` | what happens around the programs |
//! | `model` | judges what the programs have seen |
//! | `audit` | compares that with what the stores contain, at every moment |
//! | `network`, `records`, `sessions`, `notes` | the two stores, and the requests to them |
//! | `chance`, `warnings` | the seeded random numbers, and what the library logs |
//!
//! `DLOCK_SIMULATION_SEED=7` repeats one run, and prints its steps. `DLOCK_SIMULATION_SEEDS` sets how many seeds to try, and
//! `DLOCK_SIMULATION_SECONDS` for how long. Each search begins at seed 0, or at `DLOCK_SIMULATION_FIRST`.

mod audit;
mod call;
mod chance;
mod elections;
mod faults;
mod gates;
mod hosts;
mod jobs;
mod model;
mod network;
mod notes;
mod observer;
mod purging;
mod records;
mod rollout;
mod schedules;
mod scopes;
mod sessions;
mod tickets;
mod warnings;
mod work;
mod world;

pub(crate) use chance::{is_running, seeded};

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

fn variable(name: &str) -> Option<u64> {
    let value = std::env::var(format!("DLOCK_SIMULATION_{name}")).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("DLOCK_SIMULATION_{name} is not a number")))
}

#[test]
fn clients_keep_their_promises() {
    if let Some(seed) = variable("SEED") {
        let history = world::run(seed);
        println!("{}", history.steps.join("\n"));
        return assert!(history.violations.is_empty(), "{:?}", history.violations);
    }
    let first = variable("FIRST").unwrap_or(0);
    let time = variable("SECONDS").map(Duration::from_secs);
    let seeds = variable("SEEDS").unwrap_or(if time.is_some() { u64::MAX } else { 100 });
    let began = Instant::now();
    let tried = AtomicU64::new(0);
    let search = || {
        let mut found = Vec::new();
        while time.is_none_or(|time| began.elapsed() < time) {
            let next = tried.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < seeds).then_some(n + 1));
            let Ok(seed) = next.map(|index| first + index) else { break };
            found.extend(world::run(seed).violations.into_iter().map(|(rule, _)| (rule, seed)));
        }
        found
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut broken: BTreeMap<_, Vec<_>> = BTreeMap::new();
    std::thread::scope(|scope| {
        let searches: Vec<_> = (0..threads).map(|_| scope.spawn(search)).collect();
        for (rule, seed) in searches.into_iter().flat_map(|search| search.join().unwrap()) {
            broken.entry(rule).or_default().push(seed);
        }
    });
    println!("tried {} seeds in {:.1?}", tried.into_inner(), began.elapsed());
    for (rule, seeds) in &mut broken {
        seeds.sort_unstable();
        seeds.dedup();
        println!("{rule:?} is broken by {} seeds, such as {:?}", seeds.len(), &seeds[..seeds.len().min(8)]);
    }
    if let Some(seed) = broken.values().map(|seeds| seeds[0]).min() {
        panic!("{}\nDLOCK_SIMULATION_SEED={seed} repeats these steps", world::run(seed).steps.join("\n"));
    }
}

#[test]
fn seed_repeats_its_steps() {
    for seed in 0..20 {
        assert_eq!(world::run(seed).steps, world::run(seed).steps, "seed {seed}");
    }
}
