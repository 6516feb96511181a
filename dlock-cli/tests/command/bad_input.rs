//! For each kind of invalid input, `dlock` prints a specific error, returns the matching exit code, and runs no
//! command.

use crate::common::{TestStore, on_every, stderr};
use dlock_fixtures::{RedisOptions, RedisServer, free_port};
use std::process::Command;

/// Runs `dlock run` with this URL. Returns the exit code and the messages.
fn run(url: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_dlock"))
        .args(["run", "--url", url])
        .args(arguments)
        .args(["--", "sh", "-c", "echo the command ran >&2"])
        .output()
        .unwrap();
    let messages = stderr(&output);
    assert!(!messages.contains("the command ran"), "{url} {arguments:?}");
    (output.status.code(), messages)
}

fn assert_refused(url: &str, arguments: &[&str], code: i32, words: &[&str]) {
    let (status, messages) = run(url, arguments);
    assert_eq!(status, Some(code), "{url} {arguments:?}: {messages}");
    for word in words {
        assert!(messages.contains(word), "{url} {arguments:?}: {word:?} is not in: {messages}");
    }
    assert!(!messages.contains("hunter2"), "{messages}");
}

#[test]
fn wrong_urls_are_refused() {
    for (url, words) in [
        ("no-url", &["scheme"][..]),
        ("redis://h:99999", &["port"]),
        ("redis://:hunter2#@h", &["%23"]),
        ("ftp://h", &["no backend is known for ftp", "redis"]),
        ("redis://h?tll=5s", &["no parameter \"tll\"", "ttl"]),
        ("redis://h?ttl=five", &["ttl", "30s"]),
        ("redis://h/first", &["number of a database"]),
        ("redis://h1,", &["empty host"]),
        ("local://host/path", &["have a host"]),
        ("local:/no/such/folder/locks.db", &["/no/such/folder"]),
        ("local:/tmp", &["folder"]),
        ("local:/dev/null/x", &["/dev/null"]),
        ("local:/proc/locks.db", &["/proc"]),
    ] {
        assert_refused(url, &["k"], 78, words);
    }
}

#[test]
fn wrong_keys_and_options_are_refused() {
    let store = TestStore::local();
    let long = "x".repeat(256);
    for (arguments, words) in [
        (&[""][..], &["empty"][..]),
        (&[long.as_str()], &["256 bytes", "255"]),
        (&["a\nb"], &["control character"]),
        (&["--ttl", "0s", "k"], &["TTL of 0s", "10ms"]),
        (&["--ttl", "48h", "k"], &["TTL of 2days"]),
        (&["--try", "--ttl", "48h", "k"], &["TTL of 2days"]),
        (&["--ttl", "soon", "k"], &["30s"]),
        (&["--permits", "0", "k"], &["0 permits"]),
        (&["--permits", "2", "--shared", "k"], &["cannot be used with"]),
        (&["--grace", "20s", "k"], &["a third of the TTL"]),
        (&["--try", "--wait", "1s", "k"], &["cannot be used with"]),
    ] {
        assert_refused(&store.url, arguments, 64, words);
    }
}

on_every!(
    local_and_redis,
    too_long_grace_is_refused_before_the_lock_is_requested,
    too_long_grace_is_refused_before_the_lock_is_requested
);

fn too_long_grace_is_refused_before_the_lock_is_requested(store: TestStore) {
    let store = store.patient();
    let mut holder = store.start(&["run", "k", "--", "sh", "-c", "echo holds >> $J; sleep 60"], "holds");
    assert_refused(&store.url, &["--grace", "20s", "k"], 64, &["a third of the TTL"]);
    assert_refused(&store.url, &["--grace", "20s", "free"], 64, &["a third of the TTL"]);
    let shown = store.output(&["ls", "--json"]);
    assert_eq!(String::from_utf8_lossy(&shown.stdout).lines().count(), 1);
    holder.kill().unwrap();
    holder.wait().unwrap();
}

#[test]
fn prefix_is_refused_for_init_and_check() {
    let store = TestStore::local();
    for command in ["init", "check"] {
        let output = store.output(&["--prefix", "billing", command]);
        assert_eq!(output.status.code(), Some(64));
        assert!(stderr(&output).contains("--prefix"), "{}", stderr(&output));
    }
}

