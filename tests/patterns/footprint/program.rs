//! [`Program`]: a process with one client, whose resources its parent counts in `/proc`.

use crate::worker::{ANSWER, URL, Worker};
use dlocks::{Error, ErrorKind, Locks};
use futures_util::future::poll_immediate;
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::time::timeout;

/// The lock that another client holds.
pub(super) const BUSY_KEY: &str = "busy";

pub(super) struct Program {
    worker: Worker,
    /// The descriptors and the threads that the process has without a client.
    descriptors_before: usize,
    threads_before: usize,
}

impl Program {
    pub(super) fn start(url: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "footprint::program::serves_the_lines_of_its_parent", "--nocapture"]);
        let mut program = Self { worker: Worker::run(command, url), descriptors_before: 0, threads_before: 0 };
        program.ask("ping");
        program.descriptors_before = program.descriptors().len();
        program.threads_before = program.threads();
        program
    }

    pub(super) fn ask(&mut self, line: &str) {
        assert_eq!(self.worker.ask(line), "ok");
    }

    fn files_in(&self, folder: &str) -> impl Iterator<Item = std::path::PathBuf> {
        std::fs::read_dir(format!("/proc/{}/{folder}", self.worker.id())).unwrap().flatten().map(|file| file.path())
    }

    /// What each descriptor refers to, such as `socket:[123]`.
    fn descriptors(&self) -> Vec<String> {
        self.files_in("fd").filter_map(|link| Some(link.read_link().ok()?.display().to_string())).collect()
    }

    fn count_connections(&self, descriptors: &[String]) -> usize {
        let sockets = std::fs::read_to_string(format!("/proc/{}/net/tcp", self.worker.id())).unwrap();
        let inodes: Vec<_> = sockets.lines().filter_map(|line| line.split_whitespace().nth(9)).collect();
        let sockets = descriptors.iter().filter_map(|name| name.strip_prefix("socket:[")?.strip_suffix(']'));
        sockets.filter(|inode| inodes.contains(inode)).count()
    }

    pub(super) fn connections(&self) -> usize {
        self.count_connections(&self.descriptors())
    }

    pub(super) fn other_descriptors(&self) -> usize {
        let descriptors = self.descriptors();
        descriptors.len() - self.descriptors_before - self.count_connections(&descriptors)
    }

    pub(super) fn threads(&self) -> usize {
        self.files_in("task").count() - self.threads_before
    }

    /// All descriptors and threads of the client.
    pub(super) fn remains(&self) -> usize {
        self.descriptors().len() - self.descriptors_before + self.threads()
    }
}

/// On a busy machine, a request can exceed the default `op_timeout`.
async fn patiently<T>(call: impl AsyncFn() -> Result<T, Error>) -> T {
    loop {
        match call().await {
            Err(error) if error.kind() == ErrorKind::Unavailable => eprintln!("{error}"),
            result => return result.unwrap(),
        }
    }
}

/// Starts the timer thread, which all clients of a process share.
async fn start_timers() {
    let locks = Locks::new(dlocks::memory::Memory::new()).unwrap();
    let clock = locks.clock();
    // On a busy machine, a sleep may be over before its first poll, and then needs no thread.
    loop {
        let mut sleep = Box::pin(clock.sleep(Duration::from_millis(1)));
        if poll_immediate(&mut sleep).await.is_none() {
            return sleep.await;
        }
    }
}

/// Asks as a health probe does. The lazy client is dropped while it connects.
async fn probe(url: &str) {
    let limit = Duration::from_millis(100);
    assert!(!matches!(timeout(limit, dlocks::connect(url)).await, Ok(Ok(_))));
    let lazy = dlocks::connect(&dlock_fixtures::with_parameters(url, "lazy=true")).await.unwrap();
    assert!(!matches!(timeout(limit, lazy.inspect("key")).await, Ok(Ok(_))));
}

#[test]
fn serves_the_lines_of_its_parent() {
    let Ok(url) = std::env::var(URL) else { return };
    Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        start_timers().await;
        let mut locks: Option<Locks> = None;
        let mut guard = None;
        let mut wait = None;
        for line in std::io::stdin().lines().map(Result::unwrap) {
            let (action, key) = line.split_once(':').unwrap_or((&line, ""));
            if !key.is_empty() {
                locks = Some(patiently(async || dlocks::connect(&url).await).await);
            }
            let client = || locks.clone().unwrap();
            match action {
                "ping" | "idle" => {}
                "holding" => guard = Some(patiently(async || client().lock(key).acquire().await).await),
                "waiting" => {
                    let lock = client().lock(BUSY_KEY);
                    let mut acquire = Box::pin(async move { lock.acquire().await });
                    timeout(Duration::from_millis(100), &mut acquire).await.unwrap_err();
                    wait = Some(acquire);
                }
                "after a job" => {
                    let job = client().job(key).once_for("1");
                    let _outcome = patiently(async || job.run(async |_| Ok::<_, Error>(())).await).await;
                }
                "close" => {
                    drop(client().close().await);
                    guard = None;
                }
                "drop" => drop((wait.take(), guard.take(), locks.take())),
                "fail" => {
                    for _ in 0..5 {
                        probe(&url).await;
                    }
                    dlocks::connect(&dlock_fixtures::with_parameters(&url, "op_timeout=1s")).await.unwrap_err();
                }
                other => panic!("{other}"),
            }
            println!("{ANSWER}ok");
        }
    });
}
