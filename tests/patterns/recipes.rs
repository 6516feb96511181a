//! Runs the examples that the guide "Recipes" shows. `testing/manual` runs its recipe for partitions.

#[allow(dead_code, reason = "the example has a `main` of its own")]
#[path = "../../examples/limited_calls.rs"]
mod limited_calls;
#[allow(dead_code, reason = "the example has a `main` of its own")]
#[path = "../../examples/warm_cache.rs"]
mod warm_cache;
#[allow(dead_code, reason = "the example has a `main` of its own")]
#[path = "../../examples/worker_ids.rs"]
mod worker_ids;

use crate::counted::{Counted, FIVE_STORES};
use crate::worker::Worker;
use dlock_fixtures::{Store, needed, wait_until};
use dlocks::Locks;
use dlocks::memory::Memory;
use futures_util::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use warm_cache::Loads;

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn guide_shows_the_code_of_the_examples() {
    let examples = [
        include_str!("../../examples/worker_ids.rs"),
        include_str!("../../examples/warm_cache.rs"),
        include_str!("../../examples/limited_calls.rs"),
    ];
    let programs: Vec<_> = include_str!("../../docs/guides/recipes.md").split("```rust\n").skip(1).collect();
    for (index, example) in examples.into_iter().enumerate() {
        let program = programs[index].split("```").next().unwrap();
        assert!(example.replace("pub(crate) ", "").contains(program), "{program}");
    }
}

/// Appends ids to a file until it loses its worker id. All processes want the same one.
pub(crate) fn write_ids(locks: &dlocks::blocking::Locks, file: &Path) {
    let mut file = std::fs::File::create(file).unwrap();
    let mut ids = worker_ids::Ids::new(locks.as_async().clone(), 1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    while runtime.block_on(ids.next()).is_err() {
        std::thread::sleep(Duration::from_millis(20));
    }
    // If the call has to claim the id again, the timeout ends this loop, which leaves the id to the successor.
    while let Ok(Ok(id)) = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(1), ids.next()).await }) {
        file.write_all(format!("{id}\n").as_bytes()).unwrap();
        std::thread::sleep(Duration::from_micros(500));
    }
}

#[test]
#[ignore = "full: each new holder of the worker id waits for seven seconds"]
fn ids_are_unique_with_clocks_a_second_apart_and_across_restarts_of_redis() {
    let (mut server, url) = Store::named("redis-volatile").unwrap().start();
    let folder = tempfile::tempdir().unwrap();
    let read = |name: &str| std::fs::read_to_string(folder.path().join(name)).unwrap_or_default();
    let start = |name: &str, clock: &str| {
        let mut command = Worker::command();
        command.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME", clock);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        let mut worker = Worker::run(command, &url);
        assert_eq!(worker.ask("ping"), "ok");
        worker.send(&format!("ids {}", folder.path().join(name).display()));
        worker
    };
    let wait_for_ids =
        |name: &str| wait_until(&format!("{name} makes ids"), LIMIT, || read(name).lines().count() > 2_000);

    let mut holder = start("a", "+1");
    wait_for_ids("a");
    // Each successor's clock is a second behind. Its predecessor releases the id, or keeps making ids after a restart.
    for (name, clock, restarts) in [("b", "+0", false), ("c", "-1", true), ("d", "-2", true)] {
        let successor = start(name, clock);
        if restarts {
            server.restart_process();
        } else {
            holder.send("close");
        }
        wait_for_ids(name);
        holder = successor;
    }
    drop(holder);

    let ids = ["a", "b", "c", "d"].map(|name| Vec::from_iter(read(name).lines().map(|id| id.parse::<u64>().unwrap())));
    let all = ids.concat();
    println!("{} ids", all.len());
    assert_eq!(BTreeSet::from_iter(&all).len(), all.len());
}

#[tokio::test]
async fn ids_arrive_although_each_call_gives_up_before_the_wait_is_over() {
    let mut ids = worker_ids::Ids::new(Locks::new(Memory::new()).unwrap(), 4);
    let began = Instant::now();
    while tokio::time::timeout(Duration::from_secs(1), async { ids.next().await.unwrap() }).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(30), "each call starts its wait again");
    }
    assert!(began.elapsed() >= Duration::from_secs(7));
}