#[test]
fn each_command_that_uses_a_store_needs_a_url() {
    let store = TestStore::local();
    let ticket = String::from_utf8(store.output(&["acquire", "t", "--for", "1m"]).stdout).unwrap();
    let mut lines = vec![
        "run k -- touch ran",
        "run --once-per day --skip-code 0 k -- touch ran",
        "run TICKET -- touch ran",
        "acquire k --for 1m",
        "renew TICKET --for 1m",
        "release TICKET",
        "--prefix shop cron /dev/null",
        "show --quiet k",
    ];
    lines.extend(["ls", "jobs", "shards", "deadlocks", "init", "doctor", "check", "bench"]);
    lines.extend(["pause k", "resume k", "retry k", "forget k", "break k"]);
    lines.extend(cfg!(feature = "exporter").then_some("exporter --listen 0"));
    for line in lines {
        let line = line.replace("TICKET", ticket.trim());
        let mut command = store.dlock(&line.split(' ').collect::<Vec<_>>());
        command.env_remove("DLOCK_URL").env("XDG_STATE_HOME", store.path("state")).current_dir(store.folder.path());
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(78), "{line}: {}", stderr(&output));
        assert!(stderr(&output).contains("DLOCK_URL=local:"), "{line}: {}", stderr(&output));
        assert!(!store.path("ran").exists() && !store.path("state").exists(), "{line}");
    }
}

#[test]
fn relative_path_is_no_key_for_a_new_lock() {
    let store = TestStore::local();
    for arguments in [
        &["run", "./report", "-c", "echo ran >>$J"][..],
        &["run", "--once-per", "day", "../bin/report", "-c", "echo ran >>$J"],
        &["run", "--all", "a", "./report", "-c", "echo ran >>$J"],
        &["acquire", "./report", "--for", "1m"],
        &["acquire", "--any", "a", "../report", "--for", "1m"],
    ] {
        let output = store.output(arguments);
        assert_eq!(output.status.code(), Some(64), "{arguments:?}");
        let name = if arguments.contains(&"../bin/report") { "bin/report" } else { "report" };
        assert!(stderr(&output).contains(&format!("a fixed name, such as {name:?}")), "{}", stderr(&output));
    }
    assert_eq!(store.journal(), "");
    for key in ["/usr/bin/report", ".report", "..report", "a/./b"] {
        assert!(store.output(&["run", key, "--", "true"]).status.success(), "{key}");
    }
    assert!(store.output(&["show", "./report"]).status.success(), "an operator must still reach such a lock");
}

#[test]
fn file_that_is_not_a_database_is_refused_and_not_changed() {
    let store = TestStore::local();
    let text = "not a database, but somebody's notes\n".repeat(40);
    std::fs::write(store.path("notes"), &text).unwrap();
    assert_refused(&format!("local:{}", store.path("notes").display()), &["k"], 78, &["left as it is"]);
    assert_eq!(std::fs::read_to_string(store.path("notes")).unwrap(), text);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn refused_credentials_and_missing_servers_have_different_exit_codes() {
    let password = Some("correct".to_owned());
    let users = vec!["worker on >hunter2 ~other:* +@all".to_owned()];
    let server = RedisServer::start_with(&RedisOptions { password, users, ..RedisOptions::default() });
    let port = server.port();
    assert_refused(&format!("redis://:hunter2@127.0.0.1:{port}"), &["k"], 78, &["credentials"]);
    assert_refused(&format!("redis://127.0.0.1:{port}"), &["k"], 78, &["credentials"]);
    assert_refused(&format!("redis://worker:hunter2@127.0.0.1:{port}"), &["k"], 78, &["lacks a permission"]);
    assert_refused(&format!("redis://127.0.0.1:{}", free_port()), &["k"], 69, &["nothing listens"]);
    // A port that accepts connections and never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    assert_refused(&format!("redis://127.0.0.1:{port}?op_timeout=300ms"), &["k"], 69, &["did not answer"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn corrupt_record_is_reported_and_not_changed() {
    let store = TestStore::redis();
    let client = |arguments: &[&str]| {
        let output = Command::new("redis-cli").args(["-u", &store.url]).args(arguments).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    client(&["rpush", "k", "what is this"]);
    assert_refused(&store.url, &["k"], 78, &["does not contain a lock"]);
    assert_eq!(client(&["lrange", "k", "0", "-1"]).trim(), "what is this");
}
