//! Tests locks that the store keeps after `dlock` has exited: `run --exit-early`, and tickets.
#![cfg(unix)]

use crate::common::{SOON, TestStore, on_every, stderr, wait_for_exit};
use std::io::{Read, Write};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

on_every!(
    store,
    job_that_three_machines_start_two_seconds_apart_runs_once,
    job_that_three_machines_start_two_seconds_apart_runs_once
);

fn job_that_three_machines_start_two_seconds_apart_runs_once(store: TestStore) {
    let store = store.patient();
    let least = if store.name == "zk" { "1s" } else { "10m" };
    let job = |key, flags: &[&str], line| {
        store.output(&[&["run", "--try", "--at-least", least, "--exit-early"], flags, &[key, "-c", line]].concat())
    };
    let started = Instant::now();
    let first = job("nightly", &[], "echo ran >> $J");
    assert_eq!((first.status.code(), stderr(&first)), (Some(0), String::new()), "{}", store.name);
    if store.name == "zk" {
        return assert!(started.elapsed() >= Duration::from_secs(1), "dlock has not waited");
    }
    for _ in 0..2 {
        std::thread::sleep(Duration::from_secs(2));
        assert_eq!(job("nightly", &[], "echo ran >> $J").status.code(), Some(75), "{}", store.name);
    }
    assert_eq!(store.journal(), "ran\n", "{}", store.name);
    assert!(stdout(&store.output(&["show", "nightly"])).contains("the job has finished"), "{}", store.name);

    assert_eq!(job("retried", &["--release-on-failure"], "exit 3").status.code(), Some(3));
    assert_eq!(job("retried", &[], "exit 4").status.code(), Some(4), "{}", store.name);
    assert_eq!(job("retried", &[], "true").status.code(), Some(75), "{}", store.name);
}

on_every!(store, pipeline_holds_a_lock_across_its_steps, pipeline_holds_a_lock_across_its_steps);

fn pipeline_holds_a_lock_across_its_steps(store: TestStore) {
    let store = store.patient();
    let status = |arguments: &[&str]| store.output(arguments).status.code().unwrap();
    let acquired = store.output(&["--prefix", "ci", "acquire", "deploy prod", "--for", "10m"]);
    if store.name == "zk" {
        return assert!(acquired.status.code() == Some(78) && stderr(&acquired).contains("no tickets"), "{acquired:?}");
    }
    // The text keeps its line feed, as it does in a file.
    let ticket = stdout(&acquired);
    assert!(acquired.status.success() && ticket.starts_with("dlock1.ci/deploy"), "{}: {acquired:?}", store.name);
    assert_eq!(status(&["acquire", "ci/deploy prod", "--for", "1m", "--try"]), 75, "{}", store.name);
    assert_eq!(status(&["renew", &ticket, "--for", "20m"]), 0, "{}", store.name);
    assert_eq!(status(&["--prefix", "other", "release", &ticket]), 64, "{}", store.name);
    assert!(stdout(&store.output(&["show", "ci/deploy prod"])).contains("kept for a ticket"), "{}", store.name);

    let mut next = store.dlock(&["acquire", "ci/deploy prod", "--for", "1m", "--json"]);
    let next = next.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    store.wait_for_waiter("ci/deploy prod");
    assert_eq!(status(&["--prefix", "ci", "release", &ticket]), 0, "{}", store.name);
    let next: serde_json::Value = serde_json::from_slice(&next.wait_with_output().unwrap().stdout).unwrap();
    assert!(next["token"].as_u64().unwrap() > ticket.parse::<dlocks::Ticket>().unwrap().token().0);
    assert_eq!(status(&["release", &ticket]), 76, "{}", store.name);
    assert_eq!(status(&["renew", &ticket, "--for", "1m"]), 76, "{}", store.name);
    assert_eq!(status(&["release", next["ticket"].as_str().unwrap()]), 0, "{}", store.name);
    assert_eq!(status(&["show", "-q", "ci/deploy prod"]), 1, "{}", store.name);
}

on_every!(
    local_and_redis,
    acquire_that_is_stopped_or_cannot_print_leaves_nothing,
    acquire_that_is_stopped_or_cannot_print_leaves_nothing
);

fn acquire_that_is_stopped_or_cannot_print_leaves_nothing(store: TestStore) {
    let store = store.patient();
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let failed = store.dlock(&["acquire", "k", "--for", "10m"]).stdout(full).output().unwrap();
    assert!(stderr(&failed).contains("released the lock"), "{failed:?}");
    assert!(store.output(&["acquire", "k", "--for", "10m", "--try"]).status.success());

    let waiter = store.detached(&["acquire", "k", "--for", "10m"]).stderr(Stdio::piped()).spawn().unwrap();
    store.wait_for_waiter("k");
    rustix::process::kill_process(rustix::process::Pid::from_child(&waiter), rustix::process::Signal::TERM).unwrap();
    assert_eq!(wait_for_exit(waiter, SOON).0, Some(143));
    assert!(!stdout(&store.output(&["show", "k"])).contains("waits"));
}

