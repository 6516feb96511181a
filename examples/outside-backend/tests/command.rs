//! Runs the example's own command on its store.

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_folder-lock");

#[track_caller]
fn expect(url: &str, arguments: &[&str], code: i32, words: &str) {
    let output = Command::new(PROGRAM).env("DLOCK_URL", url).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && text.contains(words), "{}: {text}", output.status);
}

#[test]
fn own_command_runs_lists_and_examines() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("folder:{}/locks", home.path().display());
    expect(&url, &["--help"], 0, "folder:/path/to/locks");
    expect(&url, &["run", "nightly", "--", "true"], 78, "add ?create=true");
    expect(&format!("{url}?createe"), &["doctor"], 78, "write create=");
    expect(&format!("{url}?create=true"), &["run", "nightly", "--", "sh", "-c", "echo ran; exit 3"], 3, "ran");
    expect(&url, &["run", "--label", "reporter", "nightly", "--", PROGRAM, "ls"], 0, "reporter");
    expect(&url, &["doctor", "--json"], 0, "\"fit\"");
}
