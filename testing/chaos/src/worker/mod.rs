//! A worker: a process whose tasks take locks, write to the resource, and record what they observe.

mod holding;
pub(crate) mod keys;
mod operation;
mod pieces;
mod plain;
mod task;
mod warnings;

pub use keys::{Usage, keys};
pub use operation::LONGEST_TTL;

use crate::history::{AcquisitionId, Piece, Recorder, Timed, WorkerEvent, WorkerRecord};
use crate::suspensions::{RUNTIME_THREADS, SuspensionMonitor};
use dlock_fixtures::with_parameters;
use dlocks::{Error, ErrorKind, Locks};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use task::Task;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The parameters of a worker process.
#[derive(Clone, Debug)]
pub struct WorkerOptions {
    /// The URL of the store.
    pub url: String,
    /// The worker's index, which identifies it.
    pub worker: u32,
    /// How many times the worker has been restarted.
    pub restarts: u32,
    /// The number of tasks that take plain locks. Each [`Piece`] has one further task.
    pub tasks: u32,
    /// The seed of the run.
    pub seed: u64,
    /// The port of the resource.
    pub resource: u16,
    /// The folder in which the worker writes its history.
    pub folder: PathBuf,
    /// Whether tasks check that their lock is still valid.
    pub checks: bool,
}

/// How long a worker that is told to become idle waits for the calls that it has begun.
pub(crate) const SERVED_WITHIN: Duration = Duration::from_secs(45);

/// A command that the parent process sends to the worker through standard input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    /// Take locks.
    Work,
    /// Finish the calls that have begun, release all locks, and keep the client open.
    BeIdle,
    /// Close the client and exit.
    Exit,
}

#[derive(Debug)]
struct Worker {
    options: WorkerOptions,
    locks: Locks,
    recorder: Arc<Recorder>,
    monitor: Arc<SuspensionMonitor>,
    command: watch::Receiver<Command>,
}

/// Runs the worker until standard input ends. When a line arrives on standard input, the worker finishes its calls and
/// then prints `idle`.
///
/// # Errors
/// Fails if the history can't be written.
///
/// # Panics
/// Panics if the runtime can't be started.
pub fn work(options: WorkerOptions) -> std::io::Result<()> {
    let path = options.folder.join(format!("worker-{}-{}.jsonl", options.worker, options.restarts));
    let recorder = Arc::new(Recorder::open(&path)?);
    let monitor = SuspensionMonitor::start(process_id(&options), recorder.clone());
    warnings::record_all(process_id(&options), recorder.clone());
    let command = read_commands();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(RUNTIME_THREADS).enable_all().build()?;
    runtime.block_on(run_tasks(options, recorder, monitor, command));
    Ok(())
}

async fn run_tasks(
    options: WorkerOptions,
    recorder: Arc<Recorder>,
    monitor: Arc<SuspensionMonitor>,
    mut command: watch::Receiver<Command>,
) {
    let id = process_id(&options);
    let record = |event| recorder.record(&Timed::now(WorkerRecord { id, event }));
    let locks = match connect(&options.url, command.clone()).await {
        Ok(Some(locks)) => locks,
        // The worker was restarted at the very end of the run, and has not connected yet.
        Ok(None) => return report_idle(),
        Err(error) => return record(WorkerEvent::Failed { error: error_text(&error) }),
    };
    let worker = Arc::new(Worker {
        options,
        locks: locks.clone(),
        recorder: recorder.clone(),
        monitor,
        command: command.clone(),
    });
    let mut tasks = JoinSet::new();
    let mut numbers = 0..;
    let mut new_task = || Task::new(worker.clone(), numbers.next().unwrap_or_default());
    for _ in 0..worker.options.tasks {
        tasks.spawn(new_task().take_plain_locks());
    }
    // A control run shows only that the checker finds holders that ignore a loss.
    for piece in Piece::ALL.into_iter().filter(|piece| worker.options.checks && pieces::is_supported(*piece, &locks)) {
        tasks.spawn(Arc::new(new_task()).repeat(piece));
    }
    tasks.spawn(new_task().run_bursts());
    while let Some(ended) = tasks.join_next().await {
        if let Err(panic) = ended {
            record(WorkerEvent::Failed { error: format!("panic: {panic}") });
        }
    }
    record(WorkerEvent::Idle);
    report_idle();
    let _ = command.wait_for(|command| *command == Command::Exit).await;
    if let Err(error) = locks.close().await {
        record(WorkerEvent::Failed { error: error_text(&error) });
    }
}

/// Tells the parent process that this worker holds no lock.
fn report_idle() {
    // Printing fails if the parent process no longer reads the output.
    let _ = std::io::Write::write_all(&mut std::io::stdout(), b"idle\n");
}

/// The id used for events that concern the whole process rather than a single acquisition.
fn process_id(options: &WorkerOptions) -> AcquisitionId {
    AcquisitionId { worker: options.worker, restarts: options.restarts, ..AcquisitionId::default() }
}

/// Connects to the store, and retries after temporary errors. Returns `None` if the worker is told to stop first.
async fn connect(url: &str, command: watch::Receiver<Command>) -> Result<Option<Locks>, Error> {
    while *command.borrow() == Command::Work {
        match connect_once(url).await {
            Ok(locks) => return Ok(Some(locks)),
            Err(error) if error.is_retryable() => sleep(Duration::from_millis(50)).await,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

async fn connect_once(url: &str) -> Result<Locks, Error> {
    // An adopter gets the TTL of its client.
    dlocks::connect(&with_parameters(url, &format!("ttl={:?}", operation::USUAL_TTL))).await
}

fn read_commands() -> watch::Receiver<Command> {
    let (sender, command) = watch::channel(Command::Work);
    std::thread::spawn(move || {
        let mut line = String::new();
        while std::io::stdin().read_line(&mut line).is_ok_and(|length| length > 0) {
            sender.send_replace(Command::BeIdle);
        }
        sender.send_replace(Command::Exit);
        // Terminate the process if a bug keeps it running. By then, the parent process has reported this worker as
        // stuck.
        std::thread::sleep(Duration::from_secs(60));
        std::process::exit(1);
    });
    command
}

fn error_text(error: &Error) -> String {
    error.chain().to_string()
}

fn kind_name(error: &Error) -> String {
    format!("{:?}", error.kind())
}

impl Worker {
    fn record(&self, id: AcquisitionId, at: u64, event: WorkerEvent) {
        self.recorder.record(&Timed { at, event: WorkerRecord { id, event } });
    }

    fn must_work(&self) -> bool {
        *self.command.borrow() == Command::Work
    }

    /// Waits until the parent process tells the worker to stop acquiring locks.
    async fn stopped(&self) {
        let mut command = self.command.clone();
        let _ = command.wait_for(|command| *command != Command::Work).await;
    }
}

/// Whether this kind of error is expected during server and connection faults.
pub(crate) fn is_expected(kind: &str) -> bool {
    [ErrorKind::TimedOut, ErrorKind::Unavailable, ErrorKind::LeaseLost]
        .iter()
        .any(|expected| format!("{expected:?}") == kind)
}

pub(crate) fn is_history(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("worker-"))
}
