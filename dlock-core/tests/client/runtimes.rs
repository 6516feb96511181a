//! Tests clients in programs that block, park or lack a runtime, and clients whose store is down at the start.

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, builder};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Config, Error, ErrorKind, LockKey, Locks, LostCause, Registry, blocking};
use futures_util::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

fn single_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Blocks the thread until the lock has been renewed three times. Returns `false` if the lock is lost first.
fn blocks_through_renewals(held: &dlock_core::Held) -> bool {
    (0..3).all(|_| {
        let until = held.valid_until();
        while held.is_valid() && held.valid_until() == until {
            std::thread::sleep(Duration::from_millis(5));
        }
        held.is_valid()
    })
}

#[test]
fn job_that_blocks_its_worker_keeps_its_lock() {
    let runtime = Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    let locks = runtime.block_on(async { Locks::new(Memory::new()).unwrap() });
    let job = locks.lock("a").ttl(3 * SECOND).run(async |held| {
        // The worker that runs the timers goes on with the job, and so no other worker runs them.
        tokio::time::sleep(Duration::from_millis(20)).await;
        blocks_through_renewals(&held)
    });
    assert!(runtime.block_on(runtime.spawn(job)).unwrap().unwrap());
}

#[tokio::test]
async fn client_on_its_own_thread_keeps_its_lock_while_the_only_runtime_is_blocked() {
    let built = builder(&Memory::new()).own_thread(true).build().unwrap();
    let connected = Registry::new().connect("memory:own-thread?own_thread=true").await.unwrap();
    for locks in [built, connected] {
        assert!(locks.lock("a").ttl(3 * SECOND).run(async |held| blocks_through_renewals(&held)).await.unwrap());
    }
}

#[test]
fn calls_on_a_client_whose_runtime_is_parked_end_and_name_the_cause() {
    let parked = single_thread();
    // Like a real connection, this backend needs a task on the client's runtime.
    let backend = FakeBackend::new().on(Step::ACQUISITION, |_| async { tokio::spawn(async { Ok(()) }).await.unwrap() });
    let locks = parked.block_on(async { Locks::builder(Arc::new(backend)).op_timeout(SECOND / 10).build().unwrap() });
    let errors = single_thread().block_on(async {
        let limited = locks.lock("a").wait_at_most(SECOND / 10).acquire();
        let (limited, unlimited, tried) =
            tokio::join!(limited, locks.lock("b").acquire(), locks.lock("c").try_acquire());
        [limited.unwrap_err(), unlimited.unwrap_err(), tried.unwrap_err()]
    });
    for error in errors {
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("parked or blocked"), "{error}");
    }
    // The calls leave nothing behind when the runtime runs again.
    parked.block_on(async {
        for key in ["a", "b", "c"] {
            drop(locks.lock(key).wait_at_most(20 * SECOND).acquire().await.unwrap());
        }
    });
}

#[tokio::test]
async fn task_that_is_blocked_together_with_the_runtime_goes_on_waiting() {
    let locks = builder(&Memory::new()).op_timeout(SECOND / 100).build().unwrap();
    let guard = locks.lock("a").acquire().await.unwrap();
    let mut waiting = locks.lock("a").acquire();
    assert!(crate::support::poll_once(&mut waiting).await.is_none());
    std::thread::sleep(SECOND + SECOND / 5);
    guard.release().await.unwrap();
    waiting.await.unwrap().release().await.unwrap();
}

