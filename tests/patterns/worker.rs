//! A process that answers each line of its parent with a line. It uses the blocking API, and no runtime.

use dlocks::blocking::{Locks, Scope, ScopedGuard};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub(crate) const URL: &str = "DLOCK_PIECES_URL";
/// The test harness writes lines of its own.
pub(crate) const ANSWER: &str = "answer: ";

pub(crate) struct Worker {
    child: Child,
    input: ChildStdin,
    answers: Receiver<String>,
}

impl Worker {
    pub(crate) fn start(url: &str) -> Self {
        Self::run(Self::command(), url)
    }

    pub(crate) fn command() -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "worker::serves_the_lines_of_its_parent", "--nocapture"]);
        command
    }

    pub(crate) fn run(mut command: Command, url: &str) -> Self {
        let mut child = command.env(URL, url).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let (send, answers) = channel();
        std::thread::spawn(move || {
            lines.filter_map(|line| Some(line.split_once(ANSWER)?.1.to_owned())).try_for_each(|line| send.send(line))
        });
        Self { input: child.stdin.take().unwrap(), child, answers }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn send(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    pub(crate) fn answer(&self) -> String {
        self.answers.recv_timeout(Duration::from_secs(120)).expect("the worker hangs or has failed")
    }

    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.answer()
    }

    pub(crate) fn pause(&self) {
        dlock_fixtures::pause_process(Pid::from_child(&self.child));
    }

    pub(crate) fn resume(&self) {
        kill_process(Pid::from_child(&self.child), Signal::CONT).unwrap();
    }
}

/// Kills the process with SIGKILL.
impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

type Scopes = Mutex<HashMap<String, (Scope, ScopedGuard)>>;

/// Without the variable, this is a test of the blocking API on `memory:`.
#[test]
fn serves_the_lines_of_its_parent() {
    let scopes = Arc::new(Scopes::default());
    let Ok(url) = std::env::var(URL) else {
        let locks = dlocks::blocking::connect("memory:").unwrap();
        let ticket = serve(&locks, &scopes, "ticket k");
        return assert_eq!(
            [serve(&locks, &scopes, &format!("adopt {ticket}")), serve(&locks, &scopes, &format!("adopt {ticket}"))],
            ["ok", "LeaseLost"]
        );
    };
    let locks = dlocks::blocking::connect(&url).unwrap();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let (locks, scopes) = (locks.clone(), scopes.clone());
        std::thread::spawn(move || println!("{ANSWER}{}", serve(&locks, &scopes, &line)));
    }
}

fn serve(locks: &Locks, scopes: &Scopes, line: &str) -> String {
    let lock = |key: &str, mode: &str| if mode == "s" { locks.lock(key).shared() } else { locks.lock(key) };
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["ping"] => "ok".to_owned(),
        ["campaign", address] => {
            std::mem::forget(locks.election("scheduler").ttl(Duration::from_secs(2)).campaign(address).unwrap());
            "leads".to_owned()
        }
        ["close"] => locks.close().map(|()| "ok".to_owned()).unwrap(),
        ["ids", file] => {
            crate::recipes::write_ids(locks, Path::new(file));
            "has lost its worker id".to_owned()
        }
        ["join", name, count, port] => {
            crate::shards::join(locks, name, count.parse().unwrap(), port.parse().unwrap());
            "ok".to_owned()
        }
        ["leave"] => {
            crate::shards::leave(locks);
            "ok".to_owned()
        }
        ["ticket", key] => {
            locks.lock(key).acquire().unwrap().into_ticket(Duration::from_secs(600)).unwrap().to_string()
        }
        ["adopt", ticket] => locks.adopt(&ticket.parse().unwrap()).map_or_else(
            |error| format!("{:?}", error.kind()),
            |guard| {
                assert!(guard.token() > ticket.parse::<dlocks::Ticket>().unwrap().token());
                std::mem::forget(guard);
                "ok".to_owned()
            },
        ),
        ["transfers", seed, count, folder] => {
            let mut random = StdRng::seed_from_u64(seed.parse().unwrap());
            (0..count.parse().unwrap()).for_each(|_: u32| transfer(locks, Path::new(folder), &mut random));
            "ok".to_owned()
        }
        ["hold", name, key, mode] => {
            let scope = locks.scope();
            let guard = scope.acquire(lock(key, mode)).unwrap();
            scopes.lock().unwrap().insert(name.to_owned(), (scope, guard));
            "ok".to_owned()
        }
        // Waits in the scope, and then ends it.
        ["want", name, key, mode] => {
            let (scope, _held) = scopes.lock().unwrap().remove(name).unwrap();
            let started = Instant::now();
            let result = scope
                .run(lock(key, mode), |_| ())
                .map_or_else(|error| format!("{:?}", error.kind()), |()| "ok".to_owned());
            format!("{name} {result} {}", started.elapsed().as_millis())
        }
        _ => panic!("{line}"),
    }
}

/// Moves money between two accounts, each of which is a file.
fn transfer(locks: &Locks, folder: &Path, random: &mut StdRng) {
    let from = random.random_range(0..10);
    let accounts = [from, (from + random.random_range(1..10)) % 10].map(|number: u32| number.to_string());
    let amount = random.random_range(1..100);
    let change = |_| {
        let read = accounts
            .each_ref()
            .map(|account| std::fs::read_to_string(folder.join(account)).unwrap().parse::<i64>().unwrap());
        std::thread::yield_now();
        for ((account, balance), change) in accounts.iter().zip(read).zip([-amount, amount]) {
            std::fs::write(folder.join(account), (balance + change).to_string()).unwrap();
        }
    };
    locks.all(accounts.iter().map(|account| format!("account/{account}"))).run(change).unwrap();
}
