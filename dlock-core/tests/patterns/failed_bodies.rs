//! A body that fails or panics keeps its lock while its work still has `held`, but no longer than the lease (rule K9).

use crate::events;
use crate::support::{SECOND, client, eventually, expect_empty};
use dlock_core::memory::Memory;
use dlock_core::{AllHeld, Clock, Error, ErrorKind, Held, Locks, LostCause, RunState, blocking};
use futures_util::FutureExt;
use std::any::Any;
use std::future::{pending, ready};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use tokio::task::spawn_blocking;

type AppError = Box<dyn std::error::Error + Send + Sync>;

/// The calls that know an error from a success.
const FALLIBLE: &[&str] =
    &["run_fallible", "try_run_fallible", "all", "any", "scope", "inner scope", "job", "spawned job"];
const ONLY_ASYNC: &[&str] = &["candidate", "shards"];
/// For these calls, an error is an output like any other.
const PLAIN: &[&str] = &["run", "try_run", "plain all", "plain any", "plain scope", "leader"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Success,
    Error,
    Panic,
}

/// A body that passes its handle on, and then ends.
#[derive(Clone)]
struct Body {
    end: End,
    stores_handle: bool,
    stored: Arc<Mutex<Option<Held>>>,
    calls: Arc<AtomicU32>,
}

impl Body {
    fn new(end: End, stores_handle: bool) -> Self {
        Self { end, stores_handle, stored: Arc::default(), calls: Arc::default() }
    }

    fn call(&self, held: &Held) -> Result<(), Error> {
        if self.stores_handle {
            self.stored.lock().unwrap().get_or_insert_with(|| held.clone());
        }
        self.calls.fetch_add(1, Ordering::SeqCst);
        match self.end {
            End::Success => Ok(()),
            End::Error => Err(Error::new(ErrorKind::Unexpected, "the body has failed")),
            // Unlike `panic!`, this prints nothing.
            End::Panic => resume_unwind(Box::new(())),
        }
    }

    fn was_called(&self) -> bool {
        self.calls.load(Ordering::SeqCst) > 0
    }

    fn take_handle(&self) -> Held {
        self.stored.lock().unwrap().take().unwrap()
    }
}

fn manual() -> (Clock, Memory) {
    let clock = Clock::manual();
    (clock.clone(), Memory::with_clock(clock))
}

fn key_of(form: &str) -> &'static str {
    if form == "shards" { "a/dlock-shard-0" } else { "a" }
}

/// Calls the body once, and waits for its end. The result keeps a background task alive.
#[expect(clippy::future_not_send, reason = "each test runs on one thread")]
async fn run(form: &str, locks: &Locks, body: &Body) -> Box<dyn Any> {
    let own = body.clone();
    let work = move |held: Held| ready(own.call(&held));
    let of_all = |all: AllHeld| ready(body.call(all.get("a").unwrap()));
    let lock = locks.lock("a");
    let mut task: Box<dyn Any> = Box::new(());
    let call = async {
        match form {
            "run" => drop(lock.run(work).await),
            "try_run" => drop(lock.try_run(work).await),
            "plain all" => drop(locks.all(["a", "b"]).run(of_all).await),
            "plain any" => drop(locks.any([lock]).run(work).await),
            "plain scope" => drop(locks.scope().run(lock, work).await),
            "leader" => drop(locks.election("a").run("here", work).await),
            "run_fallible" => drop(lock.run_fallible(work).await),
            "try_run_fallible" => drop(lock.try_run_fallible(work).await),
            "all" => drop(locks.all(["a", "b"]).run_fallible(of_all).await),
            "any" => drop(locks.any([lock]).run_fallible(work).await),
            "scope" => drop(locks.scope().run_fallible(lock, work).await),
            "inner scope" => {
                let scope = locks.scope();
                let _outer = scope.acquire(lock.clone()).await.unwrap();
                drop(scope.run_fallible(lock, work).await);
            }
            "job" => drop(locks.job(lock).once_for("1").run(work).await),
            "spawned job" => task = Box::new(locks.job(lock).once_for("1").attempts(1).spawn(work).unwrap()),
            "candidate" => task = Box::new(locks.election("a").spawn_fallible("here", work)),
            _ => task = Box::new(locks.shards("a", 1).spawn_fallible("here", move |_, held| work(held))),
        }
    };
    let _panic = AssertUnwindSafe(Box::pin(call)).catch_unwind().await;
    // A replica of shards waits a moment for the others.
    eventually(form, async || {
        if form == "shards" && !body.was_called() {
            locks.clock().advance(SECOND / 100);
        }
        body.was_called()
    })
    .await;
    task
}

