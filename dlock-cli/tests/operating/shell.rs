//! Runs shell scripts that call `dlock`, such as the recipes of the manual.

use crate::common::{SOON, TestStore, stderr};
use std::path::Path;
use std::process::{Child, Stdio};

/// Starts a script in the store's folder.
pub(crate) fn start(store: &TestStore, script: &str) -> Child {
    let folder = Path::new(env!("CARGO_BIN_EXE_dlock")).parent().unwrap();
    let mut shell = store.command("env");
    shell.args(["--default-signal", "setsid", "sh", "-c", script]).current_dir(store.folder.path());
    shell.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap())).env_remove("SHELL");
    shell.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Returns the exit status, and standard output followed by standard error.
pub(crate) fn finish(mut child: Child) -> (Option<i32>, String) {
    dlock_fixtures::wait_until("the script ends", 4 * SOON, || child.try_wait().unwrap().is_some());
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output))
}

/// Runs a script that must exit with `code` and print `part`. Returns all that it has printed.
#[track_caller]
pub(crate) fn expect(store: &TestStore, script: &str, code: i32, part: &str) -> String {
    let (status, text) = finish(start(store, script));
    assert!(status == Some(code) && text.contains(part), "{}: {script}: {status:?}: {text}", store.name);
    text
}

pub(crate) fn terminate(child: &Child) {
    rustix::process::kill_process(rustix::process::Pid::from_child(child), rustix::process::Signal::TERM).unwrap();
}

/// Writes a program into the store's folder. A shell does that, because a process that another test forks could keep the file open.
pub(crate) fn program(store: &TestStore, name: &str, body: &str) {
    expect(store, &format!("cat >{name} <<'END'\n#!/bin/sh\n{body}\nEND\nchmod +x {name}"), 0, "");
}

/// The blocks of code in one section of the guide to jobs.
pub(crate) fn recipes(heading: &str) -> Vec<String> {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/run-a-job.md")).unwrap();
    let section = manual.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    section.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1.to_owned()).collect()
}
