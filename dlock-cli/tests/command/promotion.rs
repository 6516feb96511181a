//! The pause of a new primary must never look like a held lock.

use crate::common::{SOON, TestStore, stderr, wait_for_exit};
use dlock_fixtures::PostgresServer;
use std::process::Stdio;

/// Returns the promoted standby, and the ticket of the lock `parked`.
fn switch_over() -> (PostgresServer, TestStore, String) {
    let primary = PostgresServer::start();
    let store = TestStore { url: format!("{}?create=true", primary.url()), ..TestStore::local() };
    let ticket = store.output(&["acquire", "parked", "--for=1h"]);
    assert!(ticket.status.success(), "{}", stderr(&ticket));
    let standby = primary.start_replica();
    primary.fail_over_to(&standby);
    let store = TestStore { url: standby.url(), ..store };
    (standby, store, String::from_utf8(ticket.stdout).unwrap().trim().to_owned())
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn wait_that_ends_in_the_pause_skips_no_work() {
    let (_standby, mut store, ticket) = switch_over();
    // If a command waited out this pause while it connects, it would succeed.
    store.url += "?ttl=1m";
    let commands = [
        &["run", "--wait=6s", "--skip-code=0", "k", "--", "true"][..],
        &["run", "--wait=6s", "--skip-code=0", "--once-for=1", "job", "--", "true"],
        &["run", "--wait=6s", "--skip-code=0", "--any", "a", "b", "--", "true"],
        &["run", "--wait=6s", "--skip-code=0", "--all", "a", "b", "--", "true"],
        &["acquire", "--wait=6s", "--for=1h", "k"],
        &["run", "--wait=6s", &ticket, "--", "true"],
        &["release", "--wait=6s", &ticket],
    ];
    let started = commands.map(|command| (command, store.dlock(command).stderr(Stdio::piped()).spawn().unwrap()));
    for (command, child) in started {
        let (status, text) = wait_for_exit(child, SOON);
        assert!(status == Some(69) && text.contains("promoted") && !text.contains("held by"), "{command:?}: {text}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn single_attempt_waits_out_the_pause_of_its_ttl() {
    let (_standby, mut store, _) = switch_over();
    store.url += "?ttl=1s";
    let output = store.output(&["run", "--try", "--ttl=7s", "k", "-c", "echo ran >> $J"]);
    assert_eq!(store.journal(), "ran\n", "{}", stderr(&output));
}

#[test]
#[cfg(feature = "redis")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn short_waits_skip_no_work_in_the_pause_of_redis_and_end_it_together() {
    let server = dlock_fixtures::with_stock_settings(dlock_fixtures::RedisServer::start);
    let store = TestStore { url: server.url(), ..TestStore::local() };
    let run = || store.output(&["run", "--wait=500ms", "--skip-code=0", "k", "-c", "echo ran >> $J"]);
    let first = run();
    assert!(first.status.code() == Some(69) && !stderr(&first).contains("held by"), "{}", stderr(&first));
    dlock_fixtures::wait_until("a command runs", SOON, || run().status.success());
    assert_eq!(store.journal(), "ran\n");
}