fn run_blocking(form: &str, locks: &blocking::Locks, body: &Body) {
    let own = body.clone();
    let work = move |held: Held| own.call(&held);
    let of_all = |all: AllHeld| body.call(all.get("a").unwrap());
    let lock = locks.lock("a");
    let _panic = catch_unwind(AssertUnwindSafe(|| match form {
        "run" => drop(lock.run(work)),
        "try_run" => drop(lock.try_run(work)),
        "plain all" => drop(locks.all(["a", "b"]).run(of_all)),
        "plain any" => drop(locks.any([lock]).run(work)),
        "plain scope" => drop(locks.scope().run(lock, work)),
        "leader" => drop(locks.election("a").run("here", work)),
        "run_fallible" => drop(lock.run_fallible(work)),
        "try_run_fallible" => drop(lock.try_run_fallible(work)),
        "all" => drop(locks.all(["a", "b"]).run_fallible(of_all)),
        "any" => drop(locks.any([lock]).run_fallible(work)),
        "scope" => drop(locks.scope().run_fallible(lock, work)),
        "inner scope" => {
            let scope = locks.scope();
            let _outer = scope.acquire(lock.clone()).unwrap();
            drop(scope.run_fallible(lock, work));
        }
        "job" => drop(locks.job(lock).once_for("1").run(work)),
        _ => {
            let (began, has_begun) = std::sync::mpsc::channel();
            let job = locks.job(lock).once_for("1").attempts(1).spawn(move |held| {
                began.send(()).unwrap();
                work(held)
            });
            has_begun.recv_timeout(30 * SECOND).unwrap();
            drop(job.unwrap().stop());
        }
    }));
}

/// Lets the client's tasks run, and asks the store.
async fn stays_held(memory: &Memory, key: &str) -> bool {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    client(memory).inspect(key).await.unwrap().is_held()
}

async fn expect_free(memory: &Memory, form: &str) {
    eventually(form, async || !client(memory).inspect(key_of(form)).await.unwrap().is_held()).await;
}

