//! By default, a client has a thread of its own. It also outlasts a time in which no further thread can start.

use dlock_fixtures::{PATIENT, Relay, Store, wait_until, with_parameters};
use dlocks::{ErrorKind, Held, LockKey, Locks, LostCause, blocking};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Blocks the thread until the lock has been renewed twice. Returns `false` if the lock is lost first.
fn blocks_through_renewals(held: &Held) -> bool {
    (0..2).all(|_| {
        let until = held.valid_until();
        wait_until("a renewal or a loss", MINUTE, || !held.is_valid() || held.valid_until() != until);
        held.is_valid()
    })
}

#[test]
fn blocked_runtime_loses_no_lock() {
    super::on_each_store(|url| {
        one_thread().block_on(async {
            let lock = dlocks::connect(url).await.unwrap().lock("a").ttl(3 * SECOND);
            assert!(lock.run(async |held| blocks_through_renewals(&held)).await.unwrap(), "{url}");
        });
    });
}

#[test]
fn leader_that_is_spawned_outside_the_runtime_works_where_the_program_has_connected() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let runtime = Runtime::new().unwrap();
    let locks = runtime.block_on(dlocks::connect(&with_parameters(&url, "ttl=3s"))).unwrap();
    let (report, reported) = std::sync::mpsc::channel();
    let _candidate = locks.election("k").spawn("me", move |held| {
        let report = report.clone();
        async move { report.send(tokio::task::block_in_place(|| blocks_through_renewals(&held))).unwrap() }
    });
    assert_eq!(reported.recv_timeout(MINUTE), Ok(true));
}

#[tokio::test]
async fn blocked_runtime_loses_its_lock_with_own_thread_off() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let locks = dlocks::connect(&with_parameters(&url, "own_thread=false")).await.unwrap();
    let guard = locks.lock("a").ttl(SECOND).await.unwrap();
    assert!(!blocks_through_renewals(&guard));
}

#[tokio::test]
async fn max_hold_ends_the_hold_of_a_blocked_runtime() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let locks = dlocks::connect(&url).await.unwrap();
    let stuck = locks.lock("a").ttl(3 * SECOND).max_hold(SECOND / 10).await.unwrap();
    let _next = blocking::connect(&url).unwrap().lock("a").wait_at_most(MINUTE).acquire().unwrap();
    assert_eq!(stuck.lost_cause(), Some(LostCause::MaxHold));
}

#[test]
fn client_serves_a_new_runtime_for_each_call() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let shared = one_thread().block_on(dlocks::connect(&url)).unwrap();
    for call in 0..20 {
        one_thread().block_on(async {
            let locks = if call % 2 == 0 { shared.clone() } else { dlocks::connect(&url).await.unwrap() };
            // The TTL is longer than the next call's wait.
            let _guard = locks.lock("a").ttl(5 * MINUTE).wait_at_most(MINUTE).await.unwrap();
        });
    }
}

#[tokio::test]
async fn backend_outlives_its_client() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let backend = dlocks::connect(&with_parameters(&url, PATIENT)).await.unwrap().backend().clone();
    for _ in 0..50 {
        assert!(!backend.inspect(&LockKey::new("a").unwrap()).await.unwrap().is_held());
    }
    Locks::builder(backend).build().unwrap().lock("a").run(async |_| ()).await.unwrap();
}

#[tokio::test]
async fn thread_local_subscriber_gets_the_events_of_the_clients_thread() {
    #[derive(Clone, Default)]
    struct Threads(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Threads {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            if *event.metadata().level() == tracing::Level::WARN {
                self.0.lock().unwrap().extend(std::thread::current().name().map(str::to_owned));
            }
        }
    }

    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let threads = Threads::default();
    // With a single subscriber, `tracing` would let the first thread that reaches an event decide for all.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry().with(threads.clone()));
    let locks = dlocks::connect(&url).await.unwrap();
    let guard = locks.lock("a").ttl(3 * SECOND).await.unwrap();
    assert!(locks.break_lock("a", &guard.holder()).await.unwrap());
    wait_until("the warning of the loss", MINUTE, || threads.0.lock().unwrap().contains(&"dlock-client".to_owned()));
}

#[tokio::test]
async fn close_waits_for_all_releases_that_a_distant_store_works_off() {
    let (server, url) = Store::named("redis-volatile").unwrap().start();
    let relay = Relay::to(server.port());
    // Without a fixed limit, it takes 6,000 releases and the default `op_timeout` to outlast that time.
    let (count, parameters) =
        if dlock_fixtures::is_full() { (6_000, "ttl=5m") } else { (130, "in_flight=8&op_timeout=3s") };
    let locks = dlocks::connect(&with_parameters(&relay.url(&url), parameters)).await.unwrap();
    let mut guards = Vec::new();
    for key in 0..count {
        guards.push(locks.lock(key.to_string()).await.unwrap());
    }
    relay.disturb(dlock_fixtures::Disturbance { delay: Duration::from_millis(150), ..Default::default() });
    drop(guards);
    locks.close().await.unwrap();
    assert_eq!(blocking::connect(&url).unwrap().list("").count(), 0);
}

