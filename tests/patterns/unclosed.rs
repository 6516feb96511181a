//! A program that exits without `close` frees the locks whose guards it has dropped, and leaves its queues.

use dlock_fixtures::{PATIENT, Relay, Store, is_full, wait_until, with_parameters};
use dlocks::{Error, Locks, blocking};
use std::cell::RefCell;
use std::future::pending;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::task::spawn_blocking;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

const URL: &str = "DLOCK_UNCLOSED_URL";
const KEY: &str = "DLOCK_UNCLOSED_KEY";
/// The name of a program in [`main_returns`] or [`async_main`].
const PROGRAM: &str = "DLOCK_UNCLOSED_PROGRAM";
/// If this is set, the program's runtime has one thread.
const CURRENT_THREAD: &str = "DLOCK_UNCLOSED_CURRENT_THREAD";
const HAS_ITS_LOCKS: &str = "the program has its locks";
const MINUTE: Duration = Duration::from_secs(60);

/// The programs that must leave nothing. Their number is odd, so that each gets both kinds of runtime.
const TIDY: [&str; 11] = [
    "guard",
    "guard, then process::exit",
    "guard, then a panic",
    "guard in a task",
    "leader",
    "running job",
    "standby campaign",
    "standby candidate",
    "standby job",
    "standby, then process::exit",
    "standby on a blocking client",
];

#[test]
fn on_redis() {
    exits_leave_nothing("redis-volatile");
}

#[test]
fn on_etcd() {
    exits_leave_nothing("etcd");
}

#[test]
fn on_zookeeper() {
    exits_leave_nothing("zk");
}

#[test]
fn on_dynamo() {
    exits_leave_nothing("dynamo");
}

#[test]
fn on_postgres() {
    exits_leave_nothing("postgres");
}

fn exits_leave_nothing(store: &str) {
    let (server, url) = Store::named(store).unwrap().start();
    let url = with_parameters(&url, PATIENT);
    // On a slow link, a process that exits too early does so before its request has arrived.
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    let locks = blocking::connect(&url).unwrap();
    for number in 0..if is_full() { 200 } else { TIDY.len() } {
        let program = TIDY[number % TIDY.len()];
        let url = if number % 4 < 2 { relay.url(&url) } else { url.clone() };
        let key = format!("exit/{number}");
        let _leader = program.starts_with("standby").then(|| locks.election(&key).campaign("leader").unwrap());
        let before = entries(&locks, &key);
        let child = start(&url, &key, program, number % 2 == 0);
        wait_until("the program has an entry", MINUTE, || entries(&locks, &key) > before);
        let warnings = finish(child, program);
        let is_late = warnings.iter().any(|warning| warning.starts_with("the process exits before"));
        assert!(!is_late, "[delay] exit {number}, {program}: the store took more than a second: {warnings:?}");
        assert_eq!(entries(&locks, &key), before, "exit {number}, {program}: {warnings:?}");
    }
}

#[test]
fn exit_keeps_a_minimum_hold() {
    let (server, url) = redis();
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    let locks = blocking::connect(&url).unwrap();
    for number in 0..if is_full() { 20 } else { 2 } {
        let key = format!("report/{number}");
        assert_eq!(exit(&locks, &relay.url(&url), &key, "at_least", number % 2 == 0), [""; 0]);
        let holder = locks.inspect(&key).unwrap().holders.remove(0);
        assert!(holder.remaining.unwrap() > 30 * MINUTE, "{holder:?}");
    }
}

#[test]
fn next_holder_starts_after_the_blocking_thread_of_a_dropped_task() {
    let (_server, url) = redis();
    let locks = blocking::connect(&url).unwrap();
    let folder = tempfile::tempdir().unwrap();
    for number in 0..if is_full() { 50 } else { 6 } {
        let program = ["thread under a guard", "thread under a job", "thread under run"][number % 3];
        // The thread creates the file with this name as its last step.
        let key = folder.path().join(number.to_string()).display().to_string();
        let mut child = start(&url, &key, program, number % 2 == 0);
        wait_until("the program holds the lock", MINUTE, || entries(&locks, &key) == 1);
        drop(child.stdin.take());
        // The program's TTL is longer than this wait.
        let _guard = locks.lock(&key).wait_at_most(MINUTE).acquire().unwrap();
        assert!(Path::new(&key).exists(), "exit {number}, {program}");
        finish(child, program);
    }
}

