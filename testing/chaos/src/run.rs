//! [`run`]: starts a store and the workers, injects faults, and checks the histories afterwards.

use crate::check::{Report, check};
use crate::history::{ProbeEvent, Recorder, RunInfo, Timed, millis};
use crate::moving;
use crate::nemesis::{Member, Nemesis, WorkerProcess};
use crate::schedule::{Targets, schedule};
use crate::store::Store;
use crate::worker::{LONGEST_TTL, SERVED_WITHIN, Usage, keys};
use dlock_core::backend::locked;
use dlock_fixtures::{Network, Peer, Relay, free_port};
use dlocks::backend::{Lifetime, Wake};
use dlocks::{Error, Locks};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// The path of the `dlock-chaos` program. The workers and the resource each run this program in a separate
    /// process.
    pub program: PathBuf,
    /// The same program of another release, which every second worker runs.
    pub beside: Option<PathBuf>,
    /// The store to test.
    pub store: &'static Store,
    /// How long to inject faults.
    pub length: Duration,
    /// The seed that determines the faults and the operations of the workers.
    pub seed: u64,
    /// `false` for a control run, in which the checker must find violations.
    pub checks: bool,
    /// Whether an operator breaks holders and waiters.
    pub breaks: bool,
    /// The number of worker processes.
    pub workers: u32,
    /// The number of tasks in each worker process.
    pub tasks: u32,
    /// The folder for the histories of all runs. Each run creates its own subfolder.
    pub histories: PathBuf,
}

/// The TTL of most test locks. This TTL also determines how long the injected faults last.
const TTL: Duration = Duration::from_secs(1);
/// The extra time that a new client may need to acquire a lock after the last fault.
const RECOVERY_TOLERANCE: Duration = Duration::from_millis(1_500);
/// How long a worker may take to release its locks, or to exit. Each step can take up to 4 s, which is twice the
/// `op_timeout`.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(10);
/// How long the last waiters must compete with workers that keep taking locks. Stores with a short queue serve in any
/// order.
const COMPETITION: Duration = Duration::from_secs(10);
/// How long the switch of a move may take. An attempt that a fault has interrupted can block the next one for 30 s.
const SWITCH_LIMIT: Duration = Duration::from_secs(90);

