//! A seeded simulation of whole clients. Real [`Locks`](crate::Locks) use the public API, on manual clocks and on one
//! thread.
//!
//! | module | job |
//! |---|---|
//! | `search` | tries many seeds, and counts how often they meet the situation of each of the `rules` |
//! | `world`, `settings`, `phases` | one run: its processes, its choice of calls and faults, and its healthy end |
//! | `hosts` | gives each process a runtime and a clock, so that it can be paused |
//! | `call` | one use of the API: how patient its caller is, and how long it may take |
//! | `work`, `scopes`, `jobs`, `schedules`, `deployments`, `tickets`, `elections` | what the programs do |
//! | `loose_work` | bodies that fail or are cancelled while their work goes on |
//! | `faults`, `rollout`, `purging`, `observer` | what happens around the programs |
//! | `pressure` | a service with bursts of calls and short time limits, during an outage and after it |
//! | `overload` | several clients whose callers give up, on a store of limited capacity |
//! | `shared_writes` | callers that share the writes of a record, and leave them |
//! | `traffic` | workloads on a store that is not overloaded, with the limiter and without it |
//! | `hand_overs` | the watches that grant a lock, and a search of its own among the waiters of one lock |
//! | `shards` | a search of its own among replicas that share shards, one of which has faults |
//! | `model` | judges what the programs have seen |
//! | `audit` | compares that with what the stores contain, at every moment |
//! | `progress` | checks that the clients renew, take and leave their locks in time |
//! | `network`, `records`, `sessions`, `notes` | the two stores, and the requests to them |
//! | `chance` | the random numbers of a seed |
//!
//! `DLOCK_SIMULATION_SEED=7` repeats one run, and prints its steps. `DLOCK_SIMULATION_SEEDS` sets how many seeds to
//! try, and `DLOCK_SIMULATION_SECONDS` for how long. Each search begins at seed 0, or at `DLOCK_SIMULATION_FIRST`. It
//! uses all cores, or `DLOCK_SIMULATION_THREADS`. A search goes beyond its limits until it has met each situation, and
//! fails if it can't. Without `DLOCK_SIMULATION_SECONDS`, it tries the same seeds on every machine.

mod audit;
mod call;
mod chance;
mod deployments;
mod elections;
mod faults;
mod gates;
mod hand_overs;
mod hosts;
mod jobs;
mod loose_work;
mod model;
mod network;
mod notes;
mod observer;
mod overload;
mod phases;
mod pressure;
mod progress;
mod purging;
mod records;
mod rollout;
mod rules;
mod schedules;
mod scopes;
mod search;
#[allow(dead_code, unreachable_pub, reason = "other test programs include this file")]
mod sessions;
mod settings;
mod shards;
mod shared_writes;
mod tickets;
mod traffic;
mod work;
mod world;

pub(crate) use chance::{is_running, seeded};

pub(crate) use dlock_test_kit::{events, seeds};
use search::Search;
use seeds::{seeds, variable};
use std::time::Duration;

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
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let threads = variable("THREADS").unwrap_or(cores).max(1);
    let search = Search { seeds: first..first.saturating_add(seeds), time: time.unwrap_or(Duration::MAX), threads };
    let findings = search.run();
    if let Some(seed) = findings.first_failure() {
        panic!("{}\nDLOCK_SIMULATION_SEED={seed} repeats these steps", world::run(seed).steps.join("\n"));
    }
    let unmet = findings.unmet();
    assert!(unmet.is_empty(), "no run has met the situations of {unmet:?}; let the programs or the faults cause them");
}

#[test]
fn seed_repeats_its_steps() {
    for seed in seeds(8) {
        assert_eq!(world::run(seed).steps, world::run(seed).steps);
    }
}
