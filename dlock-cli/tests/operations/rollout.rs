//! Processes add to a fenced counter while they are restarted one by one.

use crate::common::TestStore;
use crate::{Steps, succeeds};
use dlock_fixtures::wait_until;
use dlocks::FencingToken;
use dlocks::fence::Gate;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);
const COUNTER: &str = "DLOCK_TEST_COUNTER";

/// The resource. It takes the lines `read TOKEN PID` and `write TOKEN VALUE`, and answers with its value or with
/// `refused`.
#[derive(Default)]
struct Counter {
    gate: Gate,
    value: u64,
    /// The processes that have read, and have not yet written.
    inside: u32,
    overlaps: u32,
    refusals: u32,
    /// The processes that have held the lock.
    seen: Vec<u64>,
}

impl Counter {
    fn answer(&mut self, line: &str) -> String {
        let [verb, token, number] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let is_admitted = self.gate.admit(FencingToken(token.parse().unwrap())).is_ok();
        if verb == "read" {
            self.overlaps += u32::from(self.inside > 0);
            self.inside += 1;
            self.seen.push(number.parse().unwrap());
        } else {
            self.inside -= 1;
            self.value = if is_admitted { number.parse().unwrap() } else { self.value };
        }
        self.refusals += u32::from(!is_admitted);
        if is_admitted { self.value.to_string() } else { "refused".to_owned() }
    }
}

/// The body of a worker process, which runs until its standard input ends. As a test of its own, it checks one
/// undisturbed addition.
#[test]
fn worker() {
    let Ok(address) = std::env::var(COUNTER) else {
        let mut counter = Counter::default();
        let answers = ["read 5 1", "write 5 1", "read 4 2"].map(|line| counter.answer(line));
        return assert_eq!((answers, counter.overlaps), (["0", "1", "refused"].map(String::from), 0));
    };
    static STOP: AtomicBool = AtomicBool::new(false);
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        STOP.store(true, Ordering::SeqCst);
    });
    let locks = dlocks::blocking::connect(&std::env::var("DLOCK_URL").unwrap()).unwrap();
    // Two threads pass leases to each other, and so use ranges of tokens.
    let add = || {
        let mut counter = BufReader::new(TcpStream::connect(&address).unwrap());
        let mut ask = |line: String| {
            counter.get_mut().write_all(format!("{line}\n").as_bytes()).unwrap();
            counter.by_ref().lines().next().unwrap().unwrap().parse::<u64>().ok()
        };
        let mut added = 0;
        while !STOP.load(Ordering::SeqCst) {
            let guard = locks.lock("counter").acquire().unwrap();
            let value = ask(format!("read {} {}", guard.token(), std::process::id()));
            std::thread::sleep(Duration::from_millis(3));
            added += u64::from(ask(format!("write {} {}", guard.token(), value.unwrap_or(0) + 1)).is_some());
            guard.release().unwrap();
        }
        added
    };
    let added: u64 = std::thread::scope(|scope| {
        [scope.spawn(add), scope.spawn(add)].map(|thread| thread.join().unwrap()).iter().sum()
    });
    locks.close().unwrap();
    println!("\nadded {added}");
}

struct Fleet {
    counter: Arc<Mutex<Counter>>,
    address: SocketAddr,
    workers: Vec<Child>,
    added: u64,
}

