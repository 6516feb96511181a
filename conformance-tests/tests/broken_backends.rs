//! Checks that each broken backend fails the case that tests for its bug.
//!
//! The full level, or the argument `without-queue`, also checks each bug that can occur in a backend without a queue.
//! With the argument `first-causes`, the program instead counts the bugs whose true cause a run names first.
#![allow(clippy::unwrap_used)]

mod broken;

use broken::detection::{Check, Miss, OWN_DEBUG, escapes_without_queue, harness, missed, missed_by_all};
use broken::{
    CAUGHT, CAUGHT_WITHOUT_QUEUE, Flaw, Harness as Broken, NAMED, Optional, Queues, Remote, Restart, Waiters,
};
use dlock_conformance::{Case, Harness, Outcome, cases, run, run_case};
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

/// These cases test only dlock-core, so a bug in a backend can't make them fail.
const ANSWERED_BY_CORE: [&str; 10] = [
    "modes::undeclared_shared_locks_are_refused",
    "modes::undeclared_permits_are_refused",
    "settings::waiter_with_a_large_margin_gets_the_lock",
    "settings::wait_of_zero_is_one_attempt_on_a_slow_connection",
    "settings::tries_that_are_not_polled_do_not_block_other_keys",
    "settings::silent_store_is_not_reported_as_contention",
    "settings::contention_is_not_reported_as_an_outage",
    "parking::ticket_does_not_drop_at_least",
    "parking::failed_adopter_leaves_the_lock_to_a_running_step",
    "parking::label_does_not_make_a_holder_parked",
];

/// The groups `pieces`, `jobs`, `any` and `pressure` combine calls whose flaws the other groups find.
fn is_answered_by_core(case: &str) -> bool {
    ANSWERED_BY_CORE.contains(&case)
        || ["pieces::", "jobs::", "any::", "pressure::"].iter().any(|group| case.starts_with(group))
}

/// Checks that a small pool with slow renewals is not mistaken for sequential renewals. Returns the failure if it is.
fn false_failure(cases: &BTreeMap<&str, Case>) -> Vec<String> {
    let pool = Flaw::SlowRenewalsTwoAtATime;
    let harness = harness(pool, Some(pool), Waiters::Queue, None);
    match run_case(&cases["batches::renewals_of_different_locks_overlap"], &harness) {
        Outcome::Failed(why) => vec![format!("a pool of two connections must pass, but: {why}")],
        _ => Vec::new(),
    }
}

/// Checks that the wrappers of core and of the suite hide a store's own `Debug`. Returns the outputs that don't.
fn shown_stores() -> Vec<String> {
    let shown = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let records = Broken::new(Some(Flaw::PasswordInDebug), false, None);
        let queues = Queues::new(Some(Flaw::PasswordInDebug));
        let limit = dlock_core::LocksBuilder::OP_TIMEOUT;
        assert!(format!("{:?}", records.client().await).contains(OWN_DEBUG));
        let backend = queues.client().await.unwrap();
        let request = dlock_core::backend::Request::new(dlock_core::LockKey::new("a").unwrap());
        let dlock_core::backend::Attempt::Acquired(lease) = backend.try_acquire(&request).await.unwrap() else {
            panic!()
        };
        assert!(format!("{backend:?}").contains("sessions: [Session { id: "), "{backend:?}");
        [
            format!("{:?}", records.record_store().await.unwrap()),
            format!("{:?}", records.purging_store(None, limit).await.unwrap()),
            format!("{:?}", queues.session_store(None, limit).await.unwrap()),
            format!("{backend:?} {lease:?}"),
        ]
    });
    shown.into_iter().filter(|text| text.contains(OWN_DEBUG)).collect()
}

