//! Tests leaders, shards, several locks at once, tickets and scopes with real processes on real servers.
#![cfg(unix)]
#![allow(clippy::unwrap_used)]

mod bursts;
mod counted;
mod distant;
mod exits;
mod footprint;
mod messages;
mod own_release;
mod recipes;
mod round_trips;
mod shards;
mod shutdown;
mod sink;
mod slow_replies;
mod stale_password;
mod standbys;
mod threads;
mod unclosed;
mod worker;

use dlock_fixtures::seeds::{seed_or, seeds};
use dlock_fixtures::{PATIENT, Store, is_full, with_parameters};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::HashMap;
use std::time::Duration;
use worker::Worker;

/// Runs `check` with the URL of each kind of store.
fn on_each_store(check: impl Fn(&str)) {
    let folder = tempfile::tempdir().unwrap();
    check(&format!("local:{}/locks.db?{PATIENT}", folder.path().display()));
    for name in ["redis-volatile", "postgres", "etcd"] {
        let (_server, url) = Store::named(name).unwrap().start();
        println!("on {name}");
        check(&with_parameters(&url, PATIENT));
    }
}

/// Returns when all workers have connected.
fn workers(url: &str, count: usize) -> Vec<Worker> {
    let mut workers: Vec<_> = (0..count).map(|_| Worker::start(url)).collect();
    workers.iter_mut().for_each(|worker| assert_eq!(worker.ask("ping"), "ok"));
    workers
}

#[test]
fn processes_lead_transfer_and_adopt() {
    on_each_store(|url| {
        killed_leader_is_replaced(url);
        transfers_lose_nothing(url);
        one_of_eight_adopts(url);
    });
}

fn killed_leader_is_replaced(url: &str) {
    let observer = dlocks::blocking::connect(url).unwrap();
    let mut leaders =
        observer.election("scheduler").poll_every(Duration::from_millis(50)).changes().filter_map(Result::unwrap);
    let mut candidates = workers(url, 2);
    assert_eq!(candidates[0].ask("campaign one"), "leads");
    let first = leaders.next().unwrap();
    candidates[1].send("campaign two");
    drop(candidates.remove(0));
    assert_eq!(candidates[0].answer(), "leads");
    let second = leaders.next().unwrap();
    assert_eq!([first.address, second.address], ["one", "two"]);
    assert!(second.token > first.token);
}

fn transfers_lose_nothing(url: &str) {
    let folder = tempfile::tempdir().unwrap();
    let accounts: Vec<_> = (0..10).map(|number| folder.path().join(number.to_string())).collect();
    accounts.iter().for_each(|account| std::fs::write(account, "1000").unwrap());
    let mut workers = workers(url, 16);
    for (seed, worker) in (seed_or(0)..).zip(&mut workers) {
        worker.send(&format!("transfers {seed} {} {}", if is_full() { 50 } else { 5 }, folder.path().display()));
    }
    workers.iter().for_each(|worker| assert_eq!(worker.answer(), "ok"));
    let balances: Vec<i64> =
        accounts.iter().map(|account| std::fs::read_to_string(account).unwrap().parse().unwrap()).collect();
    assert!(balances.iter().sum::<i64>() == 10_000 && balances != [1000; 10], "{balances:?}");
}

fn one_of_eight_adopts(url: &str) {
    let ticket = Worker::start(url).ask("ticket invoice");
    let mut workers = workers(url, 8);
    workers.iter_mut().for_each(|worker| worker.send(&format!("adopt {ticket}")));
    let mut answers: Vec<_> = workers.iter().map(Worker::answer).collect();
    answers.sort();
    assert_eq!(answers, [["LeaseLost"; 7].as_slice(), &["ok"]].concat());
}