#[test]
fn blocking_guard_frees_its_lock_before_its_drop_returns() {
    let memory = Memory::new();
    let locks = builder(&memory).prefix("p").build_blocking().unwrap();
    let guard = locks.lock("a").ttl(3 * SECOND).label("me").acquire().unwrap();
    assert!(blocks_through_renewals(&guard));
    assert!(locks.lock("a").try_acquire().unwrap().is_none());
    let error = locks.lock("a").ttl(3 * SECOND).wait_at_most(SECOND / 50).acquire().unwrap_err();
    assert_eq!((error.kind(), error.lock_info().unwrap().key.as_str()), (ErrorKind::TimedOut, "a"));
    let listed: Vec<_> = locks.list("").map(|info| info.unwrap().key.to_string()).collect();
    assert_eq!(listed, ["a"]);
    assert_eq!(guard.wait_until_lost(Duration::ZERO), None);
    drop(guard);
    assert!(memory.is_empty());
    locks.close().unwrap();
    assert_eq!(locks.lock("a").acquire().unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn blocking_threads_exclude_each_other() {
    let config = Config::new("memory:blocking".parse().unwrap());
    let clients = [(); 2].map(|()| blocking::Locks::connect_with(&Registry::new(), &config).unwrap());
    let counter = AtomicU32::new(0);
    let add = |_| {
        let before = counter.load(Ordering::SeqCst);
        std::thread::yield_now();
        counter.store(before + 1, Ordering::SeqCst);
    };
    std::thread::scope(|scope| {
        for locks in clients.iter().cycle().take(6) {
            scope.spawn(move || (0..50).for_each(|_| locks.lock("a").run(add).unwrap()));
        }
    });
    assert_eq!(counter.into_inner(), 300);
}

#[test]
fn blocking_run_reports_a_lost_lock_and_releases_after_a_panic() {
    let memory = Memory::new();
    let locks = blocking::Locks::new(memory.another_client()).unwrap();
    let broken = locks.lock("a").run(|held| assert!(locks.break_lock("a", &held.holder()).unwrap()));
    assert_eq!(broken.unwrap_err().lost_cause(), Some(LostCause::Revoked));
    let limited = locks.lock("a").max_hold(SECOND / 50).acquire().unwrap();
    assert_eq!(limited.wait_until_lost(Duration::MAX), Some(LostCause::MaxHold));
    drop(limited);
    let job = std::panic::AssertUnwindSafe(|| locks.lock("a").try_run(|_| panic!("the job fails")));
    assert!(std::panic::catch_unwind(job).is_err() && memory.is_empty());
}

#[tokio::test]
async fn blocking_client_also_works_inside_a_runtime() {
    let locks = blocking::Locks::new(Memory::new()).unwrap();
    let guard = locks.lock("a").acquire().unwrap();
    assert!(locks.as_async().lock("a").try_acquire().await.unwrap().is_none());
    guard.release().unwrap();
}

#[tokio::test]
async fn first_call_of_a_lazy_client_waits_through_an_outage() {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(1);
    let registry = Registry::new().with(Driver::new("test", &["test"], &[], |_| {
        Box::pin(async {
            if !ATTEMPTS.fetch_add(1, Ordering::SeqCst).is_multiple_of(4) {
                return Err(Error::new(ErrorKind::Unavailable, "the server is down"));
            }
            Ok(Arc::new(Memory::new()) as Arc<dyn LockBackend>)
        })
    }));
    for kind in ["lock", "all", "any", "scope"] {
        let locks = registry.connect("test:?lazy=true&wait_through_outages=true").await.unwrap();
        let lock = locks.lock("a").wait_at_most(Duration::from_secs(60));
        let done = match kind {
            "lock" => lock.run(async |_| ()).await,
            "all" => locks.all([lock]).run(async |_| ()).await,
            "any" => locks.any([lock]).run(async |_| ()).await,
            _ => locks.scope().run(lock, async |_| ()).await,
        };
        assert!(done.is_ok(), "{kind}: {done:?}");
    }
}

#[tokio::test]
async fn lazy_client_starts_while_its_store_is_down_and_connects_once() {
    static IS_UP: AtomicBool = AtomicBool::new(false);
    static CONNECTIONS: AtomicU32 = AtomicU32::new(0);
    let registry = Registry::new().with(Driver::new("test", &["test"], &[], |_| {
        Box::pin(async {
            if !IS_UP.load(Ordering::SeqCst) {
                return Err(Error::new(ErrorKind::Unavailable, "the server is down"));
            }
            CONNECTIONS.fetch_add(1, Ordering::SeqCst);
            Ok(Arc::new(Memory::new()) as Arc<dyn LockBackend>)
        })
    }));
    assert_eq!(registry.connect("test:").await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(registry.connect("test:?lazy=true&tll=1s").await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    let locks = registry.connect("test:?lazy=true").await.unwrap();
    assert_eq!(locks.capabilities(), Capabilities::BASE);
    let lock = locks.lock("a").shared();
    for error in [
        lock.acquire().await.unwrap_err(),
        lock.try_acquire().await.unwrap_err(),
        locks.inspect("a").await.unwrap_err(),
    ] {
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("is down"), "{error}");
    }
    IS_UP.store(true, Ordering::SeqCst);
    let readers = futures_util::future::try_join_all((0..10).map(|_| lock.acquire())).await.unwrap();
    assert!(readers.iter().all(|reader| reader.is_valid()));
    assert_eq!((CONNECTIONS.load(Ordering::SeqCst), locks.capabilities()), (1, Memory::CAPABILITIES));
    locks.close().await.unwrap();
}

#[test]
fn run_releases_the_lock_before_a_panic_ends_the_runtime() {
    for form in ["lock", "all", "scope"] {
        let memory = Memory::new();
        let main = || {
            single_thread().block_on(async {
                let locks = builder(&memory).build().unwrap();
                match form {
                    "lock" => locks.lock("a").run(async |_| panic!("the job failed")).await,
                    "all" => locks.all(["a", "b"]).run(async |_| panic!("the job failed")).await,
                    _ => locks.scope().run("a", async |_| panic!("the job failed")).await,
                }
            })
        };
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(main)).unwrap_err();
        assert_eq!(panic.downcast_ref(), Some(&"the job failed"));
        assert!(memory.is_empty(), "{form}");
    }
}

/// Runs `job` on a worker, and then blocks that worker until `is_done`. Returns `false` if that takes ten seconds.
fn happens_while_the_worker_is_blocked<T: Send + 'static>(
    job: impl Future<Output = T> + Send + 'static,
    is_done: impl Fn(&T) -> bool + Send + 'static,
) -> bool {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let job = async move {
        let kept = job.await;
        (0..1_000).any(|_| {
            std::thread::sleep(SECOND / 100);
            is_done(&kept)
        })
    };
    runtime.block_on(runtime.spawn(job)).unwrap()
}

#[test]
fn dropped_guard_frees_its_lock_while_its_task_blocks_the_worker() {
    let job = async {
        let memory = Memory::new();
        let locks = builder(&memory).build().unwrap();
        drop(locks.lock("a").acquire().await.unwrap());
        (memory, locks)
    };
    assert!(happens_while_the_worker_is_blocked(job, |(memory, _)| memory.is_empty()));
}

#[test]
fn dropped_attempt_frees_its_lock_while_its_task_blocks_the_worker() {
    let job = async {
        let backend = FakeBackend::new().yield_at(&[Step::TryReply]);
        let memory = backend.memory.clone();
        let locks = Locks::builder(Arc::new(backend)).build().unwrap();
        let mut attempt = Box::pin(locks.lock("a").try_acquire());
        assert!(attempt.as_mut().now_or_never().is_none());
        assert!(!memory.is_empty(), "the store has granted the lock");
        drop(attempt);
        (memory, locks)
    };
    assert!(happens_while_the_worker_is_blocked(job, |(memory, _)| memory.is_empty()));
}

#[test]
fn dropped_waiter_leaves_the_queue_while_its_task_blocks_the_worker() {
    fn has_waiter(memory: &Memory) -> bool {
        let info = memory.inspect(&LockKey::new("a").unwrap()).now_or_never().unwrap().unwrap();
        !info.waiters.unwrap().is_empty()
    }

    let job = async {
        let memory = Memory::new();
        let [one, two] = [(); 2].map(|()| builder(&memory).build().unwrap());
        let guard = one.lock("a").acquire().await.unwrap();
        let mut waiter = Box::pin(two.lock("a").acquire());
        while !has_waiter(&memory) {
            assert!(tokio::time::timeout(SECOND / 100, waiter.as_mut()).await.is_err());
        }
        drop(waiter);
        (memory, guard, two)
    };
    assert!(happens_while_the_worker_is_blocked(job, |(memory, ..)| !has_waiter(memory)));
}

#[test]
fn request_goes_on_while_the_task_that_caused_it_blocks_the_worker() {
    let job = async {
        let backend = FakeBackend::new().on(Step::ACQUISITION, |_| tokio::time::sleep(SECOND / 100).map(Ok));
        let memory = backend.memory.clone();
        let locks = Locks::new(backend).unwrap();
        let mut waiter = locks.lock("a").acquire();
        assert!((&mut waiter).now_or_never().is_none());
        (memory, waiter)
    };
    assert!(happens_while_the_worker_is_blocked(job, |(memory, _)| !memory.is_empty()));
}

#[tokio::test]
async fn success_of_a_job_after_close_reports_the_lost_lock() {
    let locks = builder(&Memory::new()).own_thread(true).build().unwrap();
    let dlock_core::JobOutcome::Ran(guard) = locks.job("a").begin().await.unwrap() else { panic!("the job is new") };
    locks.close().await.unwrap();
    // The client's thread ends meanwhile.
    tokio::time::sleep(SECOND / 5).await;
    assert_eq!(guard.succeed().await.unwrap_err().kind(), ErrorKind::LeaseLost);
}

#[test]
fn busy_runtime_is_not_called_parked() {
    let backend = FakeBackend::new().on(Step::ACQUISITION, |_| async {
        // Each request keeps the client's thread busy for a moment.
        tokio::spawn(async { std::thread::sleep(SECOND / 500) }).await.unwrap();
        Ok(())
    });
    let locks = Locks::builder(Arc::new(backend)).op_timeout(SECOND).own_thread(true).build().unwrap();
    single_thread().block_on(async {
        let tries: tokio::task::JoinSet<_> =
            (0..1_000).map(|key| locks.lock(format!("k{key}")).try_acquire()).collect();
        for error in tries.join_all().await.into_iter().filter_map(Result::err) {
            assert!(!error.to_string().contains("parked"), "{error}");
        }
    });
}

/// Returns a registry whose driver fails unless it connects on the thread of a client.
fn registry_that_needs_a_thread(own_thread: bool) -> Registry {
    let driver = Driver::new("test", &["test"], &[], |_| {
        Box::pin(async {
            match std::thread::current().name() {
                Some("dlock-client") => Ok(Arc::new(Memory::new()) as Arc<dyn LockBackend>),
                _ => Err(Error::new(ErrorKind::Unsupported, "this is the program's thread")),
            }
        })
    });
    Registry::new().with(if own_thread { driver.with_own_thread(true) } else { driver })
}

#[tokio::test]
async fn driver_sets_the_default_of_own_thread_and_the_url_overrides_it() {
    for (opts_in, url, expected) in [
        (false, "test:", false),
        (false, "test:?own_thread", true),
        (true, "test:", true),
        (true, "test:?lazy=true", true),
        (true, "test:?own_thread=false", false),
    ] {
        let call = async { registry_that_needs_a_thread(opts_in).connect(url).await?.inspect("a").await };
        assert_eq!(call.await.is_ok(), expected, "{url}, {opts_in}");
    }
}

/// With a thread of its own, the client would leave a runtime with paused time idle, and tokio would skip to each
/// timeout.
#[test]
fn client_of_the_memory_store_runs_in_the_runtime_of_its_test() {
    for (url, expected) in [("memory:inside", Some(ErrorKind::Closed)), ("memory:inside?own_thread", None)] {
        let locks = single_thread().block_on(Registry::new().connect(url)).unwrap();
        let taken = single_thread().block_on(async { locks.lock("a").try_acquire().await });
        assert_eq!(taken.err().as_ref().map(Error::kind), expected, "{url}");
    }
}

/// The clock is manual, because the system clock's timers run on another thread. tokio would skip ahead whenever a
/// hand-over waits for that thread.
#[tokio::test(start_paused = true)]
async fn memory_store_serves_a_test_with_paused_time() {
    let open = |_| async { Ok(Arc::new(Memory::with_clock(Clock::manual())) as Arc<dyn LockBackend>) };
    let registry = Registry::new().with(Driver::new("test", &["test"], &[], move |url| Box::pin(open(url))));
    let locks = registry.connect("test:?local_window=0s").await.unwrap();
    let began = tokio::time::Instant::now();
    let work = || locks.lock("a").run(|_| tokio::time::sleep(3_600 * SECOND));
    let all = futures_util::future::try_join_all((0..20).map(|_| work()));
    tokio::time::timeout(21 * 3_600 * SECOND, all).await.unwrap().unwrap();
    assert_eq!(began.elapsed().as_secs(), 20 * 3_600);
}

#[tokio::test]
async fn lazy_client_connects_again_after_a_panic() {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    let registry = Registry::new().with(Driver::new("test", &["test"], &[], |_| {
        Box::pin(async {
            assert!(HAS_PANICKED.swap(true, Ordering::SeqCst), "the OS can't spawn a thread");
            Ok(Arc::new(Memory::new()) as Arc<dyn LockBackend>)
        })
    }));
    let locks = registry.connect("test:?lazy=true").await.unwrap();
    assert_eq!(locks.inspect("a").await.unwrap_err().kind(), ErrorKind::Unexpected);
    locks.inspect("a").await.unwrap();
}

#[tokio::test]
async fn task_that_repeats_a_failing_call_lets_other_tasks_run() {
    async fn yields(call: impl AsyncFn() -> bool) -> bool {
        let other = tokio::spawn(async {});
        for _ in 0..1_000 {
            assert!(call().await, "the call fails");
        }
        other.is_finished()
    }

    let closed = Locks::new(Memory::new()).unwrap();
    closed.close().await.unwrap();
    // The second client refuses the key.
    for (locks, key) in [(closed, "a"), (Locks::new(Memory::new()).unwrap(), "")] {
        let job = locks.job(key).once_for("1");
        let results = [
            yields(async || locks.lock(key).run(async |_| ()).await.is_err()).await,
            yields(async || locks.lock(key).try_acquire().await.is_err()).await,
            yields(async || locks.election(key).campaign("here").await.is_err()).await,
            yields(async || locks.all([key]).acquire().await.is_err()).await,
            yields(async || locks.all([key]).try_acquire().await.is_err()).await,
            yields(async || locks.any([key]).acquire().await.is_err()).await,
            yields(async || locks.any([key]).try_acquire().await.is_err()).await,
            yields(async || locks.scope().acquire(key).await.is_err()).await,
            yields(async || locks.scope().try_acquire(key).await.is_err()).await,
            yields(async || job.begin().await.is_err()).await,
            yields(async || locks.inspect(key).await.is_err()).await,
        ];
        assert!(results.iter().all(|has_yielded| *has_yielded), "{key:?}: {results:?}");
    }
}
