//! Counts the round trips of wide calls on real servers. A busy machine spreads a burst over more round trips, so the
//! short level has these counts on simulated time instead, in the tests of dlock-core.

#[path = "../../benches/width/loads.rs"]
mod loads;

use loads::{LOADS, STORES, World};
use std::time::Duration;

/// An unoptimized client of DynamoDB needs about this long to send a full window of requests.
const ROUND_TRIP: Duration = Duration::from_millis(200);

#[test]
#[ignore = "full: starts 35 servers, and needs a machine that is not overloaded"]
fn independent_requests_go_out_together() {
    assert_round_trips(&[
        ("async-any", 64, 25),
        ("command-jobs", 200, 45),
        ("command-exporter", 200, 45),
        ("command-ls", 1_000, 70),
        ("command-cron", 500, 150),
        ("command-move", 300, 150),
    ]);
}

#[test]
#[ignore = "full: holds 4,096 locks on each of five servers"]
fn largest_fleet_is_listed_in_70_round_trips() {
    assert_round_trips(&[("command-shards", 4_096, 70)]);
}

/// Each load has its name, its size, and its limit.
fn assert_round_trips(limits: &[(&str, usize, usize)]) {
    let mut excesses = Vec::new();
    for store in STORES {
        for &(name, size, limit) in limits {
            let (.., load) = LOADS.iter().find(|(other, ..)| *other == name).unwrap();
            let round_trips = load(&World::new(store, ROUND_TRIP), size).round_trips;
            println!("{name} on {store}: {round_trips} round trips");
            if round_trips > limit {
                excesses.push((name, store, round_trips));
            }
        }
    }
    assert!(excesses.is_empty(), "{excesses:?}");
}