/// Lets rings or chains of scopes wait. In each, a scope holds a lock and wants that of the next scope. Returns the
/// results of each ring, with the milliseconds of each wait. The last scope of a chain wants the lock `end`.
fn wait_in_rings(workers: &mut [Worker], rings: &[u32], seed: u64, end: Option<&dyn Fn()>) -> Vec<Vec<(String, u64)>> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut wants = Vec::new();
    for (ring, &size) in rings.iter().enumerate() {
        // A writer is on at least one side of each lock. Some keys take several labels.
        let modes: Vec<_> =
            (0..size).map(|_| [("x", "x"), ("s", "x"), ("x", "s")][random.random_range(0..3)]).collect();
        let long = "k".repeat(if ring % 10 == 0 { 200 } else { 1 });
        for index in 0..size {
            let next = (index + 1) % size;
            let worker = random.random_range(0..workers.len());
            let key = |index| format!("{long}/{seed}/{ring}/{index}");
            assert_eq!(
                workers[worker].ask(&format!("hold {ring}-{index} {} {}", key(index), modes[index as usize].0)),
                "ok"
            );
            let wanted = if next == 0 && end.is_some() {
                format!("end/{ring} x")
            } else {
                format!("{} {}", key(next), modes[next as usize].1)
            };
            wants.push((worker, format!("want {ring}-{index} {wanted}")));
        }
    }
    wants.iter().for_each(|(worker, line)| workers[*worker].send(line));
    end.into_iter().for_each(|end| end());
    let mut results: HashMap<String, Vec<_>> = HashMap::new();
    for (worker, _) in &wants {
        let answer = workers[*worker].answer();
        let [name, result, millis] = answer.split(' ').collect::<Vec<_>>()[..] else { panic!("{answer}") };
        results
            .entry(name.split('-').next().unwrap().to_owned())
            .or_default()
            .push((result.to_owned(), millis.parse().unwrap()));
    }
    results.into_values().collect()
}

#[test]
fn one_scope_of_each_cycle_gets_the_error() {
    on_each_store(|url| {
        let mut workers = workers(url, 4);
        let mut slowest = 0;
        for seed in seeds(if is_full() { 5 } else { 1 }) {
            let mut random = StdRng::seed_from_u64(seed);
            let rings: Vec<_> = (0..10).map(|_| random.random_range(2..=5)).collect();
            for ring in wait_in_rings(&mut workers, &rings, seed, None) {
                let failed: Vec<_> = ring.iter().filter(|(result, _)| result != "ok").collect();
                assert!(matches!(failed[..], [(result, _)] if result == "Deadlock"), "{ring:?}");
                slowest = slowest.max(failed[0].1);
            }
        }
        println!("the slowest cycle was found after {slowest} ms");
    });
}

#[test]
fn long_waits_without_a_cycle_get_no_error() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let locks = dlocks::blocking::connect(&url).unwrap();
    let mut workers = workers(&url, 4);
    for seed in seeds(if is_full() { 5 } else { 1 }) {
        let chains = vec![4; if is_full() { 100 } else { 10 }];
        let ends = locks.all((0..chains.len()).map(|chain| format!("end/{chain}"))).acquire().unwrap();
        let ends = std::cell::Cell::new(Some(ends));
        let end = || {
            let announced = || locks.list("dlock-waits/").map(|info| info.unwrap().holders.len()).sum::<usize>();
            // The last scope of a chain waits for a plain holder, so it can't be part of a cycle (rule S2).
            dlock_fixtures::wait_until("all waits for scopes are announced", Duration::from_secs(60), || {
                announced() >= 3 * chains.len()
            });
            // Each scope searches at least twice, and goes on searching while the chains unwind.
            std::thread::sleep(Duration::from_millis(1_900));
            assert_eq!(locks.deadlocks().unwrap(), []);
            drop(ends.take());
        };
        for chain in wait_in_rings(&mut workers, &chains, seed, Some(&end)) {
            assert!(chain.iter().all(|(result, millis)| result == "ok" && *millis > 1_000), "{chain:?}");
        }
    }
    assert_eq!(locks.list("").count(), 0);
}
