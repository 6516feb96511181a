//! Runs the real writer of a record whose client posts its edits, beside a second client (rules I1 to I7).

use dlock_core::Mode;
use dlock_model_check::group_commit::{Fault, Plot, Posts, Setup, explore};

const CALM: Setup =
    Setup { modes: [Mode::Exclusive; 3], failures: 0, departures: 0, ticks: 0, posts: None, fault: None };

fn plot(plot: Plot, duplicates: u8, old_writes: u8) -> Setup {
    Setup { posts: Some(Posts { plot, duplicates, old_writes }), ..CALM }
}

/// Returns the special cases that the search has reached.
fn check_sound(setup: Setup) -> Vec<&'static str> {
    let report = explore(setup);
    println!("{setup:?}: {} states, depth {}, {:.1?}", report.states, report.depth, report.took);
    assert!(report.violations.is_empty(), "{setup:?}: {:?}", report.violations);
    report.seen
}

#[test]
fn duplicated_posts_beside_a_writer_that_drops_them() {
    for setup in [plot(Plot::Contest, 1, 1), plot(Plot::Break, 1, 1)] {
        assert!(check_sound(setup).contains(&"answered by a post"));
    }
}

#[test]
fn late_posts_and_callers_that_leave() {
    check_sound(Setup { failures: 1, ..plot(Plot::Contest, 0, 0) });
    check_sound(Setup { departures: 1, ..plot(Plot::Contest, 0, 0) });
    check_sound(Setup { failures: 1, ..plot(Plot::Break, 0, 0) });
}

#[test]
fn leases_count_from_their_posts() {
    assert!(check_sound(Setup { ticks: 1, ..plot(Plot::Renewal, 0, 1) }).contains(&"answered by a post"));
}

#[test]
fn ticket_stays_for_its_step() {
    check_sound(Setup { failures: 1, ..plot(Plot::Ticket, 1, 0) });
}

#[test]
#[ignore = "full: millions of states"]
fn several_faults_at_once() {
    check_sound(Setup { failures: 1, ..plot(Plot::Contest, 1, 1) });
    check_sound(Setup { failures: 1, ticks: 1, ..plot(Plot::Renewal, 0, 0) });
}

#[test]
fn broken_rules_are_found() {
    for (fault, setup, property) in [
        (
            Fault::PostStopsNoWrite,
            Setup { failures: 1, ticks: 1, ..plot(Plot::Renewal, 0, 0) },
            "leases end before their entries",
        ),
        (Fault::CountsFromReply, Setup { ticks: 1, ..plot(Plot::Renewal, 0, 0) }, "leases end before their entries"),
        (Fault::AddsNoReceipt, plot(Plot::Contest, 1, 0), "no orphans"),
        (Fault::PostsTicket, Setup { failures: 1, ..plot(Plot::Ticket, 0, 0) }, "steps keep their ticket"),
    ] {
        let report = explore(Setup { fault: Some(fault), ..setup });
        let is_found = report.violations.iter().any(|(name, _)| *name == property);
        assert!(is_found, "{fault:?}: {:?}", report.violations);
    }
}
