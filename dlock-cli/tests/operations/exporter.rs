//! `dlock exporter`.

use crate::common::{SOON, TestStore, on_every};
use crate::{dlock, fails, succeeds};
use dlock_fixtures::{RedisServer, free_port, http, wait_until};
use std::process::{Child, Stdio};
use std::time::Duration;

pub(crate) struct Exporter {
    child: Child,
    pub(crate) port: u16,
}

impl Exporter {
    pub(crate) fn start(url: &str, options: &[&str]) -> Self {
        let port = free_port();
        let mut command = dlock(&["--url", url, "exporter", "--listen", &port.to_string()]);
        let exporter = Self { child: command.args(options).stderr(Stdio::null()).spawn().unwrap(), port };
        wait_until("the exporter listens", SOON, || http(port, "GET /").is_some());
        exporter
    }

    pub(crate) fn page(&self) -> String {
        http(self.port, "GET /metrics").unwrap().1
    }

    pub(crate) fn wait_for(&self, line: &str) -> String {
        let mut page = String::new();
        wait_until(line, SOON, || {
            page = self.page();
            page.lines().any(|found| found == line)
        });
        page
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn page_shows_holders_and_waiters_by_group_and_keeps_their_names_as_text() {
    let store = TestStore::redis();
    let locks = dlocks::blocking::connect(&store.url).unwrap();
    let mut held: Vec<_> = (0..300).map(|number| locks.lock(format!("invoices/{number}")).acquire().unwrap()).collect();
    let exporter = Exporter::start(&store.url, &["--interval", "0", "--name-after", "0", "--group", "users/"]);
    let page = exporter.wait_for(r#"dlock_store_held_locks{group="invoices/*"} 300"#);
    assert_eq!(page.lines().filter(|line| line.starts_with("dlock_store_hold_seconds{")).count(), 10, "{page}");
    assert!(page.lines().count() < 60 && page.contains(r#"dlock_store_held_locks{group="users/*"} 0"#), "{page}");

    held.drain(..).for_each(|guard| guard.release().unwrap());
    let key = r#"users/"} 1 \ ü"#;
    let guard = locks.lock(key).label("a\"} 1\ndlock_store_up 0").acquire().unwrap();
    locks.lock("nightly").at_least(Duration::from_secs(600)).acquire().unwrap().release().unwrap();
    let mut waiter = store.dlock(&["run", "--label", "next", key, "--", "true"]).spawn().unwrap();
    let page = exporter.wait_for(r#"dlock_store_waiters{group="users/*"} 1"#);
    for expected in [
        r#"dlock_store_hold_seconds{group="users/*",key="users/\"} 1 \\ ü",holder="a\"} 1\ndlock_store_up 0"} "#,
        r#"dlock_store_wait_seconds{group="users/*",key="users/\"} 1 \\ ü",waiter="next"} "#,
        r#"dlock_store_held_locks{group="invoices/*"} 0"#,
        r#"dlock_store_finished_jobs{group="nightly"} 1"#,
        r#"dlock_store_longest_hold_seconds{group="nightly"} 0"#,
    ] {
        assert!(page.lines().any(|line| line.starts_with(expected)), "{expected}\n{page}");
    }
    guard.release().unwrap();
    assert!(waiter.wait().unwrap().success());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn exporter_starts_during_an_outage_and_reports_it() {
    let mut store = TestStore::redis();
    store.kill_server();
    let mut exporter = Exporter::start(&store.url, &["--interval", "0", "--group", "jobs/"]);
    assert!(!exporter.wait_for("dlock_store_up 0").contains("group="));
    store.server.as_mut().unwrap().restart_process();
    exporter.wait_for("dlock_store_up 1");
    store.kill_server();
    assert!(!exporter.wait_for("dlock_store_up 0").contains("group="), "an outage looks like free locks");
    assert_eq!(
        [http(exporter.port, "GET /x"), http(exporter.port, "POST /metrics")].map(|reply| reply.unwrap().0),
        [404, 405]
    );
    assert!(fails(78, &["--url", "memory:", "exporter", "--listen", &exporter.port.to_string()]).contains("--listen"));
    rustix::process::kill_process(rustix::process::Pid::from_child(&exporter.child), rustix::process::Signal::TERM)
        .unwrap();
    assert!(exporter.child.wait().unwrap().success());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn exporter_starts_while_its_address_leads_to_a_replica() {
    let server = RedisServer::start();
    server.expect_ok(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]);
    let exporter = Exporter::start(&server.url(), &["--interval", "0"]);
    exporter.wait_for("dlock_store_up 0");
    server.expect_ok(&["REPLICAOF", "NO", "ONE"]);
    exporter.wait_for("dlock_store_up 1");
}

#[test]
fn scrapes_within_the_interval_share_one_read() {
    let store = TestStore::local();
    let exporter = Exporter::start(&store.url, &["--interval", "1h"]);
    let pages = std::thread::scope(|scope| {
        [(); 8].map(|()| scope.spawn(|| exporter.wait_for("dlock_store_up 1"))).map(|page| page.join().unwrap())
    });
    succeeds(&["--url", &store.url, "acquire", "later", "--for", "1h"]);
    assert!(pages.iter().all(|page| *page == exporter.page()));
}

on_every!(local_and_redis, stuck_job_is_named_beside_many_leaders, stuck_job_is_named_beside_many_leaders);

fn stuck_job_is_named_beside_many_leaders(store: TestStore) {
    let store = store.patient();
    let locks = dlocks::blocking::connect(&store.url).unwrap();
    let keys = (1..=12).map(|number| format!("leader/{number}")).chain(["nightly".into(), "k8s".into()]);
    let _held: Vec<_> = keys.map(|key| locks.lock(key).acquire().unwrap()).collect();
    let page = Exporter::start(&store.url, &["--name-after", "0"]).wait_for("dlock_store_up 1");
    for key in ["nightly", "k8s"] {
        assert!(page.contains(&format!(r#"dlock_store_hold_seconds{{group="{key}",key="{key}","#)), "{page}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn exporter_creates_no_file_and_shows_the_jobs_that_run_later() {
    let store = TestStore::redis();
    let file = store.path("later.db");
    for url in [&format!("{}?prefix=shop", store.url), &format!("local:{}", file.display())] {
        let exporter = Exporter::start(url, &["--interval", "0"]);
        exporter.wait_for("dlock_store_jobs 0");
        assert!(!file.exists());
        succeeds(&["--url", url, "run", "--once-per", "day", "report", "--", "true"]);
        fails(1, &["--url", url, "run", "--once-for", "42", "schema", "--", "false"]);
        exporter.wait_for(r#"dlock_store_job_last_success_timestamp_seconds{key="schema"} 0"#);
        let page = exporter.wait_for(r#"dlock_store_job_overdue_seconds{key="report"} 0"#);
        let value = |name: &str| {
            page.lines()
                .find_map(|line| line.strip_prefix(&format!("dlock_store_{name} ")))
                .unwrap()
                .parse::<f64>()
                .unwrap()
        };
        let now = value("read_timestamp_seconds");
        assert!(
            (now - 600.0..now + 1.0).contains(&value(r#"job_last_success_timestamp_seconds{key="report"}"#)),
            "{page}"
        );
        assert!(value(r#"job_overdue_timestamp_seconds{key="report"}"#) > now, "{page}");
    }
}

on_every!(
    local_and_redis,
    ended_job_is_no_holder_while_its_command_waits_for_at_least,
    ended_job_is_no_holder_while_its_command_waits_for_at_least
);

fn ended_job_is_no_holder_while_its_command_waits_for_at_least(store: TestStore) {
    let store = store.patient();
    let exporter = Exporter::start(&store.url, &["--interval", "100ms"]);
    let mut job = store.dlock(&["run", "--at-least", "10m", "nightly", "--", "true"]).spawn().unwrap();
    let page = exporter.wait_for(r#"dlock_store_finished_jobs{group="nightly"} 1"#);
    job.kill().unwrap();
    job.wait().unwrap();
    assert!(page.contains(r#"dlock_store_holders{group="nightly"} 0"#), "{page}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn applications_data_is_reported_but_neither_shown_nor_deleted_without_force() {
    let options = dlock_fixtures::RedisOptions::default().with_settings(&["--rename-command", "CLIENT", ""]);
    let server = dlock_fixtures::RedisServer::start_with(&options);
    let url = server.url();
    server.expect_ok(&["SET", "report", "hunter2"]);
    for (code, command, advice) in [
        (0, &["run", "--try", "--skip-code", "0", "report", "--", "false"][..], "prefix"),
        (0, &["ls"], "prefix"),
        (64, &["break", "report"], "--force"),
        (64, &["break", "--holder", "hunter2", "report"], "--force"),
    ] {
        let message = fails(code, &[&["--url", &url], command].concat());
        assert!(message.contains(advice) && !message.contains("hunter2"), "{command:?}: {message}");
    }
    assert_eq!(server.command(&["GET", "report"]), "hunter2");
    let forced = succeeds(&["--url", &url, "break", "--force", "report"]);
    assert!(forced.starts_with("deleted") && !forced.contains("hunter2"), "{forced}");
    assert_eq!(server.command(&["EXISTS", "report"]), "0");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn failed_run_is_shown_until_a_success_and_standbys_have_no_long_wait() {
    let store = TestStore::redis();
    let exporter = Exporter::start(&store.url, &["--interval", "0", "--name-after", "0"]);
    let run = |id, script| ["--url", &store.url, "run", "--once-for", id, "mig", "-c", script];
    succeeds(&run("s1", "true"));
    exporter.wait_for(r#"dlock_store_job_last_run_failed{key="mig"} 0"#);
    fails(1, &run("s2", "false"));
    exporter.wait_for(r#"dlock_store_job_last_run_failed{key="mig"} 1"#);

    let retry = store.start(&run("s2", "echo works >>$J; until [ -e $J.go ]; do sleep 0.05; done"), "works");
    let standby = store.dlock(&run("s2", "false")).stderr(Stdio::null()).spawn().unwrap();
    let page = exporter.wait_for(r#"dlock_store_waiters{group="mig"} 1"#);
    for line in [r#"longest_wait_seconds{group="mig"} 0"#, r#"last_run_failed{key="mig"} 1"#] {
        assert!(page.contains(&format!("{line}\n")), "{page}");
    }
    std::fs::write(store.path("journal.go"), "").unwrap();
    assert!([retry, standby].into_iter().all(|mut child| child.wait().unwrap().success()));
    exporter.wait_for(r#"dlock_store_job_last_run_failed{key="mig"} 0"#);
}

#[test]
fn interrupted_run_is_no_failure_once_another_has_taken_over() {
    let store = TestStore::local();
    let exporter = Exporter::start(&store.url, &["--interval", "0"]);
    let start = |word: &str| {
        store.start(&["run", "--once-for", "1", "k", "-c", &format!("echo {word} >>$J; exec sleep 200")], word)
    };
    for word in ["first", "second"] {
        let run = start(word);
        exporter.wait_for(r#"dlock_store_job_last_run_failed{key="k"} 0"#);
        crate::shell::terminate(&run);
        crate::common::wait_for_exit(run, SOON);
        exporter.wait_for(r#"dlock_store_job_last_run_failed{key="k"} 1"#);
    }
}
