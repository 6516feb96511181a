//! Tests `dlock` as a shell user meets it: at a terminal, in scripts, and next to `flock`.
#![allow(clippy::unwrap_used)]

mod beside_flock;
mod cases;
#[path = "../common/mod.rs"]
mod common;
mod escaped;
mod job;
mod leftovers;
mod newcomer;
mod pty;
mod workers;
mod wrappers;

use common::TestStore;
use pty::Terminal;

#[test]
fn command_reads_the_terminal_and_the_shell_gets_it_back() {
    let store = TestStore::local();
    let script = concat!(
        r#"$DLOCK run k -- bash -c 'echo ready; read line; echo "read <$line>"; exit 5'; "#,
        r#"echo "status $?"; read more; echo "shell read <$more>""#,
    );
    let mut terminal = Terminal::run(&store, script);
    terminal.wait_for("ready");
    terminal.press("hello\n");
    terminal.wait_for("read <hello>");
    terminal.wait_for("status 5");
    terminal.press("again\n");
    terminal.wait_for("shell read <again>");
    assert!(terminal.child.wait().unwrap().success());
}

#[test]
fn ctrl_c_reaches_the_command_once() {
    let store = TestStore::local();
    let script = concat!(
        r#"trap : INT; $DLOCK run k -- bash -c 'trap "echo got INT; exit 9" INT; echo ready; "#,
        r#"while :; do sleep 0.05; done'; echo "status $?""#,
    );
    let mut terminal = Terminal::run(&store, script);
    terminal.wait_for("ready");
    terminal.press("\u{3}");
    terminal.wait_for("status 9");
    assert_eq!(terminal.shown.lock().unwrap().matches("got INT").count(), 1);
    assert!(terminal.child.wait().unwrap().success());
}

#[test]
fn ctrl_z_does_not_stop_the_command() {
    let store = TestStore::local();
    let script = concat!(
        "$DLOCK run k -- bash -c 'echo ready; for n in 1 2 3 4 5 6 7 8; do sleep 0.1; done; ",
        r#"echo went on'; echo "status $?""#,
    );
    let mut terminal = Terminal::run(&store, script);
    terminal.wait_for("ready");
    terminal.press("\u{1a}");
    terminal.wait_for("went on");
    terminal.wait_for("status 0");
    assert!(terminal.child.wait().unwrap().success());
}
