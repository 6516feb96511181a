//! Runs the real writer of a record with two callers, beside a second client (rule E14).

use dlock_core::Mode;
use dlock_model_check::group_commit::{Fault, Setup, explore};

const CALM: Setup = Setup {
    modes: [Mode::Shared, Mode::Shared, Mode::Exclusive],
    failures: 0,
    departures: 0,
    ticks: 0,
    posts: None,
    fault: None,
};

/// Returns the special cases that the search has reached.
fn check_sound(setup: Setup) -> Vec<&'static str> {
    let report = explore(setup);
    println!("{setup:?}: {} states, depth {}, {:.1?}", report.states, report.depth, report.took);
    assert!(report.violations.is_empty(), "{setup:?}: {:?}", report.violations);
    assert!(report.seen.contains(&"shared write"), "{setup:?}");
    report.seen
}

#[test]
fn lost_replies_and_late_requests() {
    check_sound(Setup { failures: 1, ..CALM });
    check_sound(Setup { failures: 1, modes: [Mode::Exclusive; 3], ..CALM });
}

#[test]
fn callers_that_are_cancelled_or_dropped() {
    check_sound(Setup { departures: 1, ..CALM });
}

#[test]
fn callers_that_overtake_or_run_out_of_time() {
    assert!(check_sound(Setup { ticks: 1, modes: [Mode::Exclusive; 3], ..CALM }).contains(&"overtaken request"));
}

#[test]
fn broken_clauses_are_found() {
    for (fault, property) in
        [(Fault::KeepsDroppedEdit, "only wanted edits are sent"), (Fault::TakesDoubtForConflict, "no orphans")]
    {
        let report = explore(Setup { failures: 1, departures: 1, fault: Some(fault), ..CALM });
        assert!(report.violations.iter().any(|(name, _)| *name == property), "{fault:?}: {:?}", report.violations);
    }
}
