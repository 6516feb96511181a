//! A lock in ZooKeeper changes hands faster than a distant operator can read the labels of its holders.

use crate::common::{TestStore, stderr};
use crate::stock;
use dlock_fixtures::{Relay, wait_until};
use dlocks::blocking::connect;
use std::time::Duration;

/// Runs `operate` with the URL of a distant operator. Each holder of the lock `k` leaves when the next one has come.
fn beside_a_busy_lock(round_trip: Duration, operate: impl FnOnce(&TestStore, &str) + Send) {
    let store = stock("zk").patient();
    let relay = Relay::slow(store.server.as_ref().unwrap().port(), round_trip);
    let lock = connect(&store.url).unwrap().lock("k").shared();
    let mut guard = lock.acquire().unwrap();
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| operate(&store, &relay.url(&store.url)));
        while !operator.is_finished() {
            std::mem::replace(&mut guard, lock.acquire().unwrap()).release().unwrap();
        }
    });
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn show_and_ls_name_a_holder() {
    beside_a_busy_lock(Duration::from_millis(100), |store, url| {
        let print = |args: &[&str]| String::from_utf8(store.output(&[args, &["--url", url]].concat()).stdout).unwrap();
        wait_until("a holder leaves before its label is read", Duration::from_secs(60), || {
            let shown = print(&["show", "k"]);
            assert!(shown.starts_with("holds") && !shown.contains("not a dlock client"), "{shown}");
            shown.contains("has just left")
        });
        let listed = print(&["ls"]);
        assert!(listed.lines().any(|line| line.trim_start().starts_with("k ")), "{listed}");
        assert!(store.output(&["show", "--quiet", "k", "--url", url]).status.success());
    });
}

#[test]
#[ignore = "full: the check reads the lock a hundred times"]
fn switch_is_refused() {
    beside_a_busy_lock(Duration::from_millis(30), |store, url| {
        let new = TestStore::local();
        let plan = store.output(&["move", "--json", url, &new.url]);
        let plan: serde_json::Value = serde_json::from_slice(&plan.stdout).unwrap();
        let output = store.output(&["move", "--switch", url, plan["new"].as_str().unwrap()]);
        let refusal = stderr(&output);
        assert!(refusal.contains("the switch was not made") && !refusal.contains("not a dlock client"), "{output:?}");
    });
}