#[test]
fn mistake_with_a_ticket_gets_a_short_message_that_leads_with_its_cause() {
    let store = TestStore::local();
    for (arguments, cause) in [
        (&["acquire", "deploy"][..], "--for is missing"),
        (&["acquire", "--any", "a", "b"], "--for is missing"),
        (&["acquire", "--for", "1m"], "the key is missing"),
        (&["acquire"], "the key and --for are missing"),
        (&["acquire", "a", "b", "--for", "1m"], "`dlock acquire` takes one key"),
        (&["acquire", "deploy", "--shared"], "`dlock acquire` has no option --shared"),
        (&["release", "deploy"], "this is not a ticket"),
        (&["renew", "deploy", "--for", "1m"], "this is not a ticket"),
        (&["release", " "], "the ticket is empty"),
        (&["run", r#"{"ticket":"dlock1.k.17.0123456789abcdef0123456789abcdef"}"#, "-c", "true"], "this is not a"),
    ] {
        let output = store.output(arguments);
        let message = stderr(&output);
        assert_eq!(output.status.code(), Some(64), "{message}");
        assert!(message.starts_with(&format!("dlock: {cause}")), "{arguments:?}: {message}");
        assert!(message.len() < 180 && !message.contains("into_ticket"), "{message}");
    }
}

#[test]
fn wrong_arguments_get_a_hint() {
    let store = TestStore::local();
    for (arguments, hint) in [
        (&["acquire", "k"][..], "--for DURATION"),
        (&["acquire", "k", "--for", "1m", "--skip-code", "0"], "has no option --skip-code"),
        (&["acquire", "k", "--for", "25h"], "1s to 24h"),
        (&["release", "k"], "dlock break KEY"),
        (&["release", ""], "the ticket is empty"),
        (&["renew", "dlock1.k.17.0123", "--for", "1m"], "cut off"),
        (&["run", "--exit-early", "k", "--", "true"], "--at-least"),
        (&["run", "--try", "--at-least", "25h", "--exit-early", "k", "--", "true"], "1day"),
    ] {
        let output = store.output(arguments);
        assert!(output.status.code() == Some(64) && stderr(&output).contains(hint), "{arguments:?}: {output:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn deadlocks_prints_a_cycle_that_no_scope_ends() {
    let store = TestStore::redis();
    assert!(store.output(&["deadlocks"]).status.success());
    let locks = dlocks::connect(&format!("{}?own_thread=true&prefix=shop", store.url.split('?').next().unwrap()))
        .await
        .unwrap();
    let scopes = [locks.scope(), locks.scope()];
    let _held = [scopes[0].acquire("a").await.unwrap(), scopes[1].acquire("b").await.unwrap()];
    // These announcements stay, as those of a paused process do.
    let mut announcements = Vec::new();
    for (held, wanted) in [("a", "b"), ("b", "a")] {
        let label = locks.inspect(held).await.unwrap().holders.remove(0).label.unwrap();
        let scope = label.strip_suffix(']').unwrap().rsplit(' ').next().unwrap();
        let lock =
            locks.lock(format!("dlock-waits/{}", &scope[14..])).label(format!("{scope} 00000001 x 1/1 {wanted}"));
        announcements.push(lock.shared().try_acquire().await.unwrap().unwrap());
    }
    let text = store.output(&["deadlocks"]);
    assert_eq!((text.status.code(), stdout(&text).lines().count()), (Some(1), 1), "{text:?}");
    assert!(stdout(&text).contains("waits for \"a\"") && stdout(&text).contains("waits for \"b\""), "{text:?}");
    assert!(stdout(&text).contains("prefix \"shop\""), "{text:?}");
    let json: serde_json::Value =
        serde_json::from_slice(&store.output(&["--prefix", "shop", "deadlocks", "--json"]).stdout).unwrap();
    assert_eq!(json["waits"].as_array().unwrap().len(), 2);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn job_is_kept_although_the_store_is_away_when_it_ends() {
    let store = TestStore::redis();
    let server = store.server.as_ref().unwrap();
    // In the last case, the attempt to keep the lock outlasts both the lease and `--at-least`.
    for (key, ttl, least, timeout, is_kept) in
        [("kept", "60s", "5m", "500ms", true), ("late", "3s", "5m", "500ms", false), ("over", "3s", "5s", "10s", false)]
    {
        let url = format!("{}?op_timeout={timeout}", store.url);
        let line = format!("echo {key} >> $J; read line; true");
        let mut job = store.dlock(&[
            "--url",
            &url,
            "run",
            "--ttl",
            ttl,
            "--wait=30s",
            "--at-least",
            least,
            "--exit-early",
            key,
            "-c",
            &line,
        ]);
        let mut job = job.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        store.wait_for(key, SOON);
        server.pause();
        drop(job.stdin.take());
        if is_kept {
            std::thread::sleep(Duration::from_secs(2));
            server.resume();
        }
        let (code, message) = wait_for_exit(job, 2 * SOON);
        server.resume();
        assert_eq!((code, message.contains("the job may run again")), (Some(0), !is_kept), "{message}");
    }
    assert!(stdout(&store.output(&["show", "kept"])).contains("the job has finished"));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn acquire_says_how_to_free_a_ticket_whose_reply_was_lost() {
    let store = TestStore::redis();
    let port = store.server.as_ref().unwrap().port();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}?op_timeout=1s", listener.local_addr().unwrap());
    // Forwards one connection, up to and including the request that parks the lock.
    let relay = std::thread::spawn(move || {
        let mut client = listener.accept().unwrap().0;
        let mut server = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (mut replies, mut back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut replies, &mut back));
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            if String::from_utf8_lossy(&buffer[..length]).contains("[ticket] ") {
                client.shutdown(std::net::Shutdown::Both).unwrap();
            }
            server.write_all(&buffer[..length]).unwrap();
        }
    });
    let failed = store.output(&["--url", &url, "acquire", "deploy", "--for", "30m"]);
    relay.join().unwrap();
    assert_eq!((failed.status.code(), stdout(&failed)), (Some(69), String::new()), "{failed:?}");
    assert!(stderr(&failed).contains("`dlock break 'deploy'`"), "{failed:?}");
    assert!(stdout(&store.output(&["show", "deploy"])).contains("kept for a ticket"));
    assert!(store.output(&["break", "deploy"]).status.success());
}
