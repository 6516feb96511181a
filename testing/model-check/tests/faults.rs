//! Breaks one rule at a time, and checks that the model checker detects the violation.
#![allow(clippy::unwrap_used)]

use dlock_core::Mode;
use dlock_model_check::{Fault, Setup, explore};

fn two_clients() -> Setup {
    Setup { ticks: 3, pending: 2, liveness_one_in: 0, ..Setup::new(&[Mode::Exclusive; 2]) }
}

/// Sets the store's clock back, so that waiters can't use the record's expiry time to detect an expired lease.
fn clock_set_back() -> Setup {
    Setup {
        waiters_read: true,
        jumps: vec![-4_500],
        jump_count: 1,
        acquisitions: 2,
        ticks: 2,
        pending: 1,
        ..two_clients()
    }
}

/// Checks that the fault violates one of `properties`.
fn expect_found(fault: Fault, setup: Setup, properties: &[&str]) {
    let report = explore(Setup { fault: Some(fault), ..setup });
    println!("{fault:?}: {} states, depth {}, {:.1?}", report.states, report.depth, report.took);
    for (name, path) in &report.violations {
        println!("  {name}: {}", path.iter().map(|action| format!("{action:?}")).collect::<Vec<_>>().join(", "));
    }
    let is_found = report.violations.iter().any(|(name, _)| properties.contains(name));
    assert!(is_found, "{fault:?} is not found: {:?}", report.violations);
}

/// The two properties that fail when two clients hold the lock at once. The search may report either one first.
const TWO_HOLDERS: &[&str] = &["exclusion", "the record has all holders"];

#[test]
#[ignore = "full: these take a minute together"]
fn lease_counted_from_an_unanswered_refresh() {
    expect_found(Fault::CountsFromUnansweredRefresh, Setup { lost: 1, ..clock_set_back() }, TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn versions_that_repeat_after_a_purge() {
    let setup = Setup { purges: 1, acquisitions: 3, ticks: 2, ..two_clients() };
    // The search uses several threads, so it may report any of these violations first.
    expect_found(Fault::VersionsRepeat, setup, &[TWO_HOLDERS, &["tokens grow"]].concat());
}

#[test]
#[ignore = "full: these take a minute together"]
fn acquisition_after_its_withdrawal() {
    expect_found(Fault::AcquiresAfterWithdrawing, Setup { lost: 2, ticks: 0, ..two_clients() }, &["no orphans"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn refresh_that_creates_a_queue_entry() {
    expect_found(Fault::RefreshCreates, clock_set_back(), TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn withdrawal_that_writes_nothing() {
    expect_found(Fault::WithdrawalWritesNothing, Setup { lost: 1, ..two_clients() }, &["no orphans"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn lost_refresh_that_is_forgotten() {
    expect_found(Fault::LostRefreshIsForgotten, Setup { lost: 1, ..two_clients() }, &["no orphans"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn tokens_that_repeat() {
    expect_found(Fault::TokensRepeat, two_clients(), &["tokens grow"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn ranges_that_run_ahead_of_the_clock() {
    let setup = Setup { tokens: 3_000_000, forgets_tokens: true, purges: 1, ticks: 2, pending: 1, ..two_clients() };
    expect_found(Fault::RangesRunAhead, setup, &["tokens grow"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn lease_that_begins_inside_the_range_of_a_removed_record() {
    let setup = Setup { tokens: 500, removes_idle: true, machine_clock: true, ticks: 0, ..two_clients() };
    expect_found(Fault::ComparesEndOfRange, setup, &["tokens grow"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn trust_in_a_clock_that_jumped_forward() {
    let setup = Setup { jumps: vec![4_500], jump_count: 1, ..two_clients() };
    expect_found(Fault::TrustsClockAfterJump, setup, TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn trust_in_a_clock_that_jumped_back() {
    // If the clock jumps back by a minute, the lease of a crashed holder expires a minute late.
    let setup = Setup { jumps: vec![-60_000], jump_count: 1, crashes: 1, liveness_one_in: 1, ..two_clients() };
    expect_found(Fault::TrustsClockAfterJump, setup, &["every waiter gets the lock"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn renewal_that_keeps_the_later_end() {
    let setup = Setup { jumps: vec![-4_500], jump_count: 1, pending: 1, ..two_clients() };
    expect_found(Fault::RenewalKeepsLaterEnd, setup, TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn clock_that_is_read_only_once() {
    let setup = Setup {
        jumps: vec![4_500],
        jump_count: 1,
        replies_have_time: false,
        keeps_lock: true,
        ticks: 5,
        pending: 1,
        ..two_clients()
    };
    expect_found(Fault::ReadsClockOnce, setup, TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn ignored_time_in_a_reply() {
    let setup = Setup { jumps: vec![4_500], jump_count: 1, ticks: 5, pending: 1, keeps_lock: true, ..two_clients() };
    expect_found(Fault::IgnoresTimeInReply, setup, TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn lease_counted_from_the_reply() {
    expect_found(Fault::CountsFromReply, two_clients(), TWO_HOLDERS);
}

#[test]
#[ignore = "full: these take a minute together"]
fn late_renewal_that_revives_a_lease() {
    expect_found(Fault::LateRenewalRevives, two_clients(), &["lost leases stay lost"]);
}

#[test]
#[ignore = "full: these take a minute together"]
fn waiter_that_never_refreshes() {
    expect_found(Fault::NeverRefreshes, Setup { liveness_one_in: 1, ..two_clients() }, &["every waiter gets the lock"]);
}

#[test]
fn withdrawal_that_does_not_stop_a_take() {
    expect_found(Fault::WithdrawsAtGate, Setup { has_gate: true, lost: 1, ticks: 0, ..two_clients() }, &["no orphans"]);
}

#[test]
fn take_that_ignores_the_last_token() {
    expect_found(Fault::TakeIgnoresLastToken, Setup { has_gate: true, ticks: 0, ..two_clients() }, &["tokens grow"]);
}