fn cases(forms: &[&[&'static str]], end: End) -> Vec<(&'static str, End)> {
    forms.concat().into_iter().map(|form| (form, end)).collect()
}

async fn expect_release_with_handle(memory: &Memory, form: &str, body: &Body) {
    let held = body.take_handle();
    assert_eq!(held.lost().await, LostCause::Released, "{form}");
    assert!(stays_held(memory, key_of(form)).await, "{form} after {:?}", body.end);
    drop(held);
    expect_free(memory, form).await;
}

#[tokio::test]
async fn thread_that_outlasts_a_timeout_or_half_of_a_join_loses_no_update() {
    for has_timeout in [true, false] {
        let locks = client(&Memory::with_clock(Clock::manual()));
        let counter = Arc::new(AtomicU32::new(0));
        let (read, has_read) = tokio::sync::oneshot::channel();
        let (go_on, may_go_on) = std::sync::mpsc::channel::<()>();
        let shared = counter.clone();
        let add = move |_held: Held| {
            let before = shared.load(Ordering::SeqCst);
            read.send(()).unwrap();
            let _ = may_go_on.recv();
            shared.store(before + 1, Ordering::SeqCst);
        };
        let body = async |held| {
            let thread = spawn_blocking(|| add(held));
            has_read.await?;
            if has_timeout {
                tokio::time::timeout(SECOND / 100, thread).await??;
            } else {
                tokio::try_join!(async { Ok(thread.await?) }, ready(Err::<(), AppError>("no rows".into())))?;
            }
            Ok::<_, AppError>(())
        };
        locks.lock("a").run_fallible(body).await.unwrap_err();
        let shared = counter.clone();
        let mut next = tokio::spawn(locks.lock("a").run(async move |_| shared.fetch_add(1, Ordering::SeqCst)));
        assert!(tokio::time::timeout(SECOND / 5, &mut next).await.is_err());
        drop(go_on);
        next.await.unwrap().unwrap();
        assert_eq!(counter.load(Ordering::SeqCst), 2);
    }
}

#[tokio::test]
async fn lock_of_a_failed_body_is_released_with_the_last_handle() {
    let failures = [cases(&[FALLIBLE, ONLY_ASYNC], End::Error), cases(&[FALLIBLE, ONLY_ASYNC, PLAIN], End::Panic)];
    for (form, end) in failures.concat() {
        let (_, memory) = manual();
        let locks = client(&memory);
        let body = Body::new(end, true);
        let _task = run(form, &locks, &body).await;
        if form.ends_with("all") {
            assert!(stays_held(&memory, "b").await, "{form}");
        }
        expect_release_with_handle(&memory, form, &body).await;
        if form.ends_with("job") {
            assert_eq!(locks.job("a").history().await.unwrap().runs[0].state, RunState::Failed);
        }
    }
}

#[tokio::test]
async fn task_that_awaits_the_stop_does_not_keep_the_lock_of_its_failed_work() {
    let failures = [End::Error, End::Panic].map(|end| cases(&[ONLY_ASYNC, &["spawned job"]], end));
    for (form, end) in failures.concat() {
        let (_, memory) = manual();
        let locks = client(&memory);
        let body = Body::new(end, true);
        let _task = run(form, &locks, &body).await;
        let held = body.take_handle();
        tokio::spawn(async move { held.stopping().await });
        expect_free(&memory, form).await;
    }
}

#[tokio::test]
async fn lock_of_a_failed_blocking_body_is_released_with_the_last_handle() {
    for (form, end) in [cases(&[FALLIBLE], End::Error), cases(&[FALLIBLE, PLAIN], End::Panic)].concat() {
        let (_, memory) = manual();
        let locks = blocking::Locks::new(memory.another_client()).unwrap();
        let body = Body::new(end, true);
        run_blocking(form, &locks, &body);
        expect_release_with_handle(&memory, form, &body).await;
    }
}

#[tokio::test]
async fn success_plain_return_and_failure_without_a_handle_release_at_once() {
    let with_handle = [cases(&[FALLIBLE, PLAIN, &["candidate"]], End::Success), cases(&[PLAIN], End::Error)];
    let without = [End::Error, End::Panic].map(|end| cases(&[FALLIBLE, PLAIN, ONLY_ASYNC], end));
    for (stores_handle, cases) in [(true, with_handle.concat()), (false, without.concat())] {
        for (form, end) in cases {
            let (_, memory) = manual();
            let body = Body::new(end, stores_handle);
            let _task = run(form, &client(&memory), &body).await;
            expect_free(&memory, form).await;
            if !ONLY_ASYNC.contains(&form) {
                let (_, memory) = manual();
                let body = Body::new(end, stores_handle);
                run_blocking(form, &blocking::Locks::new(memory.another_client()).unwrap(), &body);
                assert!(!client(&memory).inspect("a").await.unwrap().is_held(), "{form} after {end:?}");
            }
        }
    }
}

#[tokio::test]
async fn thread_whose_error_the_body_returns_delays_nothing() {
    let (_, memory) = manual();
    let work = |held: Held| Err::<(), AppError>(held.name().into());
    let lock = client(&memory).lock("a");
    lock.run_fallible(async |held| spawn_blocking(move || work(held)).await?).await.unwrap_err();
    assert!(memory.is_empty());
}

#[tokio::test]
async fn error_that_contains_the_handle_keeps_the_lock_until_it_is_dropped() {
    struct Failure(Option<Held>);
    impl From<Error> for Failure {
        fn from(_: Error) -> Self {
            Self(None)
        }
    }
    let (_, memory) = manual();
    let failed = client(&memory).lock("a").run_fallible(async |held| Err::<(), _>(Failure(Some(held)))).await;
    assert!(failed.as_ref().is_err_and(|failure| failure.0.is_some()));
    assert!(stays_held(&memory, "a").await);
    drop(failed);
    expect_empty(&memory).await;
}

#[tokio::test]
async fn failed_body_loses_its_minimum_hold_and_keeps_no_more_than_its_lease() {
    let (clock, memory) = manual();
    let body = Body::new(End::Error, true);
    let lock = client(&memory).lock("a").at_least(600 * SECOND);
    lock.run_fallible(async |held| body.call(&held)).await.unwrap_err();
    clock.advance(25 * SECOND);
    assert!(stays_held(&memory, "a").await);
    clock.advance(6 * SECOND);
    assert!(!stays_held(&memory, "a").await);
}

#[tokio::test]
async fn leader_that_has_stored_its_handle_is_warned_soon_after_it_resigns() {
    let (clock, memory) = manual();
    let body = Body::new(End::Success, true);
    let own = body.clone();
    let candidate = client(&memory).election("a").spawn("here", move |held| {
        own.call(&held).unwrap();
        pending()
    });
    eventually("the term", async || body.was_called()).await;
    events::take();
    candidate.resign().await.unwrap();
    clock.advance(2 * SECOND);
    assert!(stays_held(&memory, "a").await);
    assert!(events::warnings().is_empty());
    clock.advance(2 * SECOND);
    assert!(stays_held(&memory, "a").await);
    events::expect("WARN others must wait for the lock");
}
