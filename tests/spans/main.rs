//! Tests dlock's spans with a real subscriber, on Redis and etcd.
#![allow(clippy::unwrap_used)]

mod recorder;
mod status;
mod without_subscriber;

use dlock_fixtures::{PATIENT, Store, wait_until, with_parameters};
use dlocks::{Error, Held, Locks};
use recorder::{Seen, find};
use std::time::Duration;
use tokio::sync::mpsc::unbounded_channel;
use tracing::{Instrument, Level, Span, info, info_span};

const PATIENCE: Duration = Duration::from_secs(30);

/// One test's part of what the subscriber has seen.
struct Trace {
    store: &'static str,
    /// The clients' prefix, and the field `test` of the test's own spans.
    name: String,
    url: String,
}

impl Trace {
    async fn connect(&self) -> Locks {
        dlocks::connect(&self.url).await.unwrap()
    }

    fn request(&self, id: &str) -> Span {
        info_span!("request", test = self.name, id)
    }

    fn is_request(&self, span: &Seen, id: &str) -> bool {
        span.name == "request" && span.field("test") == self.name && span.field("id") == id
    }

    /// Returns the only wait of a request, after checking what all waits have in common.
    #[track_caller]
    fn wait_of(&self, id: &str, key: &str) -> Seen {
        let is_child = |span: &Seen| span.parents.first().is_some_and(|parent| self.is_request(parent, id));
        let waits = find(|span| span.name == "dlock.acquire" && is_child(span));
        let [wait] = &waits[..] else { panic!("{id}: {waits:#?}") };
        assert_eq!(wait.level, Level::INFO);
        assert_eq!(wait.field("key"), format!("{}/{key}", self.name));
        assert_eq!(wait.field("store"), self.store);
        wait.clone()
    }

    fn expect_closed(&self, id: &str) {
        let is_closed = || find(|span| self.is_request(span, id) && span.is_closed).len() == 1;
        wait_until(&format!("the span of the request {id} is closed"), PATIENCE, is_closed);
    }

    /// Checks the spans around the line that [`work`] has logged for this key.
    #[track_caller]
    fn expect_work(&self, key: &str, path: &[&str]) {
        let key = format!("{}/{key}", self.name);
        let lines = find(|event| event.field("works_on") == key);
        let [line] = &lines[..] else { panic!("{key}: {lines:#?}") };
        assert_eq!(line.path(), path, "{key}");
        let span = &line.parents[0];
        assert_eq!(span.level, Level::INFO);
        assert_eq!(["key", "store", "token"].map(|name| span.field(name)), [&key, self.store, line.field("token")]);
    }
}

fn work(held: &Held) -> Result<(), Error> {
    info!(works_on = held.key().as_str(), token = held.token().0);
    Ok(())
}

async fn work_later(held: Held) -> Result<(), Error> {
    tokio::task::yield_now().await;
    work(&held)
}

async fn on_each_store(test: &str, check: impl AsyncFn(Trace)) {
    recorder::install();
    for store in ["redis", "etcd"] {
        let (_server, url) = Store::named(store).unwrap().start();
        let name = format!("{test}-{store}");
        let url = with_parameters(&with_parameters(&url, PATIENT), &format!("prefix={name}"));
        check(Trace { store, name, url }).await;
    }
}

