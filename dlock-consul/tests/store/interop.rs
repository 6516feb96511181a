//! Tests mutual exclusion between `consul lock`, Go's `api.Lock`, and dlock with `consul_lock=true`.
#![allow(clippy::unwrap_used)]

use dlock_consul::ConsulBackend;
use dlock_core::backend::{Attempt, LockBackend, Release, Request};
use dlock_core::{Clock, ErrorKind, LockKey, Locks};
use dlock_fixtures::{ConsulOptions, ConsulServer, wait_until, warnings};
use dlock_session_tests::turns::{shell_turn, take_turns};
use futures_util::future::join_all;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tempfile::TempDir;

const LONG: Duration = Duration::from_secs(60);
/// The folder of the lock `a/b`.
const FOLDER: &str = "dlock/a=2fb";

async fn client(server: &ConsulServer) -> Locks {
    let url = server.url() + "&consul_lock=true";
    Locks::new(ConsulBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap()
}

/// A running `consul lock` command, which holds the lock until the file `end` exists.
struct Foreign {
    process: Child,
    end: std::path::PathBuf,
}

impl Foreign {
    fn lock(server: &ConsulServer, folder: &Path) -> Self {
        Self::lock_named(server, folder, FOLDER)
    }

    fn lock_named(server: &ConsulServer, folder: &Path, name: &str) -> Self {
        let end = folder.join("end");
        let _ = std::fs::remove_file(&end);
        let program = format!("while ! test -e {}; do sleep 0.01; done", end.display());
        let mut command = server.command();
        let process = command.args(["lock", name, &program]).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        Self { process: process.unwrap(), end }
    }

    fn end(mut self) {
        std::fs::write(&self.end, "").unwrap();
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Foreign {
    fn drop(&mut self) {
        let _ = std::fs::write(&self.end, "");
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_lock_and_dlock_see_each_other() {
    let server = ConsulServer::start();
    let folder = TempDir::new().unwrap();
    let locks = client(&server).await;
    let other = client(&server).await;
    // While dlock holds the lock, `consul lock` waits.
    let guard = locks.lock("a/b").acquire().await.unwrap();
    let foreign = Foreign::lock(&server, folder.path());
    wait_until("`consul lock` has a session", LONG, || server.sessions().len() == 2);
    assert_eq!(locks.inspect("a/b").await.unwrap().holders[0].id, guard.holder());
    guard.release().await.unwrap();
    // While `consul lock` holds the lock, dlock waits.
    wait_until("`consul lock` holds the lock", LONG, || server.keys(FOLDER).len() == 1);
    let info = locks.inspect("a/b").await.unwrap();
    assert_eq!((info.holders[0].label.as_ref(), info.holders[0].token), (None, None));
    assert!(locks.lock("a/b").try_acquire().await.unwrap().is_none());
    // Either client may be first in the queue, so each releases the lock by itself.
    let waiting = [&locks, &other].map(|client| {
        let acquired = client.lock("a/b").acquire();
        tokio::spawn(async { acquired.await.unwrap().release().await })
    });
    wait_until("dlock waits", LONG, || server.keys(FOLDER).len() == 3);
    tokio::task::spawn_blocking(|| foreign.end()).await.unwrap();
    for next in waiting {
        tokio::time::timeout(LONG, next).await.unwrap().unwrap().unwrap();
    }
    // An operator can break the lock of another program.
    let foreign = Foreign::lock(&server, folder.path());
    wait_until("`consul lock` holds the lock", LONG, || server.keys(FOLDER).len() == 1);
    let holder = locks.inspect("a/b").await.unwrap().holders.remove(0);
    assert!(locks.break_lock("a/b", &holder.id).await.unwrap());
    locks.lock("a/b").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
    drop(foreign);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_names_that_the_readme_calls_safe_exclude_consul_lock() {
    let server = ConsulServer::start();
    let folder = TempDir::new().unwrap();
    let locks = client(&server).await;
    let all_safe: String = ('a'..='z').chain('A'..='Z').chain('0'..='9').chain(['-', '_']).collect();
    for (key, name, is_shared) in [
        (all_safe.as_str(), all_safe.as_str(), true),
        ("-", "-", true),
        ("db.migrate", "db.migrate", false),
        ("db.migrate", "db=2emigrate", true),
        ("order:42", "order:42", false),
    ] {
        let name = format!("dlock/{name}");
        let foreign = Foreign::lock_named(&server, folder.path(), &name);
        wait_until("`consul lock` holds the lock", LONG, || server.keys(&name).len() == 1);
        let guard = locks.lock(key).try_acquire().await.unwrap();
        assert_eq!(guard.is_none(), is_shared, "{key} beside {name}");
        if let Some(guard) = guard {
            guard.release().await.unwrap();
        }
        tokio::task::spawn_blocking(|| foreign.end()).await.unwrap();

        let guard = locks.lock(key).acquire().await.unwrap();
        let attempt = server.command().args(["lock", "-timeout", "1ms", &name, "true"]).output().unwrap();
        assert_eq!(!attempt.status.success(), is_shared, "{name} beside {key}: {attempt:?}");
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn client_with_consul_lock_warns_once_about_escaped_keys() {
    let server = ConsulServer::start();
    let take = async |locks: &Locks, key: &str| locks.lock(key).acquire().await.unwrap().release().await.unwrap();
    let escaped = || warnings::take().lines().filter(|line| line.contains("escaped")).map(str::to_owned).collect();
    let _: Vec<String> = escaped();

    // A safe key, one of dlock's own keys, and a client that shares no locks cause no warning.
    let locks = client(&server).await;
    take(&locks, "Safe-key_1").await;
    take(&locks, "dlock-move/probe").await;
    take(&crate::support::client(&server).await, "db.migrate").await;
    assert_eq!(escaped(), [""; 0]);

    for key in ["db.migrate", "db.migrate", "zürich"] {
        take(&locks, key).await;
    }
    let lines = escaped();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].contains("key=db.migrate") && lines[0].contains("dlock/db=2emigrate"), "{lines:?}");

    // Another client warns too, also if it only tries and the lock is busy.
    let _guard = locks.lock("a/b").acquire().await.unwrap();
    assert!(client(&server).await.lock("a/b").try_acquire().await.unwrap().is_none());
    assert_eq!(escaped().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_of_one_client_exclude_each_other_and_leave_no_keys() {
    let server = ConsulServer::start();
    let url = server.url() + "&consul_lock=true";
    let backend = ConsulBackend::connect(&url.parse().unwrap()).await.unwrap();
    let is_held = AtomicBool::new(false);
    let count = AtomicUsize::new(0);
    let clock = Clock::system();
    // Use the backend directly, because `Locks` lets only one task at a time request the lock.
    let take_turns = async |task: usize| {
        for _ in 0..50 {
            let request = Request::new(LockKey::new("a/b").unwrap());
            let attempt = if task == 0 { backend.acquire(&request).await } else { backend.try_acquire(&request).await };
            let Attempt::Acquired(lease) = attempt.unwrap() else { continue };
            assert!(!is_held.swap(true, Ordering::SeqCst), "two tasks have the lock");
            count.fetch_add(1, Ordering::SeqCst);
            clock.sleep(Duration::from_millis(1)).await;
            is_held.store(false, Ordering::SeqCst);
            assert_eq!(lease.release(clock.now() + LONG).await.unwrap(), Release::Released);
        }
    };
    join_all((0..8).map(take_turns)).await;
    println!("the tasks had the lock {count:?} times");
    assert_eq!(server.keys(FOLDER), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_waits_for_other_programs_leaves_connections_for_others() {
    let server = ConsulServer::start_with(ConsulOptions { connections: 200, ..ConsulOptions::default() });
    let created = server.api("PUT", "/v1/session/create", r#"{"LockDelay": "0s", "Behavior": "delete"}"#);
    let session = created.split('"').nth(3).unwrap();
    for number in 0..250 {
        // `consul lock` sets these flags.
        let query = format!("flags=3304740253564472344&acquire={session}");
        server.api("PUT", &format!("/v1/kv/dlock/k{number}/.lock?{query}"), "");
    }
    let locks = client(&server).await;
    let waiting: Vec<_> = (0..250).map(|number| tokio::spawn(locks.lock(format!("k{number}")).acquire())).collect();
    wait_until("all wait", LONG, || server.keys("dlock/k").len() == 500);
    for _ in 0..20 {
        client(&server).await.lock("other").acquire().await.unwrap().release().await.unwrap();
    }
    server.api("PUT", &format!("/v1/session/destroy/{session}"), "");
    for next in waiting {
        tokio::time::timeout(LONG, next).await.unwrap().unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_is_told_that_another_program_has_taken_the_key() {
    let server = ConsulServer::start();
    let locks = client(&server).await;
    let guard = locks.lock("a/b").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    server.api("DELETE", &format!("/v1/kv/{FOLDER}/.lock"), "");
    tokio::time::timeout(guard.ttl(), guard.lost()).await.expect("the loss is noticed within a TTL");
}

#[tokio::test(flavor = "multi_thread")]
async fn semaphores_of_consul_lock_are_refused() {
    let server = ConsulServer::start();
    let locks = client(&server).await;
    let mut semaphore = server.command();
    let mut semaphore = semaphore.args(["lock", "-n", "2", FOLDER, "sleep 2"]).spawn().unwrap();
    wait_until("`consul lock -n` holds a place", LONG, || server.keys(FOLDER).len() == 2);
    let error = locks.lock("a/b").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    for lock in [locks.lock("a").shared(), locks.lock("a").permits(2)] {
        assert_eq!(lock.try_acquire().await.unwrap_err().kind(), ErrorKind::Unsupported);
    }
    semaphore.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_lock_and_dlock_never_hold_together() {
    let server = ConsulServer::start();
    let folder = TempDir::new().unwrap();
    let locks = client(&server).await;
    let file = folder.path().join("sum");
    std::fs::write(&file, "0\n").unwrap();
    let program = shell_turn(&file);
    let commands: Vec<_> = (0..100)
        .map(|_| {
            let mut command = server.command();
            command.args(["lock", FOLDER, &program]);
            command
        })
        .collect();
    let other = tokio::task::spawn_blocking(move || {
        for mut command in commands {
            assert!(command.status().unwrap().success(), "two processes had the lock");
        }
    });
    take_turns(&locks, &file, 100, other).await;
}

/// A Go program that repeatedly takes an `api.Lock` and adds 1 to the number in a file. The program's arguments are the
/// lock's key, the path of the file and the number of increments.
const GO: &str = r#"package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	client, err := api.NewClient(api.DefaultConfig())
	must(err)
	turns, _ := strconv.Atoi(os.Args[3])
	for i := 0; i < turns; i++ {
		lock, err := client.LockKey(os.Args[1])
		must(err)
		_, err = lock.Lock(nil)
		must(err)
		inside, err := os.OpenFile(os.Args[2]+".inside", os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		must(err)
		inside.Close()
		text, err := os.ReadFile(os.Args[2])
		must(err)
		sum, err := strconv.Atoi(strings.TrimSpace(string(text)))
		must(err)
		time.Sleep(time.Millisecond)
		must(os.WriteFile(os.Args[2], []byte(fmt.Sprintln(sum+1)), 0o600))
		must(os.Remove(os.Args[2] + ".inside"))
		must(lock.Unlock())
	}
}
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: builds a Go program and downloads its modules"]
async fn go_and_dlock_never_hold_together() {
    let server = ConsulServer::start();
    let folder = TempDir::new().unwrap();
    let locks = client(&server).await;
    std::fs::write(folder.path().join("main.go"), GO).unwrap();
    for words in ["mod init turns", "get github.com/hashicorp/consul/api@v1.18.1", "mod tidy", "build -o turns ."] {
        let status = Command::new("go").args(words.split(' ')).current_dir(folder.path()).status().unwrap();
        assert!(status.success(), "go {words}");
    }
    let file = folder.path().join("sum");
    std::fs::write(&file, "0\n").unwrap();
    let mut command = Command::new(folder.path().join("turns"));
    command.env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", server.port()));
    command.arg(format!("{FOLDER}/.lock")).arg(&file).arg("100");
    let other =
        tokio::task::spawn_blocking(move || assert!(command.status().unwrap().success(), "two processes had the lock"));
    take_turns(&locks, &file, 100, other).await;
}
