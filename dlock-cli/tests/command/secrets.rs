//! Secrets stay out of `ps` and the history, and other programs' data stays in the store.

use crate::common::{SOON, TestStore, children, stderr};
use dlock_fixtures::{RedisOptions, RedisServer, wait_until};
use rustix::process::Pid;
use std::net::TcpListener;
use std::process::Stdio;

const SECRET: &str = "hunter2";

/// The command lines of a process and its descendants, as `ps` shows them.
fn command_lines(process: Pid) -> String {
    let own = std::fs::read_to_string(format!("/proc/{process}/cmdline")).unwrap().replace('\0', " ");
    children(process).into_iter().fold(own + "\n", |lines, child| lines + &command_lines(child))
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn no_process_of_a_run_shows_the_password() {
    let server = RedisServer::start_with(&RedisOptions { password: Some(SECRET.to_owned()), ..Default::default() });
    let url = format!("redis://:{SECRET}@127.0.0.1:{}?op_timeout=30s", server.port());
    let joined = format!("--url={url}");
    let dlock = env!("CARGO_BIN_EXE_dlock");
    let nested_line = format!("exec {dlock} --url '{url}' run inner -- ./work");
    for arguments in [
        &["--url", &url, "run", "k", "--", "./work"][..],
        &["run", &joined, "k", "--", "./work"],
        &["run", "--url", &url, "k", "--", dlock, "run", "--url", &url, "inner", "--", "./work"],
        &["run", "k", "-c", &nested_line],
    ] {
        let store = TestStore::local();
        let write = "echo 'echo works >>$J; exec cat' >work; chmod +x work";
        assert!(store.command("sh").args(["-c", write]).current_dir(store.folder.path()).status().unwrap().success());
        let mut run = store.dlock(arguments).current_dir(store.folder.path()).stdin(Stdio::piped()).spawn().unwrap();
        store.wait_for("works", SOON);
        let lines = command_lines(Pid::from_child(&run));
        drop(run.stdin.take());
        assert!(run.wait().unwrap().success(), "{arguments:?}");
        assert!(!lines.contains(SECRET) && lines.contains("redis://:***@127.0.0.1"), "{lines}");
        assert!(lines.contains("__supervisor") && lines.contains("./work"), "{lines}");
    }
}

#[test]
fn each_argument_that_takes_a_url_hides_its_secrets() {
    let store = TestStore::local();
    for line in [
        "--url URL ls",
        "acquire k --for 1m --url=URL",
        "--prefix shop cron /dev/null --url URL",
        "move URL LOCAL",
        "move LOCAL URL",
        "move --switch move:URL|LOCAL?token_offset=9000000000000000",
        "--url move:LOCAL|URL&token_offset=9000000000000000 jobs",
    ] {
        // The server never answers, so the command stays.
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        server.set_nonblocking(true).unwrap();
        let url = format!("redis://app:{SECRET}@{}?op_timeout=1m", server.local_addr().unwrap());
        let arguments = line.replace("URL", &url).replace("LOCAL", &store.url);
        let mut command = store.dlock(&arguments.split(' ').collect::<Vec<_>>()).spawn().unwrap();
        let mut connection = None;
        wait_until(line, SOON, || {
            connection = server.accept().ok();
            connection.is_some()
        });
        let lines = command_lines(Pid::from_child(&command));
        command.kill().unwrap();
        command.wait().unwrap();
        assert!(!lines.contains(SECRET) && lines.contains("redis://app:***@127.0.0.1"), "{line}: {lines}");
    }
}

#[test]
fn label_of_a_quoted_command_line_has_only_the_program() {
    let store = TestStore::local();
    std::fs::create_dir(store.path("my app")).unwrap();
    std::os::unix::fs::symlink("/bin/sh", store.path("my app/report")).unwrap();
    for (word, program) in [
        ("curl -fsS https://hooks.example/ping/hunter2", "curl"),
        ("/usr/bin/notify\thttps://hooks.example/hunter2", "notify"),
        ("TOKEN=a/hunter2 ./report", "TOKEN"),
        ("./report;notify/hunter2", "report"),
        ("https://hooks.example/hunter2", "https"),
        (store.path("my app/report").to_str().unwrap(), "report"),
    ] {
        store.output(&["run", "--history", "k", "--", word]);
        let history = String::from_utf8(store.output(&["jobs", "--json", "k"]).stdout).unwrap();
        let job: serde_json::Value = serde_json::from_str(&history).unwrap();
        assert!(job["runs"][0]["label"].as_str().unwrap().ends_with(&format!(" {program}")), "{history}");
        assert!(!history.contains(SECRET), "{history}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn cache_entry_is_deleted_only_with_force() {
    let server = RedisServer::start_with(&RedisOptions::default());
    let store = TestStore { url: server.url(), ..TestStore::local() }.patient();
    server.expect_ok(&["SET", "session", SECRET, "EX", "600"]);
    let shown: serde_json::Value =
        serde_json::from_slice(&store.output(&["show", "--json", "session"]).stdout).unwrap();
    let id = shown["holders"][0]["id"].as_str().unwrap();
    for options in [&[][..], &["--holder", id], &["--holder", SECRET]] {
        let refused = store.output(&[&["break", "session"], options].concat());
        let message = stderr(&refused);
        assert!(refused.status.code() == Some(64) && message.contains("--force"), "{message}");
        assert!(!message.contains(SECRET), "{message}");
        assert_eq!(server.command(&["GET", "session"]), SECRET);
    }
    assert!(store.output(&["break", "--force", "session"]).status.success());
    assert_eq!(server.command(&["EXISTS", "session"]), "0");

    assert!(store.output(&["acquire", "--label", "", "session", "--for", "1m"]).status.success());
    assert!(store.output(&["break", "session"]).status.success(), "a lock of dlock needs no --force");
}