/// If this variable is set, the program runs the whole suite on the harness that the value names: a [`Flaw`], `remote`
/// for the correct store on a TCP server, `subscribed` for that store with notifications, `queues` for the correct
/// `SessionStore`, `pausing` or `lasting` for the correct store with the optional parts, or one of the
/// [`misleading_runs`].
/// After a flaw or `remote`, the ending `-without-queue` selects waiters that poll.
const RUN: &str = "DLOCK_BROKEN_RUN";
const WITHOUT_QUEUE: &str = "without-queue";

/// Checks that a correct backend with shared locks and permits, but without a queue, passes the whole suite.
fn false_alarms_without_queue() -> Vec<String> {
    let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
    let output = suite.env(RUN, format!("remote-{WITHOUT_QUEUE}")).output().unwrap();
    if output.status.success() {
        return Vec::new();
    }
    println!("{}", String::from_utf8_lossy(&output.stdout));
    vec!["a correct backend without a queue fails the suite".to_owned()]
}

/// Checks that a correct store passes the cases around a restart, whether it pauses then, or keeps its leases without
/// having promised that. Returns the runs that don't.
fn false_alarms_after_a_restart() -> Vec<String> {
    // The last three cases run during the pause of an earlier one.
    let groups = "outages::clients_survive_a_restart_of_the_server, \
                  outages::every_client_pauses_until_a_lost_lease_has_ended, \
                  outages::release_just_after_a_restart_is_noticed, tokens::grow_after_a_restart, \
                  tokens::grow_after_a_loss_of_data, inspect::list_shows_each_held_lock_once, \
                  recovery::old_leases_are_lost_after_a_loss_of_data";
    let check = |harness: &str| {
        let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
        let output = suite.env(RUN, harness).env("DLOCK_CONFORMANCE_GROUPS", groups).output().unwrap();
        let text = squeezed(&output.stdout);
        let is_right = output.status.success() && text.contains("grant_pause,") == (harness == "lasting");
        (!is_right).then(|| format!("the run {harness} must pass, and say whether it has checked grant_pause: {text}"))
    };
    ["pausing", "lasting"].into_iter().filter_map(check).collect()
}

#[derive(Debug)]
struct CannotConnect;

#[async_trait::async_trait]
impl Harness for CannotConnect {
    async fn client(&self) -> dlock_core::Result<Arc<dyn dlock_core::backend::LockBackend>> {
        Err(dlock_core::Error::new(dlock_core::ErrorKind::Unavailable, "the port is closed"))
    }
}

/// A basic case that must have no crowd, and the two cases that name why a crowd stalls.
const AROUND_THE_CROWD: &str = "exclusion::second_request_of_the_same_client_finds_the_lock_held, \
                                sessions::watch_sees_a_deletion_since_the_read, \
                                waiting::many_waits_do_not_delay_other_calls";

/// The cases that a late `ClockReading::sent` can fail.
const AROUND_THE_CLOCK: &str = "record_store::clock_readings_are_right, record_store::all_replies_show_the_same_clock, \
                                record_store::clock_readings_span_their_requests, \
                                record_store::clock_readings_allow_for_slow_replies";