#[test]
fn lock_stays_if_its_work_runs_until_the_very_end() {
    let (_server, url) = redis();
    let locks = blocking::connect(&url).unwrap();
    for program in ["process::exit under a guard", "endless thread with a handle", "endless thread under run"] {
        assert_eq!(exit(&locks, &url, program, program, false), [""; 0]);
        assert_eq!(entries(&locks, program), 1, "{program}");
    }
}

/// Without their own limit, the clients would each wait for their `op_timeout` of 30 s.
#[test]
fn hundred_clients_wait_together_for_a_store_that_is_down_and_a_forked_child_not_at_all() {
    let (server, url) = redis();
    let relay = Relay::to(server.port());
    let locks = blocking::connect(&url).unwrap();
    let mut child = start(&with_parameters(&relay.url(&url), "ttl=10m"), "a", "100 clients and a fork", false);
    // The store shows the last lock before its reply has passed the relay.
    assert_eq!(BufReader::new(child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap(), HAS_ITS_LOCKS);
    assert_eq!(entries(&locks, "a"), 101);
    relay.cut();
    let began = Instant::now();
    let warnings = finish(child, "100 clients and a fork");
    assert!(began.elapsed() < Duration::from_secs(25), "[delay] the exit took {:?}", began.elapsed());
    // The child would add its own.
    assert!((1..=100).contains(&warnings.len()), "{warnings:?}");
    assert!(warnings.iter().all(|warning| warning.starts_with("the process exits before")), "{warnings:?}");
}

#[test]
fn forked_child_frees_its_own_lock_but_not_its_parents() {
    let (_server, url) = redis();
    let locks = blocking::connect(&url).unwrap();
    assert_eq!(exit(&locks, &url, "a", "fork", true), [""; 0]);
    assert_eq!((entries(&locks, "a"), entries(&locks, "a/child")), (1, 0));
}

#[test]
fn client_without_its_own_thread_warns_of_what_it_leaves() {
    let (server, url) = redis();
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    let locks = blocking::connect(&url).unwrap();
    let warnings = exit(&locks, &with_parameters(&relay.url(&url), "own_thread=false"), "a", "guard", true);
    assert!(matches!(&warnings[..], [warning] if warning.contains("`close`")), "{warnings:?}");
}

#[test]
fn local_store_frees_its_locks_itself_and_is_silent() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("local:{}/locks.db?{PATIENT}", folder.path().display());
    let locks = blocking::connect(&url).unwrap();
    for url in [with_parameters(&url, "own_thread=false"), url] {
        assert_eq!(exit(&locks, &url, "a", "guard", true), [""; 0]);
        wait_until("the lock is free", MINUTE, || locks.lock("a").try_acquire().unwrap().is_some());
    }
}

#[test]
fn values_that_end_with_their_thread_make_no_subscriber_panic() {
    let (_server, url) = redis();
    let locks = blocking::connect(&url).unwrap();
    for own_thread in [true, false] {
        let url = with_parameters(&url, &format!("own_thread={own_thread}"));
        for value in ["runtime", "guard", "term", "run", "minimum hold", "blocking guard"] {
            let key = format!("{value}/{own_thread}");
            let warnings = exit(&locks, &url, &key, &format!("thread-local {value}"), true);
            let has_left_an_entry = entries(&locks, &key) > 0 && value != "minimum hold";
            assert!(!has_left_an_entry || !own_thread && !warnings.is_empty(), "{key}: {warnings:?}");
        }
    }
}

fn redis() -> (Box<dyn dlock_fixtures::TestServer>, String) {
    let (server, url) = Store::named("redis-volatile").unwrap().start();
    (server, with_parameters(&url, PATIENT))
}

fn entries(locks: &blocking::Locks, key: &str) -> usize {
    let info = locks.inspect(key).unwrap();
    info.holders.len() + info.waiters.unwrap().len()
}

fn start(url: &str, key: &str, program: &str, has_one_thread: bool) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "unclosed::main_returns", "--nocapture"]);
    command.envs([(URL, url), (KEY, key), (PROGRAM, program)]).envs(has_one_thread.then_some((CURRENT_THREAD, "1")));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Closes the program's input, waits for its exit, and returns its warnings.