/// The thread of a closed client ends, and the client's calls must not notice that.
#[test]
fn closed_client_still_answers() {
    super::on_each_store(|url| {
        let locks = blocking::connect(url).unwrap();
        let capabilities = locks.capabilities();
        let guard = locks.lock("a").acquire().unwrap();
        locks.close().unwrap();
        // The thread ends within the first calls.
        for _ in 0..20 {
            assert_eq!(locks.lock("b").try_acquire().unwrap_err().kind(), ErrorKind::Closed);
            assert_eq!(locks.job("c").history().unwrap_err().kind(), ErrorKind::Closed);
            locks.close().unwrap();
            one_thread().block_on(locks.as_async().close()).unwrap();
        }
        assert_eq!(locks.as_async().backend().capabilities().ttl.max, capabilities.ttl.max);
        assert!(!guard.is_valid());
        assert_eq!(guard.release().unwrap_err().kind(), ErrorKind::LeaseLost);
    });
}

#[tokio::test]
async fn close_fails_if_it_leaves_the_locks_of_dropped_guards() {
    let (server, url) = Store::named("redis-volatile").unwrap().start();
    let relay = Relay::to(server.port());
    let locks = dlocks::connect(&with_parameters(&relay.url(&url), "op_timeout=2s&ttl=5m")).await.unwrap();
    let guard = locks.all(["a", "b", "c"]).acquire().await.unwrap();
    relay.cut();
    drop(guard);
    let error = locks.close().await.unwrap_err();
    assert!(error.to_string().contains("release of 3 locks"), "{error}");
}

#[cfg(target_os = "linux")]
mod thread_limit {
    use super::*;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    const URL: &str = "DLOCK_THREAD_LIMIT_URL";
    /// The limit does not apply to root.
    const NOBODY: u32 = 65_534;

    #[test]
    fn client_on_the_programs_runtime_recovers() {
        recovers("own_thread=false");
    }

    #[test]
    #[ignore = "full: tokio keeps the thread of the first name lookup for ten seconds"]
    fn client_on_its_own_thread_recovers() {
        recovers("own_thread=true");
    }

    fn recovers(parameter: &str) {
        for store in ["redis-volatile", "etcd"] {
            let (server, url) = Store::named(store).unwrap().start();
            let relay = Relay::to(server.port());
            let url = relay.url(&url).replace("127.0.0.1", "localhost");
            // Unlike the program's path, this link leads through no folder that the user may be unable to enter.
            let mut command = Command::new("/proc/self/exe");
            command.args(["--exact", "threads::thread_limit::program", "--nocapture"]).current_dir("/");
            command.env(URL, with_parameters(&url, &format!("op_timeout=2s&{parameter}")));
            if rustix::process::geteuid().is_root() {
                command.uid(NOBODY);
            }
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
            assert_eq!(lines.next().unwrap(), "at the limit");
            relay.forget_connections();
            writeln!(child.stdin.take().unwrap()).unwrap();
            let output: Vec<_> = lines.collect();
            assert!(child.wait().unwrap().success(), "{store}: {output:#?}");
        }
    }

    /// Loses its connection while it can start no thread. Without the variable, this is a test of `memory:`.
    #[test]
    fn program() {
        let Ok(url) = std::env::var(URL) else {
            return assert!(!blocking::connect("memory:").unwrap().inspect("limit").unwrap().is_held());
        };
        let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
        let runtime = Builder::new_current_thread().enable_all().thread_keep_alive(Duration::ZERO).build().unwrap();
        // The timer's thread stays.
        runtime.block_on(dlocks::Clock::system().sleep(SECOND / 100));
        let lasting = threads() + usize::from(url.contains("own_thread=true"));
        let locks = runtime.block_on(dlocks::connect(&url)).unwrap();
        let works = || runtime.block_on(locks.lock("a").wait_at_most(10 * SECOND).run(async |_| ())).is_ok();
        wait_until("the first call works", MINUTE, works);
        wait_until("the thread of the name lookup has ended", MINUTE, || threads() == lasting);

        let (panicked, has_panicked) = std::sync::mpsc::channel();
        let usual_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let _ = panicked.send(());
            usual_hook(panic);
        }));
        let usual = getrlimit(Resource::Nproc);
        setrlimit(Resource::Nproc, Rlimit { current: Some(0), ..usual }).unwrap();
        eprintln!("at the limit");
        std::io::stdin().read_line(&mut String::new()).unwrap();
        wait_until("tokio panics in a name lookup", MINUTE, || {
            let _unavailable = runtime.block_on(locks.inspect("a"));
            has_panicked.try_recv().is_ok()
        });
        setrlimit(Resource::Nproc, usual).unwrap();
        wait_until("the client has recovered", MINUTE, works);
    }
}
