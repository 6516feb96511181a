//! Tests clients in the workers of a prefork server.
#![cfg(unix)]
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{MariaDbServer, PostgresServer, RedisServer, ZooKeeperServer};
use dlocks::{ErrorKind, LockGuard, LostCause};
use fork::Fork;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use tokio::runtime::Runtime;

/// A forked child that answers each line of its parent with a line.
struct Worker {
    pid: i32,
    channel: BufReader<UnixStream>,
}

impl Worker {
    /// The child runs `start`, and passes each line to the returned function.
    fn fork<F: FnMut(&str) -> String>(start: impl FnOnce() -> F) -> Self {
        let (parent, child) = UnixStream::pair().unwrap();
        if let Fork::Parent(pid) = fork::fork().unwrap() {
            parent.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            return Self { pid, channel: BufReader::new(parent) };
        }
        let served = catch_unwind(AssertUnwindSafe(|| {
            let mut answer = start();
            for line in BufReader::new(&child).lines().map_while(Result::ok) {
                writeln!(&child, "{}", answer(&line)).unwrap();
            }
        }));
        // The child must not return into the test, and so stop the parent's servers.
        std::process::exit(i32::from(served.is_err()));
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.channel.get_ref(), "{line}").unwrap();
        let mut answer = String::new();
        self.channel.read_line(&mut answer).expect("the child hangs");
        answer.trim_end().to_owned()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = std::process::Command::new("sh").args(["-c", &format!("kill -9 {}", self.pid)]).status();
        let _ = fork::waitpid(self.pid);
    }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Connects, and then tries to acquire the lock or releases it, in turn.
fn toggles(url: &str) -> impl FnMut(&str) -> String + use<> {
    let runtime = runtime();
    let locks = runtime.block_on(dlocks::connect(url));
    let mut guard: Option<LockGuard> = None;
    move |_| {
        let locks = match &locks {
            Ok(locks) => locks,
            Err(error) => return error.to_string(),
        };
        match guard.take() {
            Some(guard) => runtime.block_on(guard.release()).unwrap(),
            None => guard = runtime.block_on(locks.lock("k").try_acquire()).unwrap(),
        }
        guard.is_some().to_string()
    }
}

fn workers_exclude_each_other(url: &str) {
    // The parent has used random numbers and timers, and still has its client.
    let parent = runtime();
    let locks = parent.block_on(dlocks::connect(url)).unwrap();
    parent.block_on(locks.lock("other").run(async |_| rand::random::<u64>())).unwrap();
    let mut workers = [(); 2].map(|()| Worker::fork(|| toggles(url)));
    parent.block_on(locks.close()).unwrap();
    drop((locks, parent));
    let mut holder = None;
    // These calls give two holders if both workers draw the same versions.
    let order = (0..64_usize).flat_map(|pattern| (0..6).map(move |bit| pattern >> bit & 1));
    for worker in order.take(200) {
        holder = match holder {
            None => Some(worker),
            Some(holder) => Some(holder).filter(|holder| *holder != worker),
        };
        assert_eq!(workers[worker].ask("next"), (holder == Some(worker)).to_string(), "{url}");
    }
}

fn child_can_not_use_or_harm_the_client_of_its_parent(url: &str) {
    let parent = Runtime::new().unwrap();
    let locks = parent.block_on(dlocks::connect(url)).unwrap();
    let mut inherited = Some((parent.block_on(locks.lock("held").acquire()).unwrap(), locks));
    let mut child = Worker::fork(|| {
        let (guard, locks) = inherited.take().unwrap();
        let runtime = runtime();
        let errors = [
            runtime.block_on(locks.lock("k").wait_at_most(Duration::from_secs(600)).acquire()).unwrap_err(),
            runtime.block_on(locks.lock("k").try_acquire()).unwrap_err(),
            runtime.block_on(locks.inspect("k")).unwrap_err(),
            runtime.block_on(locks.close()).unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.kind() == ErrorKind::Closed && error.to_string().contains("fork")));
        assert_eq!((guard.is_valid(), runtime.block_on(guard.lost())), (false, LostCause::Forked));
        drop((guard, locks));
        |_: &str| "refused".to_owned()
    });
    assert_eq!(child.ask("?"), "refused", "{url}");
    let (guard, locks) = inherited.unwrap();
    assert!(parent.block_on(locks.inspect("held")).unwrap().is_held(), "{url}");
    parent.block_on(guard.release()).unwrap();
}

/// A generator in the process would continue with the same numbers in each worker.
fn workers_draw_different_ids() {
    let draw = |_: &str| format!("{} {}", dlock_core::backend::random_id(), dlock_core::HolderId::random());
    draw("");
    let [one, other] = [(); 2].map(|()| Worker::fork(|| draw).ask("next"));
    assert!(one.split(' ').zip(other.split(' ')).all(|(one, other)| one != other), "{one}, and {other}");
}

/// One test, because a fork while another test's thread holds a mutex would block the child.
#[test]
fn forked_workers_have_their_own_clients() {
    workers_draw_different_ids();
    let folder = tempfile::tempdir().unwrap();
    let (redis, postgres, mariadb) = (RedisServer::start(), PostgresServer::start(), MariaDbServer::start());
    let create = |url: String| format!("{url}{}create=true", if url.contains('?') { '&' } else { '?' });
    let local = format!("local:{}", folder.path().join("locks.db").display());
    for url in [local, redis.url(), create(postgres.url()), create(mariadb.url())] {
        workers_exclude_each_other(&url);
        child_can_not_use_or_harm_the_client_of_its_parent(&url);
    }
    let zookeeper = ZooKeeperServer::start();
    let parent = runtime();
    let _unused = parent.block_on(dlocks::connect(&(zookeeper.url() + "?lazy=true"))).unwrap();
    let mut workers = [(); 2].map(|()| Worker::fork(|| toggles(&zookeeper.url())));
    assert_eq!([0, 1, 0, 1].map(|worker| workers[worker].ask("next")), ["true", "false", "false", "true"]);
    runtime().block_on(dlocks::connect(&zookeeper.url())).unwrap();
    let refusal = Worker::fork(|| toggles(&zookeeper.url())).ask("next");
    assert!(refusal.contains("connect only after the fork"), "{refusal}");
}