/// Runs a chaos test, and checks the recorded events. The histories are kept in the folder named in the report.
///
/// # Errors
/// Fails if a process can't be started or a history can't be read. Violations are returned in the report, not as
/// errors.
///
/// # Panics
/// Panics if the store's server can't be started.
pub fn run(options: &RunOptions) -> Result<Report, String> {
    if options.store.needs_network() && Network::current().is_none() {
        // A thread never leaves its network, so the caller's must not enter one.
        let in_network = || {
            Network::enter();
            run(options)
        };
        return std::thread::scope(|scope| scope.spawn(in_network).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let name = format!("{}-{}{}", options.store.name, options.seed, if options.checks { "" } else { "-no-checks" });
    let folder = options.histories.join(name);
    let created = std::fs::remove_dir_all(&folder).or(Ok(())).and_then(|()| std::fs::create_dir_all(&folder));
    created.map_err(|error: std::io::Error| format!("{}: {error}", folder.display()))?;
    let folder = folder.canonicalize().map_err(|error| error.to_string())?;
    runtime.block_on(record_history(options, &folder))?;
    runtime.shutdown_background();
    check(&folder)
}

async fn record_history(options: &RunOptions, folder: &Path) -> Result<(), String> {
    let io_error = |error: std::io::Error| error.to_string();
    let mut peers = Vec::new();
    let mut peer_proxies = Vec::new();
    for _ in 0..options.store.members {
        let mut ports_of_member = Vec::new();
        let mut proxies_of_member = Vec::new();
        for _ in 0..options.store.peer_ports {
            let port = free_port();
            let proxy = Relay::to(port);
            ports_of_member.push(Peer { port, advertised: proxy.port() });
            proxies_of_member.push(proxy);
        }
        peers.push(ports_of_member);
        peer_proxies.push(proxies_of_member);
    }
    let store = options.store;
    let store_folder = folder.to_owned();
    let servers = tokio::task::spawn_blocking(move || store.start(&store_folder, &peers)).await;
    let servers = servers.map_err(|panic| panic.to_string())?;
    let ports: Vec<_> = servers.iter().map(|server| server.port()).collect();
    let members = servers.into_iter().zip(peer_proxies.into_iter().chain(std::iter::repeat_with(Vec::new)));
    let members = members.map(|(server, proxies)| Arc::new(Member::new(server, proxies))).collect();
    let url = options.store.url(&ports, folder);
    let locks = connect_probe(&url).await.map_err(|error| error.chain().to_string())?;
    write_run_info(options, &locks, folder).map_err(io_error)?;
    let members_count = options.store.members;
    let can_isolate = options.store.peer_ports > 0;
    let has_network = options.store.needs_network();
    let targets = Targets { workers: options.workers, members: members_count, can_isolate, has_network, ttl: TTL };
    let schedule = schedule(options.seed, options.length, targets);
    let resource = ResourceProcess::start(options, folder).map_err(io_error)?;
    let mut workers = Vec::new();
    let mut proxies = Vec::new();
    let may_leave_old_store = Arc::new(AtomicBool::new(false));
    for worker in 0..options.workers {
        let relays: Vec<_> = ports.iter().copied().map(Relay::to).collect();
        let url = options.store.url(&relays.iter().map(Relay::port).collect::<Vec<_>>(), folder);
        proxies.push(relays);
        let command = worker_command(options, folder, worker, url, resource.port, may_leave_old_store.clone());
        workers.push(Mutex::new(WorkerProcess::start(command).map_err(io_error)?));
    }
    let recorder = Recorder::open(&folder.join("faults.jsonl")).map_err(io_error)?;
    let nemesis = Arc::new(Nemesis { members, workers, proxies, recorder });
    let interrupted = interrupted();
    let faults = async {
        nemesis.clone().run(&schedule, options.length, interrupted.clone()).await;
        if *interrupted.borrow() { Err("interrupted".to_owned()) } else { Ok(()) }
    };
    let breaks = async {
        if options.breaks {
            Box::pin(crate::breaker::keep_breaking(&locks, &nemesis.recorder, options.length)).await;
        }
        Ok(())
    };
    tokio::try_join!(
        faults,
        breaks,
        Box::pin(advance_move(&url, options.length, &nemesis.recorder, &may_leave_old_store))
    )?;
    check_recovery(options, &nemesis, &locks, folder).await
}

/// If the run is a move, makes the switch after a third of the run, and then waits until the last step may begin.
async fn advance_move(url: &str, length: Duration, recorder: &Recorder, may_leave: &AtomicBool) -> Result<(), String> {
    if moving::new_half(url).is_none() {
        return Ok(());
    }
    let end = tokio::time::Instant::now() + length;
    tokio::time::sleep(length / 3).await;
    let failed = |error: Error| format!("the move has failed: {}", error.chain());
    let switched = tokio::time::timeout(SWITCH_LIMIT, moving::switch(url, recorder)).await;
    let plan = switched.map_err(|_| format!("the switch was not made within {SWITCH_LIMIT:?}"))?.map_err(failed)?;
    let allowed = tokio::time::timeout_at(end, moving::allow_last_step(&plan, recorder, may_leave)).await;
    // The report shows if the run has ended first.
    allowed.unwrap_or(Ok(())).map_err(failed)
}

/// Lets half of the workers finish their calls, and then kills the others while they hold locks. A new client then
/// acquires every key.
async fn check_recovery(
    options: &RunOptions,
    nemesis: &Arc<Nemesis>,
    locks: &Locks,
    folder: &Path,
) -> Result<(), String> {
    let recorder = Recorder::open(&folder.join("probe.jsonl")).map_err(|error| error.to_string())?;
    let recorder = Arc::new(recorder);
    let (killed, surviving): (Vec<u32>, Vec<u32>) = (0..options.workers).partition(|worker| worker % 2 == 0);
    let mut becoming_idle = tokio::task::JoinSet::new();
    for worker in surviving.iter().copied() {
        let output = locked(nemesis.worker(worker)).request_idle();
        becoming_idle.spawn_blocking(move || {
            let line = output.and_then(|output| BufReader::new(output).lines().next());
            (worker, line.is_some_and(|line| line.is_ok()))
        });
    }
    let mut stuck = surviving.clone();
    wait_until_idle(&mut becoming_idle, &mut stuck, COMPETITION).await;
    for worker in killed {
        nemesis.kill_worker(worker);
    }
    wait_until_idle(&mut becoming_idle, &mut stuck, SERVED_WITHIN - COMPETITION + SHUTDOWN_LIMIT).await;
    for worker in stuck {
        recorder.record(&Timed::now(ProbeEvent::WorkerStuck { worker, what: "become idle".to_owned() }));
        // Kill the worker, so that the thread that reads its output ends too.
        nemesis.kill_worker(worker);
    }
    acquire_every_key(locks, &recorder).await;
    let mut exiting = tokio::task::JoinSet::new();
    for worker in surviving {
        let nemesis = nemesis.clone();
        let recorder = recorder.clone();
        exiting.spawn_blocking(move || {
            if !locked(nemesis.worker(worker)).exit(SHUTDOWN_LIMIT) {
                let what = "close its client and exit".to_owned();
                recorder.record(&Timed::now(ProbeEvent::WorkerStuck { worker, what }));
            }
        });
    }
    while exiting.join_next().await.is_some() {}
    locks.close().await.map_err(|error| error.chain().to_string())
}

/// Removes each worker from `busy` that reports within `limit` that it is idle.
async fn wait_until_idle(reports: &mut tokio::task::JoinSet<(u32, bool)>, busy: &mut Vec<u32>, limit: Duration) {
    let all_idle = async {
        while let Some(result) = reports.join_next().await {
            if let Ok((worker, true)) = result {
                busy.retain(|other| *other != worker);
            }
        }
    };
    let _ = tokio::time::timeout(limit, all_idle).await;
}

async fn acquire_every_key(locks: &Locks, recorder: &Arc<Recorder>) {
    let capabilities = locks.capabilities();
    let poll_interval = match capabilities.wake {
        Wake::Event => Duration::ZERO,
        Wake::Poll(interval) => interval,
    };
    let longest_ttl = LONGEST_TTL.max(capabilities.ttl.min);
    let mut probes = tokio::task::JoinSet::new();
    for (key, usage) in keys() {
        // A worker may have renewed a ticket, and died before it could adopt it.
        let longest =
            if keys::TICKETS.contains(&key) { longest_ttl.max(dlocks::Ticket::STEP_TTL) } else { longest_ttl };
        let limit = capabilities.expires_within(longest) + poll_interval + RECOVERY_TOLERANCE;
        for _ in 0..if usage == Usage::TwoPermits { 2 } else { 1 } {
            let ttl = locks.capabilities().ttl.max.min(Duration::from_secs(60));
            let lock = locks.lock(key).ttl(ttl).wait_at_most(limit * 2);
            let lock = if usage == Usage::TwoPermits { lock.permits(2) } else { lock };
            let begun = Instant::now();
            probes.spawn(async move { (key, lock.acquire().await, begun.elapsed(), limit) });
        }
    }
    let mut guards = Vec::new();
    while let Some(Ok((key, result, took, limit))) = probes.join_next().await {
        let key = key.to_owned();
        let event = match result {
            Ok(guard) => {
                guards.push(guard);
                ProbeEvent::Acquired { key, took_ms: millis(took), limit_ms: millis(limit) }
            }
            Err(error) => ProbeEvent::NotAcquired { key, error: error.chain().to_string() },
        };
        recorder.record(&Timed::now(event));
    }
}

async fn connect_probe(url: &str) -> Result<Locks, Error> {
    let url = if url.starts_with("local:") { url.to_owned() } else { format!("{url}&label=probe") };
    dlocks::connect(&url).await
}

fn write_run_info(options: &RunOptions, locks: &Locks, folder: &Path) -> std::io::Result<()> {
    let info = RunInfo {
        store: options.store.name.to_owned(),
        seed: options.seed,
        seconds: options.length.as_secs(),
        checks: options.checks,
        loses_leases: options.store.loses_leases,
        own_ttl: locks.capabilities().lifetime == Lifetime::Lease,
    };
    std::fs::write(folder.join("run.json"), serde_json::to_vec_pretty(&info)?)
}

/// Returns a function that builds a worker's `Command`. The function's argument is the number of restarts so far.
fn worker_command(
    options: &RunOptions,
    folder: &Path,
    worker: u32,
    url: String,
    resource: u16,
    may_leave_old_store: Arc<AtomicBool>,
) -> Box<dyn Fn(u32) -> Command + Send> {
    let options = options.clone();
    let folder = folder.to_owned();
    Box::new(move |restarts| {
        let mut command = Command::new(match &options.beside {
            Some(other) if worker % 2 == 1 => other,
            _ => &options.program,
        });
        // In the last step of a move, some workers keep the URL of both stores.
        let leaves = restarts % 2 == 1 && may_leave_old_store.load(Ordering::Acquire);
        let url = moving::new_half(&url).filter(|_| leaves).unwrap_or(&url);
        command.arg("worker").arg("--folder").arg(&folder).args(["--url", url]);
        let numbers = [
            ("--worker", u64::from(worker)),
            ("--restarts", u64::from(restarts)),
            ("--tasks", u64::from(options.tasks)),
            ("--seed", options.seed),
            ("--resource", u64::from(resource)),
        ];
        for (name, value) in numbers {
            command.args([name, &value.to_string()]);
        }
        if !options.checks {
            command.arg("--no-checks");
        }
        command
    })
}

/// The process that serves the fenced resource. It is killed when this value is dropped.
#[derive(Debug)]
struct ResourceProcess {
    child: Child,
    port: u16,
}

impl ResourceProcess {
    fn start(options: &RunOptions, folder: &Path) -> std::io::Result<Self> {
        let mut command = Command::new(&options.program);
        command.arg("resource").arg("--folder").arg(folder).stdin(Stdio::piped()).stdout(Stdio::piped());
        if !options.checks {
            command.arg("--no-checks");
        }
        let mut child = command.spawn()?;
        let mut port = String::new();
        if let Some(stdout) = child.stdout.as_mut() {
            BufReader::new(stdout).read_line(&mut port)?;
        }
        let port = port.trim().parse();
        let port = port.map_err(|error| std::io::Error::other(format!("the resource printed no port: {error}")))?;
        Ok(Self { child, port })
    }
}

impl Drop for ResourceProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a receiver whose value becomes `true` on Ctrl-C or SIGTERM.
pub(crate) fn interrupted() -> watch::Receiver<bool> {
    let (sender, interrupted) = watch::channel(false);
    tokio::spawn(async move {
        use tokio::signal::unix::{SignalKind, signal};
        let terminate = signal(SignalKind::terminate());
        let interrupt = signal(SignalKind::interrupt());
        let (Ok(mut terminate), Ok(mut interrupt)) = (terminate, interrupt) else { return };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        sender.send_replace(true);
    });
    interrupted
}