/// Checks that a whole run is red and names the cause, if the harness can't connect or the backend hangs. Returns the
/// runs that don't.
fn misleading_runs() -> Vec<String> {
    let runs = [
        ("cannot-connect", "the harness can't connect a client: the port is closed"),
        ("unknown-group", r#"DLOCK_CONFORMANCE_GROUPS names "token""#),
        ("hangs", "try_acquire did not return within 3s\n failed step: each call returns"),
        ("FailedTrySetsTheTtl", "Fix this first: basics::failed_try_leaves_the_lease_alone"),
        ("TokenConstant", "grow_after_an_expiry ... ignored\n"),
        ("AdoptionNeverInDoubt", "call under test: `adopt`, with LoseReply of request"),
        ("WaiterKeepsOneOfTenConnections", "usual cause: Each wait occupies a connection"),
        ("SilentConnectionKept", "usual cause: The client keeps a connection that has gone silent"),
        ("WatchesBeginLate", "Fix this first: sessions::watch_sees_a_deletion_since_the_read"),
        ("TableCreatedAfterACheck", "the first clients race to set the store up"),
        ("SwapAndKeepNotifiesNobody", "swap_and_keep notifies the waiter in Change::granted\n call under test"),
        ("SentIsTakenAfterTheReply", "span_their_requests\n ClockReading::sent is taken after the reply"),
    ];
    let is_clear = |(harness, cause): &(&str, &str)| {
        let (groups, limit) = match *harness {
            "unknown-group" => ("lease, token", "9"),
            "AdoptionNeverInDoubt" => ("parking::failed_call_ends_in_time_and_is_in_doubt", "200"),
            "FailedTrySetsTheTtl" => ("basics, lease", "200"),
            "TokenConstant" => ("tokens", "200"),
            "TableCreatedAfterACheck" => ("harness, basics::first_clients_set_the_store_up_together", "200"),
            "SilentConnectionKept" => ("lost_replies::unanswered_try_succeeds_or_frees_the_lock", "200"),
            "WaiterKeepsOneOfTenConnections" | "WatchesBeginLate" => (AROUND_THE_CROWD, "200"),
            "SwapAndKeepNotifiesNobody" => ("inboxes", "200"),
            "SentIsTakenAfterTheReply" => (AROUND_THE_CLOCK, "200"),
            _ => ("", "9"),
        };
        let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
        if *harness == "TokenConstant" {
            suite.args(["--fail-fast", "--test-threads=1"]);
        } else if *harness == "FailedTrySetsTheTtl" {
            suite.arg("--fail-fast");
        }
        let output = suite
            .env(RUN, harness)
            .env("DLOCK_CONFORMANCE_LIMIT", limit)
            .env("DLOCK_CONFORMANCE_GROUPS", groups)
            .env_remove("DLOCK_TEST_REQUIRE")
            .output()
            .unwrap();
        !output.status.success() && squeezed(&output.stdout).contains(cause)
    };
    // Some runs wait for half a minute, so they run at the same time.
    let are_clear = std::thread::scope(|scope| {
        runs.each_ref().map(|run| scope.spawn(move || is_clear(run))).map(|thread| thread.join().unwrap())
    });
    let unclear = runs.iter().zip(are_clear).filter(|(_, is_clear)| !is_clear);
    unclear.map(|((harness, cause), _)| format!("the run {harness} does not fail with: {cause}")).collect()
}

/// libtest pads the names of tests with spaces.
fn squeezed(output: &[u8]) -> String {
    String::from_utf8_lossy(output).split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Checks that a wrong argument ends the program before the harness has started its server.
fn early_harness() -> Vec<String> {
    let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
    let output = suite.env(RUN, "wrong-argument").arg("--no-such-option").output().unwrap();
    let is_right = output.status.code() == Some(2) && !squeezed(&output.stderr).contains("the harness was made");
    if is_right { Vec::new() } else { vec![format!("a wrong argument gave {output:?}")] }
}

/// Checks that a run points to the checklist if, and only if, it succeeds. Returns the runs that don't.
fn misplaced_checklist() -> Vec<String> {
    let check = |(harness, passes): (&str, bool)| {
        let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
        suite.env(RUN, harness).env("DLOCK_CONFORMANCE_GROUPS", "tokens::grow_after_a_release");
        let output = squeezed(&suite.output().unwrap().stdout);
        let is_right = output.contains("checklist in the rustdoc of dlock_core::backend") == passes;
        (!is_right).then(|| format!("only a successful run must point to the checklist: {output}"))
    };
    [("remote", true), ("TokenConstant", false)].into_iter().filter_map(check).collect()
}

/// Checks that each case has one short line, and that a run gives each reason for an ignored case once. Returns what is
/// wrong.
fn unreadable_output() -> Vec<String> {
    // The first case passes, the group lacks its faults, and the last case leaves out one check.
    let groups = "tokens::grow_after_a_release, auth, cancellation::dropped_guard_releases_the_lock";
    let runs: [(_, &[_]); 2] = [
        (
            "queues",
            &[
                "leases end with their session",
                "DLOCK_CONFORMANCE_GROUPS lacks the case",
                "not checked (2): add Fault::Password",
                "not checked (1): leftovers that inspect does not show; add Fault::Leftovers",
            ],
        ),
        ("no-server", &["install the server"]),
    ];
    let mut wrong = Vec::new();
    for (harness, reasons) in runs {
        let mut suite = std::process::Command::new(std::env::current_exe().unwrap());
        suite.env(RUN, harness).env("DLOCK_CONFORMANCE_GROUPS", groups).env_remove("DLOCK_TEST_REQUIRE");
        let output = String::from_utf8(suite.output().unwrap().stdout).unwrap();
        let is_case = |line: &&str| line.starts_with("test ") && !line.starts_with("test result");
        let is_plain =
            |line: &&str| matches!(line.split_whitespace().collect::<Vec<_>>()[2..], ["...", "ok" | "ignored"]);
        let plain = output.lines().filter(is_case).filter(is_plain).count();
        let is_readable = plain == cases().len()
            && output.lines().all(|line| line.chars().count() <= 120)
            && reasons.iter().all(|reason| output.matches(reason).count() == 1);
        if !is_readable {
            wrong.push(format!("the run {harness} must have short lines, and each of {reasons:?} once: {output}"));
        }
    }
    wrong
}

fn main() -> ExitCode {
    if let Some(remote) = Remote::of_worker() {
        return run("remote", || Ok(remote));
    }
    match std::env::var(RUN).as_deref() {
        Ok("hangs" | "unknown-group") => return run("broken", || Ok(Broken::new(Some(Flaw::TryHangs), false, None))),
        Ok("cannot-connect") => return run("broken", || Ok(CannotConnect)),
        Ok("wrong-argument") => return run::<CannotConnect>("broken", || panic!("the harness was made")),
        Ok("no-server") => return run::<CannotConnect>("broken", || Err("install the server".to_owned())),
        Ok("subscribed") => return run("subscribed", || Ok(Remote::new(None).with_subscriptions(true))),
        Ok("queues") => return run("queues", || Ok(Queues::new(None))),
        Ok("pausing") => return run("pausing", || Ok(Optional::new(None, Restart::Pauses))),
        Ok("lasting") => return run("lasting", || Ok(Optional::new(None, Restart::KeepsLeases))),
        Ok(name) => {
            let (name, waiters) = match name.strip_suffix(&format!("-{WITHOUT_QUEUE}")) {
                Some(name) => (name, Waiters::Poll),
                None => (name, Waiters::Queue),
            };
            return match Flaw::ALL.iter().copied().find(|flaw| format!("{flaw:?}") == name) {
                Some(flaw) if flaw.is_of_the_session_store() => run(name, || Ok(Queues::new(Some(flaw)))),
                Some(flaw) if flaw.is_of_an_optional_part() => {
                    run(name, || Ok(Optional::new(Some(flaw), Restart::Pauses)))
                }
                Some(flaw) if !flaw.is_remote() => {
                    run(name, || Ok(Broken::new(Some(flaw), flaw.is_about_sessions(), None).with_waiters(waiters)))
                }
                flaw => run(name, || Ok(Remote::new(flaw).with_waiters(waiters))),
            };
        }
        Err(_) => {}
    }
    // The suite runs this program again for its worker processes.
    if std::env::var_os("DLOCK_CONFORMANCE_WORK").is_some() {
        return run("broken", Broken::of_worker);
    }
    let filters: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    if let Some((_, flaws)) = filters.split_first().filter(|(first, _)| *first == "first-causes") {
        broken::first_causes::survey(RUN, flaws);
        return ExitCode::SUCCESS;
    }
    let cases: BTreeMap<_, _> = cases().into_iter().map(|case| (case.name, case)).collect();
    let is_quick = std::env::var_os("DLOCK_CONFORMANCE_QUICK").is_some_and(|value| value == "1");
    let is_named = |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(filter));
    let is_wanted = |name: &str| is_named(name) && !(is_quick && cases[name].is_slow());
    // These cases are expected to fail, so don't print their panics.
    std::panic::set_hook(Box::new(|_| {}));
    let rows = CAUGHT_WITHOUT_QUEUE.iter().map(|row| (row, Waiters::Poll));
    let rows = rows.chain(CAUGHT.iter().map(|row| (row, Waiters::Queue)));
    let checks = rows.map(|((name, flaws), waiters)| Check { case: cases[name], flaws: flaws.to_vec(), waiters });
    let (wanted, unwanted): (Vec<_>, Vec<_>) = checks.partition(|check| is_wanted(check.case.name));
    let (misses, mut wrong) = std::thread::scope(|scope| {
        let misses = scope.spawn(|| missed_by_all(&wanted));
        let restarts = is_named("whole-runs-with-restarts").then(|| scope.spawn(false_alarms_after_a_restart));
        let mut runs = if is_named("whole-runs") {
            [
                misleading_runs(),
                early_harness(),
                misplaced_checklist(),
                broken::omissions::false_passes(&cases),
                unreadable_output(),
                false_failure(&cases),
                shown_stores(),
            ]
            .concat()
        } else {
            Vec::new()
        };
        runs.extend(restarts.into_iter().flat_map(|thread| thread.join().unwrap()));
        (misses.join().unwrap(), runs)
    });
    // The other cases may have kept the machine busy, so repeat a case alone.
    for Miss { case, flaw, waiters, is_final } in misses {
        if is_final || !missed(&Check { case, flaws: vec![flaw], waiters }).is_empty() {
            wrong.push(format!("{}: {flaw:?} (waiters: {waiters:?})", case.name));
        }
    }
    let in_whole_runs = [Flaw::TryHangs, Flaw::SlowRenewalsTwoAtATime];
    let can_occur = |flaw: &Flaw| !flaw.needs_a_queue() && !in_whole_runs.contains(flaw);
    let without_queue: Vec<_> = Flaw::ALL.iter().copied().filter(can_occur).collect();
    let count = |checks: &[Check]| checks.iter().map(|check| check.flaws.len()).sum::<usize>();
    let mut tested = count(&wanted);
    let mut ignored = count(&unwanted);
    if filters.iter().any(|filter| filter == WITHOUT_QUEUE) || filters.is_empty() && dlock_fixtures::is_full() {
        tested += without_queue.len();
        let escapes = escapes_without_queue(&cases, without_queue);
        wrong.extend(escapes.iter().map(|flaw| format!("{flaw:?}: no case detects it without a queue")));
        wrong.extend(false_alarms_without_queue());
    } else {
        ignored += without_queue.len();
    }
    let is_tested = |name: &str| CAUGHT.iter().any(|(tested, _)| *tested == name) || is_answered_by_core(name);
    wrong.extend(cases.keys().filter(|name| !is_tested(name)).map(|name| format!("{name}: no flaw for this case")));
    let is_used = |flaw: &Flaw| in_whole_runs.contains(flaw) || CAUGHT.iter().any(|(_, flaws)| flaws.contains(flaw));
    wrong.extend(Flaw::ALL.iter().filter(|flaw| !is_used(flaw)).map(|flaw| format!("{flaw:?}: no case for this flaw")));
    let slow = NAMED.iter().filter(|(name, _)| cases[name].is_slow());
    wrong.extend(slow.map(|(name, _)| format!("{name}: the quick suite leaves it out")));
    let passed = tested.saturating_sub(wrong.len());
    println!("{wrong:#?}\ntest result: {passed} passed; {} failed; {ignored} ignored", wrong.len());
    println!("ignored cases: {ignored} not run at this level");
    if wrong.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
