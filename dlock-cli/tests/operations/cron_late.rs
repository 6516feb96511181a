//! What `dlock cron` does after downtime.

use crate::common::{Replica, SOON, TestStore};
use crate::cron::{UNTIL_GO, go};
use dlock_fixtures::{needed, wait_until};
use std::process::Command;

/// A store whose processes live in March 2020.
struct Shop {
    store: TestStore,
    crontab: String,
    /// How many seconds their clocks are behind.
    behind: u64,
}

impl Shop {
    /// A replica has had the crontab on the evening of the 1st. It is now 09:00 on the 2nd.
    fn after_downtime(lines: &[(&str, &str, &str)]) -> Self {
        let line = |(options, times, command): &(&str, &str, &str)| {
            format!("# dlock: name={options}\n{times} echo ran ${{DLOCK_KEY#cron/}} >>$J; {command}\n")
        };
        let mut shop = Self { store: TestStore::local(), crontab: lines.iter().map(line).collect(), behind: 0 };
        shop.set_clock("01T19:01");
        let replica = shop.start("evening");
        wait_until("all jobs are known", SOON, || shop.printed(&["jobs", "--json"]).lines().count() == lines.len());
        replica.stop();
        shop.set_clock("02T09:00");
        shop
    }

    fn set_clock(&mut self, time: &str) {
        self.behind = humantime::parse_rfc3339(&format!("2020-03-{time}:00Z")).unwrap().elapsed().unwrap().as_secs();
    }

    fn dlock(&self) -> Command {
        let mut dlock = self.store.detached(&[]);
        dlock.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        dlock.env("FAKETIME", format!("-{}", self.behind)).env("TZ", "UTC");
        dlock
    }

    fn start(&self, name: &str) -> Replica {
        Replica::start_as(self.dlock(), &self.store, name, &self.crontab)
    }