fn finish(child: Child, program: &str) -> Vec<String> {
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    let panics = program.contains("panic");
    assert_eq!(output.status.code(), Some(if panics { 101 } else { 0 }), "{program}: {errors}");
    assert_eq!(errors.matches("panicked").count(), usize::from(panics), "{program}: {errors}");
    errors.lines().filter_map(|line| line.strip_prefix("WARN ")).map(str::to_owned).collect()
}

fn exit(locks: &blocking::Locks, url: &str, key: &str, program: &str, has_one_thread: bool) -> Vec<String> {
    let child = start(url, key, program, has_one_thread);
    wait_until("the program has an entry", MINUTE, || entries(locks, key) == 1);
    finish(child, program)
}

/// Runs a program until the end of its input. Without the variables, this is a test of `memory:`.
#[test]
fn main_returns() {
    let [Ok(url), Ok(key), Ok(program)] = [URL, KEY, PROGRAM].map(std::env::var) else {
        let locks = blocking::connect("memory:unclosed?own_thread=true").unwrap();
        drop(runtime().block_on(locks.as_async().lock("a").acquire()).unwrap());
        return wait_until("the lock is free", MINUTE, || entries(&locks, "a") == 0);
    };
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(PrintWarnings)).unwrap();
    match program.as_str() {
        "standby on a blocking client" => {
            std::thread::spawn(move || drop(blocking::connect(&url).unwrap().lock(key).acquire().unwrap()));
            end_of_input();
        }
        "fork" => fork_beside_a_guard(&url, &key),
        "100 clients and a fork" => hundred_clients(&url, &key),
        _ if program.starts_with("thread-local") => {
            std::thread::spawn(move || end_with_the_thread(&url, &key, &program)).join().unwrap();
        }
        _ => runtime().block_on(async { async_main(dlocks::connect(&url).await.unwrap(), key, &program).await }),
    }
}

