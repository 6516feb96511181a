//! A client without a thread of its own warns once if its runtime ends before a release or a withdrawal.

use crate::events;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, expect_empty, poll_once, queued};
use dlock_core::memory::Memory;
use dlock_core::{Error, LockBackend, Locks, blocking};
use futures_util::FutureExt;
use std::future::pending;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

fn runtime() -> Runtime {
    events::take();
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Unlike [`Memory`], this backend does not say that its locks end with the process.
fn remote(memory: &Memory) -> FakeBackend {
    FakeBackend::over(memory).yield_at(Step::ACQUISITION)
}

/// What a program has begun when its `main` returns. Another process holds the lock `a`, and `b` and `c` are free.
#[derive(Clone, Copy, Debug)]
enum Unfinished {
    Guards,
    GuardInATask,
    DroppedRelease,
    DroppedTry,
    Campaign,
    Candidate,
    WaiterInATask,
    StandbyJob,
    RunningJob,
}

const ALL: [Unfinished; 9] = [
    Unfinished::Guards,
    Unfinished::GuardInATask,
    Unfinished::DroppedRelease,
    Unfinished::DroppedTry,
    Unfinished::Campaign,
    Unfinished::Candidate,
    Unfinished::WaiterInATask,
    Unfinished::StandbyJob,
    Unfinished::RunningJob,
];

impl Unfinished {
    /// Returns what `main` drops last.
    async fn begin(self, locks: &Locks) -> Box<dyn Send> {
        match self {
            Self::Guards => return Box::new(locks.all(["b", "c"]).acquire().await.unwrap()),
            Self::GuardInATask => {
                let guard = locks.lock("b").acquire().await.unwrap();
                tokio::spawn(pending().map(|()| drop(guard)));
            }
            Self::DroppedRelease => drop(locks.lock("b").acquire().await.unwrap().release()),
            Self::DroppedTry => assert!(poll_once(&mut locks.lock("b").try_acquire()).await.is_none()),
            Self::Campaign => tokio::select! {
                term = locks.election("a").campaign("here") => panic!("{term:?}"),
                () = queued(locks, 1) => {}
            },
            Self::Candidate => {
                let candidate = locks.election("a").spawn("here", |_| pending());
                queued(locks, 1).await;
                return Box::new(candidate);
            }
            Self::WaiterInATask => {
                tokio::spawn(locks.lock("a").acquire());
                queued(locks, 1).await;
            }
            Self::StandbyJob => {
                locks.job("a").once_for("1").spawn(async |_| Ok::<_, Error>(())).unwrap();
                queued(locks, 1).await;
            }
            Self::RunningJob => return Box::new(locks.job("b").once_for("1").begin().await.unwrap()),
        }
        Box::new(())
    }

    fn key(self) -> &'static str {
        match self {
            Self::Campaign | Self::Candidate | Self::WaiterInATask | Self::StandbyJob => "a",
            Self::Guards => "",
            _ => "b",
        }
    }

    /// Runs the program, and returns its warnings.
    fn exit<B: LockBackend>(self, backend: impl FnOnce(&Memory) -> B, closes: bool) -> Vec<String> {
        let memory = Memory::new();
        let other = blocking::Locks::new(memory.another_client()).unwrap();
        let _leader = other.lock("a").acquire().unwrap();
        warnings_of(|| {
            runtime().block_on(async {
                let locks = Locks::new(backend(&memory)).unwrap();
                let _last = self.begin(&locks).await;
                if closes {
                    locks.close().await.unwrap();
                }
            });
        })
    }
}

fn warnings_of(program: impl FnOnce()) -> Vec<String> {
    events::of_all_threads(program).into_iter().filter(|warning| warning.contains("runtime has ended")).collect()
}

#[track_caller]
fn expect_one(warnings: &[String], key: &str, what: &str) {
    let [warning] = warnings else { panic!("{what}: {warnings:?}") };
    let words = ["others may wait until the lease expires", "`close`", &format!("key={key}")];
    assert!(words.iter().all(|words| warning.contains(words)), "{what}: {warning}");
}

#[test]
fn end_of_the_runtime_warns_once() {
    for program in ALL {
        expect_one(&program.exit(remote, false), program.key(), &format!("{program:?}"));
    }
}

#[test]
fn closed_client_is_silent() {
    for program in ALL {
        assert_eq!(program.exit(remote, true), [""; 0], "{program:?}");
    }
}

#[test]
fn memory_store_is_silent() {
    for program in [Unfinished::Guards, Unfinished::GuardInATask, Unfinished::Campaign, Unfinished::Candidate] {
        assert_eq!(program.exit(Memory::another_client, false), [""; 0], "{program:?}");
    }
}

#[test]
fn finished_calls_are_silent_without_close() {
    let memory = Memory::new();
    let other = blocking::Locks::new(memory.another_client()).unwrap();
    let _leader = other.lock("a").acquire().unwrap();
    runtime().block_on(async {
        let locks = Locks::new(remote(&memory)).unwrap();
        drop(locks.lock("b").acquire().await.unwrap());
        locks.lock("b").run(async |_| ()).await.unwrap();
        assert!(locks.lock("a").try_acquire().await.unwrap().is_none());
        let candidate = locks.election("a").spawn("here", |_| pending());
        queued(&locks, 1).await;
        candidate.resign().await.unwrap();
    });
    let locks = blocking::Locks::new(remote(&memory)).unwrap();
    drop((locks.lock("b").acquire().unwrap(), locks));
    assert_eq!(events::warnings(), [""; 0]);
}

#[test]
fn guard_that_outlives_its_runtime_warns_unless_its_lease_has_expired() {
    for (age, expected) in [(SECOND, 1), (60 * SECOND, 0)] {
        let clock = dlock_core::Clock::manual();
        let memory = Memory::with_clock(clock.clone());
        let guard = runtime().block_on(async { Locks::new(remote(&memory)).unwrap().lock("b").acquire().await });
        clock.advance(age);
        assert_eq!(warnings_of(|| drop(guard.unwrap())).len(), expected, "{age:?}");
    }
}

#[test]
fn client_on_its_own_thread_outlives_the_runtime_that_has_created_it() {
    for program in [Unfinished::Guards, Unfinished::DroppedTry, Unfinished::Campaign, Unfinished::WaiterInATask] {
        let memory = Memory::new();
        let other = blocking::Locks::new(memory.another_client()).unwrap();
        let leader = other.lock("a").acquire().unwrap();
        let warnings = warnings_of(|| {
            runtime().block_on(async {
                let locks = Locks::builder(Arc::new(remote(&memory))).own_thread(true).build().unwrap();
                drop(program.begin(&locks).await);
            });
            drop(leader);
            runtime().block_on(expect_empty(&memory));
        });
        assert_eq!(warnings, [""; 0], "{program:?}");
    }
}

#[test]
fn lock_of_a_task_that_its_runtime_drops_stays_until_close() {
    let memory = Memory::with_clock(dlock_core::Clock::manual());
    let locks = blocking::Locks::new(memory.another_client()).unwrap();
    drop(runtime().block_on(Unfinished::GuardInATask.begin(locks.as_async())));
    assert!(locks.lock("b").try_acquire().unwrap().is_none());
    locks.close().unwrap();
    assert!(memory.is_empty());
}