impl Fleet {
    fn start(size: usize, url: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut fleet =
            Self { counter: Arc::default(), address: listener.local_addr().unwrap(), workers: Vec::new(), added: 0 };
        let counter = fleet.counter.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let counter = counter.clone();
                std::thread::spawn(move || {
                    for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                        let answer = counter.lock().unwrap().answer(&line) + "\n";
                        let _ = (&stream).write_all(answer.as_bytes());
                    }
                });
            }
        });
        (0..size).for_each(|_| fleet.add_worker(url));
        fleet
    }

    /// Returns when the new worker has held the lock, and others have held it after that.
    fn add_worker(&mut self, url: &str) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "rollout::worker", "--nocapture"])
            .env(COUNTER, self.address.to_string())
            .env("DLOCK_URL", url);
        let worker = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let id = u64::from(worker.id());
        self.workers.push(worker);
        let holds = 5 * self.workers.len();
        wait_until("the new worker takes its turns", PATIENCE, || {
            assert!(self.workers.iter_mut().all(|worker| worker.try_wait().unwrap().is_none()), "a worker has failed");
            self.counter.lock().unwrap().seen.iter().skip_while(|seen| **seen != id).count() > holds
        });
    }

    fn stop_worker(&mut self, index: usize) {
        let output = self.workers.remove(index).wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{printed}");
        self.added += printed.lines().find_map(|line| line.strip_prefix("added ")).unwrap().parse::<u64>().unwrap();
    }

    /// Restarts the oldest workers, one by one.
    fn roll_out(&mut self, count: usize, url: &str) {
        for _ in 0..count {
            self.stop_worker(0);
            self.add_worker(url);
        }
    }

    /// Restarts the newest workers, one by one.
    fn roll_back(&mut self, count: usize, url: &str) {
        self.workers.rotate_right(count);
        self.roll_out(count, url);
    }

    /// Makes a whole move, in which both rollouts are rolled back once. Returns the last URL.
    fn move_to(&mut self, old: &str, new: &str) -> String {
        let size = self.workers.len();
        let steps = Steps::of(old, new);
        self.roll_out(size / 2, &steps.both);
        self.roll_back(size / 2, &steps.old);
        self.roll_out(size, &steps.both);
        succeeds(&steps.switch());
        self.roll_out(size / 2, &steps.new);
        self.roll_back(size / 2, &steps.both);
        self.roll_out(size, &steps.new);
        steps.new
    }

    fn assert_exact(mut self) {
        while !self.workers.is_empty() {
            self.stop_worker(0);
        }
        let counter = self.counter.lock().unwrap();
        println!("{} additions, and the counter is at {}", self.added, counter.value);
        assert_eq!((counter.value, counter.refusals, counter.overlaps), (self.added, 0, 0));
        assert!(self.added > 0);
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn counter_is_exact_through_a_move_from_redis_to_a_file() {
    let (old, new) = (TestStore::redis().patient(), TestStore::local().patient());
    let mut fleet = Fleet::start(2, &old.url);
    fleet.move_to(&old.url, &new.url);
    fleet.assert_exact();
}

#[cfg(all(feature = "etcd", feature = "sql"))]
#[test]
#[ignore = "full: restarts eight processes through three moves"]
fn counter_is_exact_through_moves_from_redis_to_etcd_to_postgres_and_back() {
    let stores = [TestStore::redis(), TestStore::etcd(), TestStore::postgres()];
    let mut fleet = Fleet::start(8, &stores[0].url);
    let mut url = stores[0].url.clone();
    for next in [1, 2, 0] {
        url = fleet.move_to(&url, &stores[next].url);
    }
    fleet.assert_exact();
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "full: the control for the test above"]
fn changing_only_the_url_gives_two_holders_and_refused_tokens() {
    let (old, new) = (TestStore::redis(), TestStore::etcd());
    let mut fleet = Fleet::start(8, &old.url);
    fleet.roll_out(4, &new.url);
    wait_until("two processes hold the lock", PATIENCE, || fleet.counter.lock().unwrap().overlaps > 0);
    fleet.roll_out(4, &new.url);
    let value = fleet.counter.lock().unwrap().value;
    fleet.roll_out(1, &new.url);
    let counter = fleet.counter.lock().unwrap();
    println!("{} overlaps, {} refusals", counter.overlaps, counter.refusals);
    assert!(counter.refusals > 0 && counter.value == value, "the counter accepts the tokens of the new store");
}
