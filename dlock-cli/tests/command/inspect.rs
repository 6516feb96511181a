//! Tests the commands `ls`, `show`, `break`, `check` and `completions`.

use crate::common::{SOON, TestStore, on_every, stderr};
use std::process::{Command, Stdio};

fn stdout(store: &TestStore, arguments: &[&str]) -> String {
    let output = store.output(arguments);
    assert!(output.status.success(), "{}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

on_every!(store, held_locks_are_listed_shown_and_broken, held_locks_are_listed_shown_and_broken);

fn held_locks_are_listed_shown_and_broken(store: TestStore) {
    let store = store.patient();
    assert_eq!(stdout(&store, &["ls"]), "no lock has a holder or a waiter\n");
    assert!(stdout(&store, &["show", "jobs/1"]).starts_with("free"));
    let hold = |key: &str, label: &str| {
        let script = format!("echo {key} >> $J; read line");
        let child = store
            .dlock(&["run", "--label", label, key, "--", "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        store.wait_for(key, SOON);
        child
    };
    let mut held = [hold("jobs/1", "the first"), hold("jobs/2", "the second"), hold("other", "the third")];
    let table = stdout(&store, &["ls"]);
    let lines: Vec<_> = table.lines().collect();
    assert_eq!(lines.len(), 4, "{table}");
    assert!(lines[0].starts_with("KEY") && lines[1].starts_with("jobs/1"), "{table}");
    let column = lines[0].find("HOLDER").unwrap();
    assert!(lines[1][column..].starts_with("the first") && lines[3][column..].starts_with("the third"), "{table}");
    assert_eq!(stdout(&store, &["ls", "jobs/"]).lines().count(), 3);
    let json = stdout(&store, &["ls", "--json", "jobs/"]);
    let first: serde_json::Value = serde_json::from_str(json.lines().next().unwrap()).unwrap();
    assert_eq!((first["key"].as_str(), first["holders"][0]["label"].as_str()), (Some("jobs/1"), Some("the first")));
    let token = first["holders"][0]["token"].as_u64().unwrap();
    assert!(stdout(&store, &["show", "jobs/1"]).contains("the first"));
    // `dlock break` must take the lock only from the given holder.
    let wrong = store.output(&["break", "jobs/1", "--token", &(token + 1).to_string()]);
    assert_eq!(wrong.status.code(), Some(75), "{}", stderr(&wrong));
    let wrong = store.output(&["break", "jobs/1", "--holder", "0123"]);
    assert_eq!(wrong.status.code(), Some(75), "{}", stderr(&wrong));
    assert!(stdout(&store, &["break", "jobs/1", "--token", &token.to_string()]).contains("took \"jobs/1\""));
    assert!(stdout(&store, &["show", "jobs/1"]).starts_with("free"));
    for child in &mut held {
        drop(child.stdin.take());
        child.wait().unwrap();
    }
}

#[test]
fn closed_standard_output_is_not_an_error() {
    let store = TestStore::local();
    let mut child =
        store.dlock(&["completions", "bash"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(0), ""));
}

#[test]
fn completions_exist_for_each_shell() {
    let store = TestStore::local();
    for shell in ["bash", "zsh", "fish"] {
        let text = stdout(&store, &["completions", shell]);
        assert!(text.contains("break") && text.contains("at-least"), "{shell}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn check_runs_the_suite_on_a_live_store() {
    let store = TestStore::redis();
    let text = stdout(&store, &["check", "second_try"]);
    assert_eq!(
        text,
        "ok      exclusion::second_try_names_the_holder\nconformance: redis 1 passed, 0 ignored, 0 failed\n"
    );
    let report: serde_json::Value =
        serde_json::from_str(&stdout(&store, &["check", "--json", "renewal_keeps_the_token"])).unwrap();
    assert_eq!(report["cases"][0]["outcome"].as_str(), Some("passed"));
    assert_eq!(store.output(&["check", "no-such-case"]).status.code(), Some(64));
}

#[test]
fn check_passes_a_test_that_leaves_out_a_check_and_names_that_check() {
    let store = TestStore::local();
    let case = "cancellation::dropped_guard_releases_the_lock";
    let left_out = "leftovers that inspect does not show";
    assert_eq!(
        stdout(&store, &["check", case]),
        format!("ok      {case}; not checked: {left_out}\nconformance: local 1 passed, 0 ignored, 0 failed\n")
    );
    let report: serde_json::Value = serde_json::from_str(&stdout(&store, &["check", "--json", case])).unwrap();
    assert_eq!(report["cases"][0]["outcome"], "passed");
    assert_eq!(report["not_checked"][case][0], left_out);
}

#[cfg(unix)]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn interrupted_check_removes_its_locks() {
    use std::io::BufRead;
    let store = TestStore::redis();
    let mut check = store.dlock(&["check", "parking"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufReader::new(check.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    assert!(Command::new("kill").arg(check.id().to_string()).status().unwrap().success());
    assert_eq!(check.wait().unwrap().code(), Some(143));
    assert_eq!(stdout(&store, &["ls", "--json"]), "");
}

#[test]
fn bench_measures_and_leaves_no_lock() {
    let store = TestStore::local();
    let shown = stdout(&store, &["bench", "--quick"]);
    for workload in [
        "1 task × 1 key",
        "64 tasks × 64 keys",
        "64 tasks × 1 key",
        "4 clients × 1 key",
        "idle between",
        "without the store",
    ] {
        assert!(shown.contains(workload), "{shown}");
    }
    assert_eq!(stdout(&store, &["ls"]), "no lock has a holder or a waiter\n");
    let json: serde_json::Value = serde_json::from_str(&stdout(&store, &["bench", "--quick", "--json"])).unwrap();
    let rows = json["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 8);
    assert!(rows.iter().all(|row| row["subject"] == "dlock" && row["contender"] == "dlock"), "{json}");
    let rate = |workload: &str| rows.iter().find(|row| row["workload"] == workload).unwrap()["rate"].as_f64().unwrap();
    assert_eq!(rate("lone pair"), rate("1 task × 1 key"));
    assert!(rate("4 clients × 1 key") > 0.0);
    assert!(json["rows"].as_array().unwrap().iter().all(|row| row["overlaps"] == 0), "{json}");
    // A second benchmark must not start while another one runs.
    let script = "echo holds >> $J; read line";
    let mut held = store.dlock(&["run", "dlock-bench", "--", "sh", "-c", script]);
    let mut held = held.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    store.wait_for("holds", SOON);
    let refused = store.output(&["bench", "--quick"]);
    assert_eq!(refused.status.code(), Some(75), "{}", stderr(&refused));
    drop(held.stdin.take());
    held.wait().unwrap();
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn corrupt_locks_do_not_hide_others_and_labels_have_no_control_characters() {
    let store = TestStore::redis();
    let label = "\u{1b}[2K\rforged";
    let hold = ["run", "--label", label, "good", "--", "sh", "-c", "echo holds >> $J; sleep 60"];
    let mut holder = store.start(&hold, "holds");
    // Corrupt the lock `bad` by storing `x` instead of a number as its last token.
    let made = Command::new("redis-cli").args(["-u", &store.url, "set", "{bad}\tfence", "x"]).output().unwrap();
    assert!(made.status.success());
    let listed = store.output(&["ls"]);
    assert_eq!(listed.status.code(), Some(78));
    assert!(stderr(&listed).contains("\"bad\""), "{}", stderr(&listed));
    let refused = store.output(&["run", "--try", "good", "--", "true"]);
    for text in [listed.stdout, store.output(&["show", "good"]).stdout, refused.stderr] {
        let text = String::from_utf8(text).unwrap();
        assert!(text.contains("forged") && !text.contains('\u{1b}') && !text.contains('\r'), "{text:?}");
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
}

#[test]
fn exit_status_of_show_quiet_says_whether_a_lock_is_held() {
    let store = TestStore::local();
    let exit_code = || {
        let output = store.output(&["show", "--quiet", "k"]);
        assert!(output.stdout.is_empty() && output.stderr.is_empty());
        output.status.code()
    };
    assert_eq!(exit_code(), Some(1));
    let mut child = store
        .dlock(&["run", "k", "--", "sh", "-c", "echo held >> $J; read line"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    store.wait_for("held", SOON);
    assert_eq!(exit_code(), Some(0));
    drop(child.stdin.take());
    child.wait().unwrap();
    assert_eq!(exit_code(), Some(1));
}
