//! The tests of locks and of the record engine, in one program.
#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod bulk;
mod bursts;
#[cfg(feature = "metrics")]
mod counters;
mod crowds;
mod distant;
mod encodings;
mod faults;
mod group_commit;
mod layers;
mod local_queue;
mod locks;
mod outages;
mod own_release;
mod record_backend;
mod record_contention;
mod record_properties;
// A dependency on the suite would compile all of it for every test of this crate.
#[path = "../../../conformance-tests/src/refusals.rs"]
#[allow(unreachable_pub)]
mod refusals;
mod risks;
mod runtimes;
mod stopwatch;
mod unpolled;
mod width;

use dlock_test_kit::{events, seeds};

/// Makes proptest use the seed that a failed test prints, instead of a file of earlier failures.
fn seeded_config() -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(seeds::random_seed());
    proptest::test_runner::Config { rng_seed, failure_persistence: None, ..Default::default() }
}
