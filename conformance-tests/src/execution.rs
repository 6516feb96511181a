//! [`Execution`]: runs cases, each with its own runtime and a time limit.

use crate::context::{CaseContext, HANGS, answered};
use crate::schedule::Turn;
use crate::unchecked::{Gap, Notes, Stopped};
use crate::{Case, CaseResult, Harness, Outcome};
use dlock_core::Capabilities;
use futures_util::StreamExt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long a case may take. A slow case, or one that runs alone, may take twice as long.
const LIMIT: Duration = Duration::from_secs(200);
/// After this many cases have hung, the remaining cases fail without running, because each would wait for its own limit.
const MOST_HANGS: usize = 3;

/// One run of the suite.
#[derive(Debug)]
pub(crate) struct Execution {
    harness: Arc<dyn Harness>,
    /// The keys of all cases begin with this text.
    prefix: String,
    started: AtomicU32,
    hangs: AtomicUsize,
    shows_keys: Arc<OnceCell<bool>>,
}

/// The time limit of a case. `DLOCK_CONFORMANCE_LIMIT` sets another one, in seconds.
pub(crate) fn limit() -> Duration {
    let seconds = std::env::var("DLOCK_CONFORMANCE_LIMIT").ok().and_then(|seconds| seconds.parse::<u32>().ok());
    seconds.map_or(LIMIT, |seconds| Duration::from_secs(seconds.into()))
}

impl Execution {
    pub(crate) fn new(harness: Arc<dyn Harness>) -> Self {
        let prefix = format!("{}t{:09x}", harness.key_prefix(), rand::random::<u64>() >> 28);
        Self { harness, prefix, started: AtomicU32::new(0), hangs: AtomicUsize::new(0), shows_keys: Arc::default() }
    }

    /// Connects a client, and returns its capabilities.
    pub(crate) fn capabilities(&self) -> Result<Capabilities, String> {
        let harness = self.harness.clone();
        on_own_thread(limit(), Notes::default(), async move || connect(&harness).await.capabilities())
    }

    /// Runs a case, and measures how long it takes.
    pub(crate) fn test(&self, case: &Case, _turn: Turn) -> CaseResult {
        let start = Instant::now();
        let outcome = self.run(case);
        CaseResult { case: case.name, outcome, took: start.elapsed() }
    }

    pub(crate) fn run(&self, case: &Case) -> Outcome {
        if self.hangs.load(Ordering::Relaxed) >= MOST_HANGS {
            return Outcome::Failed("not run, because earlier cases did not end".to_owned());
        }
        let case = *case;
        let harness = self.harness.clone();
        let prefix = format!("{}{:03x}", self.prefix, self.started.fetch_add(1, Ordering::Relaxed));
        let notes = Notes::default();
        let shows_keys = self.shows_keys.clone();
        let limit = if case.is_slow() || case.runs_alone() { 2 * limit() } else { limit() };
        let ended = on_own_thread(limit, notes.clone(), async move || {
            let capabilities = connect(&harness).await.capabilities();
            let missing = case.missing(&capabilities, harness.faults());
            if missing.is_none() {
                (case.run)(CaseContext::new(harness, capabilities, &prefix, shows_keys)).await;
            }
            missing
        });
        let ignored = |gap: Option<(Gap, String)>| {
            gap.map_or(Outcome::Passed, |(gap, why)| Outcome::Ignored(format!("{}{why}", gap.prefix())))
        };
        let calls = notes.failed_call().unwrap_or(case.calls());
        match ended {
            Ok(missing) => ignored(missing.or_else(|| notes.gap())),
            Err(why) if why == STOPPED => ignored(notes.gap()),
            Err(why) if why.starts_with(HANGS) => {
                self.hangs.fetch_add(1, Ordering::Relaxed);
                Outcome::Failed(format!(
                    "{why}\ncall under test: {calls}\nevery call must end within its request's `op_timeout`"
                ))
            }
            Err(why) if why.starts_with(NO_CLIENT) => Outcome::Failed(why),
            Err(why) => {
                let (owed, cause) = case.explanation();
                Outcome::Failed(format!(
                    "{why}\ncall under test: {calls}\nwhat the backend must do: {owed}\nusual cause: {cause}"
                ))
            }
        }
    }

    /// Removes the holders and waiters that the cases have left in the store.
    pub(crate) fn clean_up(&self) {
        let harness = self.harness.clone();
        let prefix = self.prefix.clone();
        // The cases have already reported a store that fails. The entries then expire.
        let _ = on_own_thread(limit() / 4, Notes::default(), async move || {
            let client = connect(&harness).await;
            let locks: Vec<_> = client.list(&prefix).collect().await;
            for lock in locks.into_iter().flatten() {
                // Remove the waiters first, so that none of them becomes a holder.
                let waiters = lock.waiters.into_iter().flatten().map(|waiter| waiter.id);
                for id in waiters.chain(lock.holders.into_iter().map(|holder| holder.id)) {
                    let _ = client.break_lock(&lock.key, &id).await;
                }
            }
            let _ = client.close().await;
        });
    }
}

const NO_CLIENT: &str = "the harness can't connect a client";
/// Stands for the message of a case that has ended itself with [`stop`](crate::unchecked::stop).
const STOPPED: &str = "the case was stopped";

async fn connect(harness: &Arc<dyn Harness>) -> crate::context::Client {
    let client = answered("Harness::client", || harness.client()).await;
    client.unwrap_or_else(|error| panic!("{NO_CLIENT}: {}", error.chain()))
}

/// Runs `work` on a new thread and runtime. Returns its panic message, or a message that it hangs.
///
/// A backend may block its thread for ever, so the calling thread keeps the time. The future of a case is not `Send`.
fn on_own_thread<T: Send + 'static>(
    limit: Duration,
    notes: Notes,
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    /// How long the tasks of a case may take to end.
    const SHUTDOWN: Duration = Duration::from_secs(5);
    let hangs = move || format!("{HANGS}: the case did not end within {limit:?}");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        notes.enter();
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().on_thread_start(move || notes.enter()).build();
        let ended = runtime.map_err(|error| format!("no runtime: {error}")).and_then(|runtime| {
            let in_time = async { tokio::time::timeout(limit, work()).await.map_err(|_| hangs()) };
            let ended = std::panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(in_time)));
            // A failed case may leave tasks running.
            runtime.shutdown_timeout(SHUTDOWN);
            ended.unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
                Err(text.unwrap_or(if panic.is::<Stopped>() { STOPPED } else { "it panicked" }).to_owned())
            })
        });
        let _ = sender.send(ended);
    });
    receiver.recv_timeout(limit + 2 * SHUTDOWN).unwrap_or_else(|_| Err(format!("{}, and blocks its thread", hangs())))
}
