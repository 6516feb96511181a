//! A program whose `main` returns without `close` has either left nothing in the store, or has warned.

use dlock_fixtures::{PATIENT, Relay, Store, is_full, wait_until, with_parameters};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

const URL: &str = "DLOCK_UNCLOSED_URL";
const KEY: &str = "DLOCK_UNCLOSED_KEY";
/// Some of the words `standby`, `close`, `fork` and `current_thread`; or `thread_local`.
const SHAPE: &str = "DLOCK_UNCLOSED_SHAPE";
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn on_etcd() {
    exits_warn_of_what_they_leave("etcd");
}

#[test]
fn on_redis() {
    exits_warn_of_what_they_leave("redis-volatile");
}

#[test]
fn local_store_frees_its_locks_itself_and_is_silent() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("local:{}/locks.db?{PATIENT}", folder.path().display());
    let locks = dlocks::blocking::connect(&url).unwrap();
    for program in ["guard", "standby"] {
        assert_eq!(exit(&locks, &url, program, &format!("{program} current_thread")).warnings, [""; 0]);
        wait_until("the lock is free", MINUTE, || locks.lock(program).try_acquire().unwrap().is_some());
    }
}

#[test]
fn forked_child_is_silent() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let locks = dlocks::blocking::connect(&url).unwrap();
    let Exit { has_left_an_entry, warnings } = exit(&locks, &url, "a", "fork");
    assert_eq!((has_left_an_entry, warnings), (false, vec![]));
}

#[test]
fn runtime_that_ends_with_its_thread_makes_no_subscriber_panic() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let locks = dlocks::blocking::connect(&url).unwrap();
    assert_eq!(exit(&locks, &url, "a", "thread_local").warnings, [""; 0]);
}

fn exits_warn_of_what_they_leave(store: &str) {
    let (server, url) = Store::named(store).unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let relay = Relay::slow(server.port(), Duration::from_millis(20));
    let locks = dlocks::blocking::connect(&url).unwrap();
    for program in ["guard", "standby", "guard close", "standby close"] {
        let exits = if is_full() { 200 } else { 6 };
        let mut entries = 0;
        let mut warned = 0;
        for number in 0..exits {
            let url = if number % 6 < 3 { relay.url(&url) } else { url.clone() };
            let (url, runtime) = match number % 3 {
                0 => (url, "multi_thread"),
                1 => (url, "current_thread"),
                _ => (with_parameters(&url, "own_thread=true"), "own_thread"),
            };
            let key = format!("{}/{number}", program.replace(' ', "-"));
            let Exit { has_left_an_entry, warnings } = exit(&locks, &url, &key, &format!("{program} {runtime}"));
            let is_right = match &warnings[..] {
                [] => !has_left_an_entry,
                [warning] => !program.contains("close") && warning.contains(&key) && warning.contains("`close`"),
                _ => false,
            };
            assert!(is_right, "{key}, {runtime}: has left an entry: {has_left_an_entry}; {warnings:?}");
            entries += usize::from(has_left_an_entry);
            warned += warnings.len();
        }
        println!("{store}, {program}: of {exits} exits, {entries} have left an entry, and {warned} have warned");
        assert!(warned > 0 || program.contains("close"), "no exit came early enough to test the warning");
    }
}

struct Exit {
    has_left_an_entry: bool,
    warnings: Vec<String>,
}

fn exit(locks: &dlocks::blocking::Locks, url: &str, key: &str, shape: &str) -> Exit {
    let leader = shape.contains("standby").then(|| locks.election(key).campaign("leader").unwrap());
    let entries = || {
        let info = locks.inspect(key).unwrap();
        info.holders.len() + info.waiters.unwrap().len() - usize::from(leader.is_some())
    };
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "unclosed::main_returns", "--nocapture"]).envs([(URL, url), (KEY, key), (SHAPE, shape)]);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the program has an entry", MINUTE, || entries() == 1);
    // This closes the program's input.
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned).collect();
    Exit { has_left_an_entry: entries() > 0, warnings }
}

/// Holds a guard or stands by until the end of its input. Without the variables, this is a test of `memory:`.
#[test]
fn main_returns() {
    let [Ok(url), Ok(key), Ok(shape)] = [URL, KEY, SHAPE].map(std::env::var) else {
        let locks = dlocks::blocking::connect("memory:unclosed").unwrap();
        run_main("memory:unclosed", "a", "guard close", || ());
        return assert!(!locks.inspect("a").unwrap().is_held());
    };
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(PrintWarnings)).unwrap();
    let wait = || drop(std::io::read_to_string(std::io::stdin()).unwrap());
    match shape.as_str() {
        "fork" => fork_during_a_release(&url, &key, wait),
        "thread_local" => std::thread::spawn(move || end_with_the_thread(&url, &key, wait)).join().unwrap(),
        _ => run_main(&url, &key, &shape, wait),
    }
    std::process::exit(0);
}

fn run_main(url: &str, key: &str, shape: &str, wait: fn()) {
    let mut builder =
        if shape.contains("current_thread") { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.enable_all().build().unwrap().block_on(async {
        let locks = dlocks::connect(url).await.unwrap();
        let signal = tokio::task::spawn_blocking(wait);
        let _guard = if shape.contains("standby") {
            tokio::select! {
                term = locks.election(key).campaign("standby") => panic!("{term:?}"),
                _ = signal => None,
            }
        } else {
            let guard = locks.lock(key).acquire().await.unwrap();
            signal.await.unwrap();
            Some(guard)
        };
        if shape.contains("close") {
            locks.close().await.unwrap();
        }
    });
}

/// The child ends the runtime with the unfinished release, which the parent then finishes.
fn fork_during_a_release(url: &str, key: &str, wait: fn()) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let locks = runtime.block_on(dlocks::connect(url)).unwrap();
    let guard = runtime.block_on(locks.lock(key).acquire()).unwrap();
    wait();
    drop(guard);
    if let fork::Fork::Parent(child) = fork::fork().unwrap() {
        assert_eq!(fork::waitpid(child).unwrap(), 0);
        runtime.block_on(locks.close()).unwrap();
    }
}

fn end_with_the_thread(url: &str, key: &str, wait: fn()) {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().unwrap();
    }
    RUNTIME.with(|runtime| {
        let locks = runtime.block_on(dlocks::connect(url)).unwrap();
        let _guard = runtime.block_on(locks.lock(key).acquire()).unwrap();
        tracing::info!("working");
        wait();
    });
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
            eprintln!("{}", fields.join(" "));
        }
    }
}
