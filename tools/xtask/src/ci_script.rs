//! Tests the order of the phases in `.ci/run`, and its list of failures. A copy of the script runs in a temporary
//! folder, with stand-ins for cargo and for the programs that would change the machine.

use crate::shell::{path_with, root};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

struct Run {
    has_passed: bool,
    output: String,
    /// The arguments of each call of cargo, except `cargo clean`.
    calls: Vec<String>,
}

/// `answers` are the arms of a shell's `case` on cargo's arguments.
fn run(answers: &str, arguments: &[&str]) -> Run {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let programs = folder.join("bin");
    std::fs::create_dir(&programs).unwrap();
    let cargo = format!("[ \"$1\" = clean ] || echo \"$*\" >>calls\ncase \"$*\" in\n{answers}\nesac");
    let idle = ["apt-get", "cc", "protoc", "rustup", "setsid", "sleep"].map(|name| (name, ""));
    for (name, script) in idle.into_iter().chain([("cargo", cargo.as_str())]) {
        std::fs::write(programs.join(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(programs.join(name), PermissionsExt::from_mode(0o755)).unwrap();
    }
    std::fs::create_dir(folder.join(".ci")).unwrap();
    std::fs::copy(root().join(".ci/run"), folder.join(".ci/run")).unwrap();
    let mut script = Command::new("bash");
    script.arg(folder.join(".ci/run")).args(arguments).env_remove("DLOCK_CONFORMANCE_STRICT");
    script.env("PATH", path_with([programs.as_path()])).env("XDG_CACHE_HOME", folder.join("cache"));
    let ended = script.output().unwrap();
    Run {
        has_passed: ended.status.success(),
        output: String::from_utf8(ended.stdout).unwrap(),
        calls: std::fs::read_to_string(folder.join("calls")).unwrap().lines().map(str::to_owned).collect(),
    }
}

const CALLS: [&str; 5] = [
    "xtask text",
    "test --quiet --no-run",
    "test --no-fail-fast",
    "xtask test --after-cargo-test --python",
    "xtask verify",
];

#[test]
fn passing_run_checks_the_text_first_and_shows_all_output() {
    let run = run("'test --no-fail-fast') seq 20000; echo 'test result: ok. 3 passed' ;;", &[]);
    assert!(run.has_passed && !run.output.contains("failed"), "{}", run.output);
    assert!(run.output.starts_with("1\n2\n") && run.output.contains("\n20000\ntest result: ok. 3 passed\n"));
    assert_eq!(run.calls, CALLS);
}

#[test]
fn failures_of_all_phases_are_listed_at_the_end() {
    let answers = r"
        'xtask text') printf 'xtask: 1 of 4 checks failed:\n  width: wrap them:\n    a.md:7\n' >&2; exit 1 ;;
        'test --no-fail-fast')
            printf '%s\n' '---- locks::a stdout ----' 'DLOCK_SIMULATION_SEED=7 repeats' 'noise' '---- lease::b ----'
            echo 'error: test failed, to rerun pass `-p dlock-core --test client`' >&2; exit 101 ;;
        'xtask test'*)
            printf '%s\n' 'xtask: no mirror' '---- c stdout ----' 'FAILED:' '  dlock-zk/store: c' ''
            echo 'xtask: tests failed' >&2; exit 1 ;;
        'xtask verify') exit 3 ;;";
    let run = run(answers, &[]);
    let list = r#"
These have failed:
phase "text" (exit status 1)
  xtask: 1 of 4 checks failed:
    width: wrap them:
      a.md:7
phase "cargo test" (exit status 101)
  test locks::a
  DLOCK_SIMULATION_SEED=7 repeats
  test lease::b
  error: test failed, to rerun pass `-p dlock-core --test client`
phase "all other tests" (exit status 1)
  FAILED:
    dlock-zk/store: c
  xtask: tests failed
phase "verify" (exit status 3)
"#;
    assert!(!run.has_passed && run.output.ends_with(list), "{}", run.output);
    assert_eq!(run.calls, CALLS);
}

#[test]
fn failure_of_any_one_step_fails_the_run() {
    for call in CALLS.into_iter().chain(["clean --quiet --workspace"]) {
        let run = run(&format!("'{call}') exit 1 ;;"), &[]);
        assert!(!run.has_passed && run.calls == CALLS, "{call}: {}", run.output);
    }
}

#[test]
fn strict_reaches_both_phases_of_tests() {
    let answers = "'test --no-fail-fast' | 'xtask test'*) echo \"$1 [$DLOCK_CONFORMANCE_STRICT]\" ;;";
    let strict = run(answers, &["--strict"]);
    assert!(strict.output.starts_with("test [1]\nxtask []\n"), "{}", strict.output);
    assert!(strict.calls[3].ends_with(" --strict"));
    assert!(run(answers, &[]).output.starts_with("test []\n"));
}

#[test]
fn process_that_a_test_leaves_behind_does_not_hold_up_the_run() {
    // The process ends when the temporary folder is gone, which is after the script's end.
    let answers = "'test --no-fail-fast') while [ -e \"$PWD/calls\" ]; do /bin/sleep 0.1; done & ;;";
    assert!(run(answers, &[]).has_passed);
}
