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

/// Writes a program into the store's folder. A shell does that, because a process that another test forks could keep
/// the file open.
pub(crate) fn program(store: &TestStore, name: &str, body: &str) {
    expect(store, &format!("cat >{name} <<'END'\n#!/bin/sh\n{body}\nEND\nchmod +x {name}"), 0, "");
}

/// The text of each guide and each page of the reference.
pub(crate) fn pages() -> Vec<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let files = ["guides", "reference"].into_iter().flat_map(|folder| docs.join(folder).read_dir().unwrap());
    files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect()
}

/// The language and the code of each block in a text.
pub(crate) fn blocks(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap())
}

/// The blocks of code from a heading of the manual to the next section, except programs in Rust and Python.
pub(crate) fn recipes(heading: &str) -> Vec<String> {
    let heading = format!("# {heading}\n");
    let pages = pages();
    let sections = pages.iter().filter_map(|page| page.split_once(&heading)?.1.split("\n## ").next());
    let scripts = sections.flat_map(blocks).filter(|(language, _)| !["rust", "python"].contains(language));
    scripts.map(|(_, code)| code.to_owned()).collect()
}

/// The only shell script of the manual that contains `text`.
pub(crate) fn script_with(text: &str) -> String {
    let pages = pages();
    let all = pages.iter().flat_map(|page| blocks(page));
    let found: Vec<_> = all.filter(|(language, code)| *language == "sh" && code.contains(text)).collect();
    assert_eq!(found.len(), 1, "{text}: {found:?}");
    found[0].1.to_owned()
}
