//! Checks that all properties hold if no `Fault` is injected.
//!
//! With `DLOCK_MODEL=large`, each case has many millions of states.
#![allow(clippy::unwrap_used)]

use dlock_core::Mode;
use dlock_model_check::{Setup, explore};
use std::num::NonZeroU32;
use std::time::Duration;

/// Checks that no state violates a property, and that the search reaches every special case in `must_show`.
fn check_sound(name: &str, mut setup: Setup, must_show: &[&str]) {
    if std::env::var("DLOCK_MODEL").is_ok_and(|bounds| bounds == "large") {
        setup.pending += 1;
        setup.ticks += 1;
    }
    let report = explore(setup);
    println!("{name}: {} states, depth {}, {:.1?}, seen: {:?}", report.states, report.depth, report.took, report.seen);
    assert!(report.violations.is_empty(), "{name}: {:#?}", report.violations);
    let is_shown = |situation: &&str| report.seen.contains(situation);
    assert!(must_show.iter().all(is_shown), "{name}: {:?} does not contain all of {must_show:?}", report.seen);
}

fn two_clients() -> Setup {
    Setup { ticks: 2, pending: 2, liveness_one_in: 16, ..Setup::new(&[Mode::Exclusive; 2]) }
}

fn permits(limit: u32) -> Mode {
    Mode::Permit { limit: NonZeroU32::new(limit).unwrap() }
}

const STOPPED: &str = "stopped past its deadline";

#[test]
fn lost_and_late_messages() {
    let setup = Setup { lost: 1, ..two_clients() };
    check_sound("lost and late messages", setup, &["granted with a lost refresh", STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn duplicate_requests() {
    check_sound("duplicate requests", Setup { duplicates: 1, ..two_clients() }, &[STOPPED]);
}

#[test]
fn crashed_client() {
    let setup = Setup { crashes: 1, ..two_clients() };
    check_sound("crashed client", setup, &["crashed in the queue", STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn waiters_that_read_the_record() {
    let setup = Setup { waiters_read: true, lost: 1, ..two_clients() };
    check_sound("waiters that read the record", setup, &["granted with a lost refresh", STOPPED]);
}

#[test]
fn purged_record() {
    check_sound("purged record", Setup { purges: 1, acquisitions: 2, pending: 1, ..two_clients() }, &[STOPPED]);
}

#[test]
fn store_that_removes_idle_records() {
    let setup =
        Setup { removes_idle: true, machine_clock: true, tries: true, acquisitions: 2, pending: 1, ..two_clients() };
    check_sound("store that removes idle records", setup, &[STOPPED]);
}

#[test]
fn ranges_of_tokens_in_a_store_that_forgets_them() {
    let setup = Setup { tokens: 3_000_000, forgets_tokens: true, purges: 1, pending: 1, ..two_clients() };
    check_sound("ranges of tokens in a store that forgets them", setup, &[STOPPED]);
}

#[test]
fn ranges_of_tokens_in_a_store_that_removes_idle_records() {
    let setup = Setup { tokens: 500, removes_idle: true, machine_clock: true, ..two_clients() };
    check_sound("ranges of tokens in a store that removes idle records", setup, &[STOPPED]);
}

#[test]
fn clock_that_jumps_forward() {
    let setup = Setup { jumps: vec![4_500], jump_count: 1, pending: 1, ..two_clients() };
    check_sound("clock that jumps forward", setup, &[STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn clock_that_jumps_back() {
    let setup = Setup { jumps: vec![-4_500], jump_count: 1, waiters_read: true, pending: 1, ..two_clients() };
    check_sound("clock that jumps back", setup, &[STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn clock_that_jumps_while_replies_have_no_time() {
    let setup = Setup {
        jumps: vec![4_500],
        jump_count: 1,
        replies_have_time: false,
        // For two TTLs after a clock jump, clients distrust the stored expiry times. This test must therefore run for
        // more than two TTLs of simulated time.
        ticks: 4,
        pending: 1,
        keeps_lock: true,
        ..two_clients()
    };
    check_sound("clock that jumps while replies have no time", setup, &[STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn clock_that_is_only_known_roughly() {
    let setup = Setup { clock_uncertainty: Duration::from_millis(700), pending: 1, lost: 1, ..two_clients() };
    check_sound("clock that is only known roughly", setup, &[STOPPED]);
}

#[test]
fn writer_and_reader() {
    let modes = vec![Mode::Exclusive, Mode::Shared];
    check_sound("writer and reader", Setup { modes, tries: true, ..two_clients() }, &[STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn three_clients_in_every_mode() {
    for (name, modes) in [
        ("three exclusive clients", [Mode::Exclusive; 3]),
        ("writer and two readers", [Mode::Exclusive, Mode::Shared, Mode::Shared]),
        ("two permits for three clients", [permits(2); 3]),
        ("permits with different limits", [permits(1), permits(2), permits(3)]),
    ] {
        let setup =
            Setup { modes: modes.to_vec(), pending: 1, ticks: 1, crashes: 1, liveness_one_in: 32, ..two_clients() };
        check_sound(name, setup, &["crashed in the queue"]);
    }
}

#[test]
fn hand_over_while_waiters_refresh_and_leave() {
    let modes = vec![Mode::Exclusive; 3];
    let setup = Setup { modes, queued: 3, ticks: 1, pending: 1, liveness_one_in: 32, ..two_clients() };
    check_sound("hand-over while waiters refresh and leave", setup, &[]);
}

/// A client that gives up at the gate acts like one whose request is lost.
#[test]
fn take_that_waits_or_arrives_late() {
    check_sound("late take", Setup { has_gate: true, lost: 1, ..two_clients() }, &[STOPPED]);
}

#[test]
#[ignore = "full: takes more than ten seconds"]
fn take_beside_a_reader_and_a_crash() {
    let modes = vec![Mode::Exclusive, Mode::Shared];
    check_sound(
        "take beside a reader",
        Setup { modes, has_gate: true, lost: 1, crashes: 1, ..two_clients() },
        &[STOPPED],
    );
}