fn runtime() -> Runtime {
    let has_one_thread = std::env::var_os(CURRENT_THREAD).is_some();
    let mut builder = if has_one_thread { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.enable_all().build().unwrap()
}

fn end_of_input() {
    std::io::read_to_string(std::io::stdin()).unwrap();
}

async fn async_main(locks: Locks, key: String, program: &str) {
    let signal = async { spawn_blocking(end_of_input).await.unwrap() };
    let lock = if program.contains("thread") { locks.lock(&key).ttl(5 * MINUTE) } else { locks.lock(&key) };
    let (started, has_started) = tokio::sync::oneshot::channel::<()>();
    let file = key.clone();
    let work = move || {
        drop(started);
        end_of_input();
        // By now, `main` has returned.
        std::thread::sleep(Duration::from_millis(200));
        std::fs::write(file, "").unwrap();
    };
    let mut candidate = None;
    match program {
        "guard" | "guard, then a panic" | "at_least" => {
            let _guard = if program == "at_least" { lock.at_least(60 * MINUTE) } else { lock }.await.unwrap();
            signal.await;
            return assert!(!program.contains("panic"), "the work has failed");
        }
        "guard, then process::exit" | "process::exit under a guard" => {
            let guard = lock.await.unwrap();
            signal.await;
            let _kept = program.contains("under").then_some(guard);
            std::process::exit(0);
        }
        "guard in a task" => {
            let guard = lock.await.unwrap();
            tokio::spawn(guard.run(|_| pending::<()>()));
        }
        "leader" | "standby candidate" => candidate = Some(locks.election(&key).spawn("here", |_| pending())),
        "running job" | "standby job" => {
            locks.job(lock).once_for("1").spawn(|_| pending::<Result<(), Error>>()).unwrap();
        }
        "standby campaign" => {
            return tokio::select! {
                term = locks.election(&key).campaign("standby") => panic!("{term:?}"),
                () = signal => {}
            };
        }
        "standby, then process::exit" => {
            tokio::spawn(async move { drop(lock.await.unwrap()) });
            signal.await;
            std::process::exit(0);
        }
        "thread under a guard" | "thread under a job" | "thread under run" => {
            let program = program.to_owned();
            tokio::spawn(async move {
                if program.ends_with("guard") {
                    let _guard = lock.await.unwrap();
                    spawn_blocking(work).await.unwrap();
                } else if program.ends_with("job") {
                    let _run = locks.job(lock).once_for("1").begin().await.unwrap();
                    spawn_blocking(work).await.unwrap();
                } else {
                    lock.run(|_| spawn_blocking(work)).await.unwrap().unwrap();
                }
            });
            let _ = has_started.await;
        }
        "endless thread with a handle" => {
            let guard = lock.await.unwrap();
            work_for_ever(guard.held());
            tokio::spawn(async move { (guard, pending::<()>().await) });
        }
        "endless thread under run" => {
            let run = lock.await.unwrap().run(async |held| (work_for_ever(held), pending::<()>().await));
            return tokio::select! {
                biased;
                ended = run => panic!("{ended:?}"),
                () = signal => {}
            };
        }
        _ => panic!("no program {program}"),
    }
    signal.await;
    drop(candidate);
}

fn work_for_ever(held: dlocks::Held) {
    std::thread::spawn(move || {
        let _held = held;
        loop {
            std::thread::park();
        }
    });
}

fn fork_beside_a_guard(url: &str, key: &str) {
    let guard = runtime().block_on(async { dlocks::connect(url).await.unwrap().lock(key).await.unwrap() });
    end_of_input();
    if let fork::Fork::Parent(child) = fork::fork().unwrap() {
        assert_eq!(fork::waitpid(child).unwrap(), 0);
    } else {
        drop(guard);
        let own = format!("{key}/child");
        drop(runtime().block_on(async { dlocks::connect(url).await.unwrap().lock(own).await.unwrap() }));
    }
    std::process::exit(0);
}

fn hundred_clients(url: &str, key: &str) {
    let mut guards = runtime().block_on(async {
        let mut guards = Vec::new();
        for _ in 0..101 {
            guards.push(dlocks::connect(url).await.unwrap().lock(key).shared().await.unwrap());
        }
        guards
    });
    eprintln!("{HAS_ITS_LOCKS}");
    end_of_input();
    // The last lock stays held, and so gets no warning.
    guards.drain(..100).for_each(drop);
    if let fork::Fork::Parent(child) = fork::fork().unwrap() {
        assert_eq!(fork::waitpid(child).unwrap(), 0);
    }
    std::process::exit(0);
}

fn end_with_the_thread(url: &str, key: &str, program: &str) {
    thread_local! {
        static VALUES: RefCell<Vec<Box<dyn Send>>> = const { RefCell::new(Vec::new()) };
    }
    // This variable is older than the subscriber's, so the thread drops it later.
    VALUES.take();
    let runtime = runtime();
    let locks = runtime.block_on(dlocks::connect(url)).unwrap();
    let lock = locks.lock(key);
    let values: Vec<Box<dyn Send>> = match program.trim_start_matches("thread-local ") {
        "runtime" => {
            let guard = runtime.block_on(lock.acquire()).unwrap();
            vec![Box::new(guard), Box::new(runtime), Box::new(locks)]
        }
        "blocking guard" => vec![Box::new(blocking::connect(url).unwrap().lock(key).acquire().unwrap())],
        value => {
            let value: Box<dyn Send> = match value {
                "guard" => Box::new(runtime.block_on(lock.acquire()).unwrap()),
                "term" => Box::new(runtime.block_on(locks.election(key).campaign("here")).unwrap()),
                "run" => Box::new(runtime.block_on(locks.job(key).once_for("1").begin()).unwrap()),
                _ => Box::new(runtime.block_on(lock.at_least(MINUTE).acquire()).unwrap()),
            };
            drop(runtime);
            vec![value]
        }
    };
    VALUES.set(values);
    tracing::info!("working");
    end_of_input();
}

struct PrintWarnings;

impl<S: Subscriber> Layer<S> for PrintWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // The usual subscriber has such a buffer, and panics if it is gone.
        thread_local! {
            static BUFFER: String = const { String::new() };
        }
        BUFFER.with(|_| ());
        if *event.metadata().level() <= Level::WARN && event.metadata().target().starts_with("dlock") {
            let mut fields = Vec::new();
            event.record(&mut |_: &_, value: &dyn std::fmt::Debug| fields.push(format!("{value:?}")));
            eprintln!("WARN {}", fields.join(" "));
        }
    }
}