#[tokio::test]
#[ignore = "full: waits for the recipe's limit of a minute"]
async fn callers_of_the_cache_keep_their_limit_while_the_store_is_down() {
    let (mut server, url) = Store::named("redis-volatile").unwrap().start();
    let locks = dlocks::connect(&url).await.unwrap();
    server.kill();
    let loads = Loads::default();
    let get = |_| loads.get(&locks, "price", || async { Ok(None) }, async { Ok("42".to_owned()) });
    let values = tokio::time::timeout(Duration::from_secs(90), join_all((0..200).map(get))).await.unwrap();
    assert!(values.iter().all(Result::is_err));
}

/// Lets 200 callers on these replicas miss the cache. Returns how often they have loaded the value.
async fn miss(replicas: &[Locks], key: &'static str, failures: usize) -> usize {
    let cache = Arc::new(OnceLock::new());
    let loaded = Arc::new(AtomicUsize::new(0));
    let mut callers = Vec::new();
    for locks in replicas {
        let loads = Arc::new(Loads::default());
        for _ in 0..200 / replicas.len() {
            let (locks, loads, cache, loaded) = (locks.clone(), loads.clone(), cache.clone(), loaded.clone());
            callers.push(tokio::spawn(async move {
                let load = async {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    if loaded.fetch_add(1, Ordering::SeqCst) < failures {
                        return Err("the database is down".into());
                    }
                    Ok(cache.get_or_init(|| "42".to_owned()).clone())
                };
                loads.get(&locks, key, || async { Ok(cache.get().cloned()) }, load).await
            }));
        }
    }
    let values = try_join_all(callers).await.unwrap();
    assert_eq!(values.iter().flatten().filter(|value| *value == "42").count(), 200 - failures);
    loaded.load(Ordering::SeqCst)
}

fn four_replicas() -> Vec<Locks> {
    let store = Memory::new();
    (0..4).map(|_| Locks::new(store.another_client()).unwrap()).collect()
}

#[tokio::test]
async fn cache_loads_once_and_again_after_a_failure() {
    assert_eq!(miss(&four_replicas(), "price", 0).await, 1);
    assert_eq!(miss(&four_replicas(), "price", 1).await, 2);
}

#[tokio::test]
#[ignore = "full: the number of requests depends on the machine's load"]
async fn cache_miss_takes_at_most_80_requests() {
    for store in FIVE_STORES {
        let server = Counted::start(store);
        let replicas = try_join_all((0..4).map(|_| dlocks::connect(&server.url))).await.unwrap();
        // The first miss also opens sessions and connections.
        miss(&replicas, "first", 0).await;
        for key in ["second", "third"] {
            let before = server.requests();
            assert_eq!(miss(&replicas, key, 0).await, 1);
            let requests = server.requests() - before;
            println!("{store}: {requests} requests");
            assert!((4..=80).contains(&requests), "{store}: {requests}");
        }
        join_all(replicas.iter().map(Locks::close)).await;
    }
}

#[tokio::test]
async fn busy_customer_takes_only_one_permit() {
    let replicas = four_replicas();
    let may_return = Semaphore::new(0);
    let calls = AtomicUsize::new(0);
    let stuck_call = async || {
        calls.fetch_add(1, Ordering::SeqCst);
        Ok(may_return.acquire().await.map(drop)?)
    };
    let busy = try_join_all((0..40).map(|call| limited_calls::call_gateway(&replicas[call % 4], 7, stuck_call())));
    let others = async {
        while calls.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        // Two other customers can finish only if they are in the gateway together.
        let meeting = tokio::sync::Barrier::new(2);
        let meet = async || Ok(meeting.wait().await);
        try_join_all([1, 2].map(|customer| limited_calls::call_gateway(&replicas[0], customer, meet()))).await.unwrap();
        assert_eq!(calls.load(Ordering::SeqCst), 1);
        may_return.add_permits(1);
    };
    let (busy, ()) = tokio::time::timeout(LIMIT, async { tokio::join!(busy, others) }).await.unwrap();
    assert_eq!(busy.unwrap().len(), 40);
}