async fn until_queued(locks: &Locks, key: &str) {
    let queued = async {
        while locks.inspect(key).await.unwrap().waiters.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, queued).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_is_a_span_under_the_callers_with_its_outcome() {
    on_each_store("wait", async |trace| {
        let holder = trace.connect().await;
        let locks = trace.connect().await;
        let guard = holder.lock("a").acquire().await.unwrap();
        let lock = locks.lock("a");

        let waiter = tokio::spawn(lock.clone().shared().acquire().instrument(trace.request("waits")));
        until_queued(&holder, "a").await;
        assert!(!trace.wait_of("waits", "a").is_closed);

        assert!(lock.try_acquire().instrument(trace.request("tries")).await.unwrap().is_none());
        let hurried = lock.clone().wait_at_most(Duration::ZERO);
        hurried.acquire().instrument(trace.request("hurries")).await.unwrap_err();
        let dropped = lock.acquire().instrument(trace.request("leaves"));
        tokio::time::timeout(Duration::from_millis(50), dropped).await.unwrap_err();
        lock.clone().ttl(Duration::ZERO).acquire().instrument(trace.request("errs")).await.unwrap_err();
        let permit = locks.lock("b").permits(3).try_acquire().instrument(trace.request("finds")).await.unwrap();
        guard.release().await.unwrap();
        let reader = waiter.await.unwrap().unwrap();

        for (id, key, expected) in [
            ("waits", "a", ["shared", "acquired", &reader.token().to_string(), ""]),
            ("finds", "b", ["permit of 3", "acquired", &permit.unwrap().token().to_string(), ""]),
            ("tries", "a", ["exclusive", "busy", "", ""]),
            ("hurries", "a", ["exclusive", "timed_out", "", ""]),
            ("leaves", "a", ["exclusive", "cancelled", "", ""]),
            ("errs", "a", ["exclusive", "failed", "", "InvalidConfig"]),
        ] {
            trace.expect_closed(id);
            let wait = trace.wait_of(id, key);
            assert_eq!(["mode", "outcome", "token", "error.kind"].map(|name| wait.field(name)), expected, "{id}");
            assert_eq!(wait.field("otel.status_code"), if id == "errs" { "ERROR" } else { "" }, "{id}");
        }
        let is_ours = |span: &Seen| span.field("test") == trace.name;
        let lines = find(|event| event.name == "event" && event.parents.iter().any(is_ours));
        assert!(lines.is_empty(), "{lines:#?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn work_of_jobs_and_leaders_runs_in_a_span_with_the_key() {
    on_each_store("work", async |trace| {
        let locks = trace.connect().await;
        let _ran = locks.job("called").run(work_later).instrument(trace.request("job")).await.unwrap();
        trace.wait_of("job", "called");
        trace.expect_work("called", &["dlock.job", "request"]);

        locks.election("led").run("a", work_later).instrument(trace.request("term")).await.unwrap().unwrap();
        trace.wait_of("term", "led");
        trace.expect_work("led", &["dlock.term", "request"]);

        let (worked, mut has_worked) = unbounded_channel();
        let work_until_stopped = move |held: Held| {
            let worked = worked.clone();
            async move {
                worked.send(work_later(held.clone()).await).unwrap();
                held.stopping().await;
                Ok::<(), Error>(())
            }
        };
        let (job, candidate) = trace.request("spawns").in_scope(|| {
            let job = locks.job("spawned").once_for("1").spawn(work_until_stopped.clone()).unwrap();
            (job, locks.election("elected").spawn_fallible("a", work_until_stopped))
        });
        for _ in 0..2 {
            tokio::time::timeout(PATIENCE, has_worked.recv()).await.unwrap().unwrap().unwrap();
        }
        trace.expect_closed("spawns");
        trace.expect_work("spawned", &["dlock.job"]);
        trace.expect_work("elected", &["dlock.term"]);
        job.stop().await.unwrap();
        candidate.resign().await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_calls_have_the_same_spans() {
    on_each_store("blocking", async |trace| {
        let locks = dlocks::blocking::connect(&trace.url).unwrap();
        let _guard = trace.request("lock").in_scope(|| locks.lock("a").acquire()).unwrap();
        trace.expect_closed("lock");
        assert_eq!(trace.wait_of("lock", "a").field("outcome"), "acquired");

        let _ran = trace.request("job").in_scope(|| locks.job("called").run(|held| work(&held))).unwrap();
        trace.expect_work("called", &["dlock.job", "request"]);
        trace.request("term").in_scope(|| locks.election("led").run("a", |held| work(&held))).unwrap().unwrap();
        trace.expect_work("led", &["dlock.term", "request"]);

        let (worked, has_worked) = std::sync::mpsc::channel();
        let spawn = || locks.job("spawned").once_for("1").spawn(move |held| worked.send(work(&held)));
        let job = trace.request("spawns").in_scope(spawn).unwrap();
        has_worked.recv_timeout(PATIENCE).unwrap().unwrap();
        trace.expect_work("spawned", &["dlock.job"]);
        job.stop().unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn background_tasks_keep_no_span_of_a_request_open() {
    on_each_store("background", async |trace| {
        // This request connects, opens the session, and starts the renewals.
        let holder = dlocks::connect(&with_parameters(&trace.url, "lazy=true")).await.unwrap();
        let guard = holder.lock("a").acquire().instrument(trace.request("holds")).await.unwrap();
        trace.expect_closed("holds");
        assert_eq!(trace.wait_of("holds", "a").field("outcome"), "acquired");

        // This request starts the client's wait in the store, which a second task takes over.
        let locks = trace.connect().await;
        let first = tokio::spawn(locks.lock("a").acquire().instrument(trace.request("leaves")));
        until_queued(&holder, "a").await;
        let mut second = locks.lock("a").acquire();
        assert!(futures_util::poll!((&mut second).instrument(trace.request("stays"))).is_pending());
        first.abort();
        trace.expect_closed("leaves");

        // The finished future still exists.
        guard.release().await.unwrap();
        let _guard = (&mut second).await.unwrap();
        trace.expect_closed("stays");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_span_has_the_password_or_the_label() {
    on_each_store("secrets", async |trace| {
        let url = with_parameters(&trace.url.replacen("://", "://app:hunter2@", 1), "lazy=true");
        let locks = dlocks::connect(&url).await.unwrap();
        // Redis refuses the user, and etcd needs none.
        let _either = locks.lock("a").label("hunter2").acquire().instrument(trace.request("logs in")).await;
        assert_ne!(trace.wait_of("logs in", "a").field("outcome"), "");
        let leaks = find(|seen| seen.fields.values().any(|value| value.contains("hunter2")));
        assert!(leaks.is_empty(), "{leaks:#?}");
    })
    .await;
}