    fn printed(&self, arguments: &[&str]) -> String {
        let output = self.dlock().args(["--prefix", "shop"]).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until this many lines have started, and returns their names.
    fn ran(&self, count: usize) -> Vec<String> {
        self.store.wait_for_entries("ran", count);
        self.store.entries("ran")
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn late_lines_keep_their_order_on_three_replicas_and_a_punctual_one_does_not_wait() {
    let shop = Shop::after_downtime(&[
        ("announce", "31 2 * * *", "true"),
        ("open", "30 2 * * *", "sleep 0.3; echo ran opened >>$J"),
        ("close", "0 2 * * *", UNTIL_GO),
        ("punctual", "0 9 * * *", "true"),
    ]);
    let replicas = ["a", "b", "c"].map(|name| shop.start(name));
    for replica in &replicas {
        replica.wait_for("cron/open: the run for 2020-03-02T02:30:00Z is late, and waits for cron/close");
    }
    let mut first = shop.ran(2);
    first.sort();
    assert_eq!(first, ["close", "punctual"]);
    go(&shop.store);
    assert_eq!(shop.ran(5)[2..], ["open", "opened", "announce"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn line_waits_for_none_that_is_paused_failed_or_too_late() {
    let shop = Shop::after_downtime(&[
        ("paused", "0 1 * * *", "true"),
        ("close late=10m", "0 2 * * *", "true"),
        ("hangs timeout=2s", "0 3 * * *", "sleep 200"),
        ("open late=6h", "0 4 * * *", "true"),
    ]);
    shop.printed(&["pause", "cron/paused"]);
    let replica = shop.start("a");
    replica.wait_for("dlock: cron/close: the job has missed its time");
    replica.wait_for("cron/open: succeeded");
    assert_eq!(shop.ran(2), ["hangs", "open"]);
    assert!(shop.printed(&["jobs", "cron/close"]).contains("MISSED 2020-03-02T02:00:00Z"));
    replica.stop();

    shop.printed(&["retry", "cron/close"]);
    let _replica = shop.start("b");
    assert_eq!(shop.ran(3), ["hangs", "open", "close"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn line_waits_no_longer_than_the_distance_between_the_times() {
    let shop = Shop::after_downtime(&[("close", "0 0 2 * * * *", UNTIL_GO), ("open", "2 0 2 * * * *", "true")]);
    let replica = shop.start("a");
    replica.wait_for("cron/open: warning: the job stops waiting for cron/close");
    replica.wait_for("cron/open: succeeded");
}

#[test]
#[ignore = "full: waits until a line is almost too late"]
fn line_does_not_wait_until_it_loses_its_own_time() {
    let shop = Shop::after_downtime(&[("close", "0 2 * * *", UNTIL_GO), ("open late=1h20s", "0 8 * * *", "true")]);
    let replica = shop.start("a");
    replica.wait_for("because it would otherwise miss its own run");
    replica.wait_for("cron/open: succeeded");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn run_that_has_crashed_is_repeated_before_the_later_line() {
    let mut shop =
        Shop::after_downtime(&[("close late=10m", "0 2 * * *", UNTIL_GO), ("open", "30 2 * * *", "test -e go")]);
    shop.set_clock("02T02:00");
    let crashing = shop.start("night");
    shop.ran(1);
    drop(crashing);
    wait_until("the run has ended", SOON, || shop.printed(&["jobs"]).contains("never ended"));
    shop.set_clock("02T09:00");
    let replica = shop.start("a");
    replica.wait_for("waits for cron/close");
    assert_eq!(shop.ran(2), ["close", "close"]);
    go(&shop.store);
    replica.wait_for("cron/open: succeeded");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn line_that_was_retired_across_its_time_still_runs_for_it() {
    let mut shop = Shop::after_downtime(&[("close", "0 2 * * *", "echo time $DLOCK_SCHEDULED_AT >>$J")]);
    shop.set_clock("02T01:59");
    let without = Replica::start_as(shop.dlock(), &shop.store, "without", "# half a file\n");
    without.wait_for("cron/close: retired");
    without.stop();
    shop.set_clock("02T02:02");
    let _replica = shop.start("a");
    shop.store.wait_for("time 2020-03-02T02:00:00Z", SOON);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn retry_refuses_the_key_of_a_mended_line_and_runs_its_new_key() {
    let mut shop = Shop::after_downtime(&[("old", "0 2 * * *", "./missing")]);
    let replica = shop.start("a");
    replica.wait_for("cron/old: failed");
    shop.crontab = shop.crontab.replace("old", "new").replace("./missing", "true");
    replica.edit(&shop.crontab);
    replica.wait_for("cron/old: retired, because it has left the crontab; it leaves unfinished work behind");
    let refused = shop.dlock().args(["--prefix", "shop", "retry", "cron/old"]).output().unwrap();
    assert!(!refused.status.success() && crate::common::stderr(&refused).contains("retired"), "{refused:?}");
    wait_until("the new job is known", SOON, || shop.printed(&["jobs"]).contains("cron/new"));
    shop.printed(&["retry", "cron/new"]);
    // A new replica looks at once.
    let _other = shop.start("b");
    assert_eq!(shop.ran(2), ["old", "new"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn operator_learns_that_a_late_line_may_wait_for_an_earlier_one() {
    let shop = Shop::after_downtime(&[("close", "0 2 * * *", UNTIL_GO), ("open", "30 2 * * *", "true")]);
    assert!(shop.printed(&["jobs", "cron/open"]).contains("check that one is up"));
    let replica = shop.start("a");
    replica.wait_for("waits for cron/close");
    wait_until("the replica shows", SOON, || shop.printed(&["ls"]).contains("cron/@replicas"));
    let shown = shop.printed(&["jobs", "cron/open"]);
    assert!(shown.contains("may be waiting for an earlier entry") && !shown.contains("check that"), "{shown}");
    let promise = shop.printed(&["retry", "cron/open"]);
    assert!(promise.contains("unless it must wait for a late entry") && !promise.contains("check that"), "{promise}");
    assert_eq!(shop.ran(1), ["close"]);
    go(&shop.store);
    assert_eq!(shop.ran(2), ["close", "open"]);
}
