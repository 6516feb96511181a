//! Jobs whose archives have many pages, on a distant server.

use crate::support::backend;
use dlock_core::backend::LockBackend;
use dlock_core::memory::Memory;
use dlock_core::{LockKey, Locks, Registry, StoreMove, StoreUrl};
use dlock_fixtures::{MeteredRelay, PATIENT, ZooKeeperServer};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use std::time::Duration;

async fn notes_of(backend: &dyn LockBackend, prefix: &str) -> Vec<(LockKey, String)> {
    backend.notes().unwrap().list_notes(prefix).try_collect().await.unwrap()
}

/// Stores jobs with 365 successful ids each. Returns the number of their notes.
async fn store_jobs(server: &ZooKeeperServer, count: usize) -> usize {
    let memory = Memory::new();
    let job = Locks::new(memory.clone()).unwrap().job("job");
    for day in 0..365 {
        let _ran = job.clone().once_for(day.to_string()).run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
    }
    let notes = notes_of(&memory, "").await;
    let backend = backend(server).await;
    for number in 0..count {
        let write = async |(name, text): &(LockKey, String)| {
            let name = LockKey::new(format!("daily/{number}-{name}")).unwrap();
            backend.notes().unwrap().swap_note(&name, None, text).await
        };
        try_join_all(notes.iter().map(write)).await.unwrap();
    }
    count * notes.len()
}

async fn jobs_are_listed_and_moved(count: usize, parameters: &str) {
    let server = ZooKeeperServer::start();
    let notes = store_jobs(&server, count).await;
    let relay = MeteredRelay::new(Duration::from_millis(20));
    let registry = Registry::new().with(dlock_zk::driver());
    let old: StoreUrl = format!("{}?{parameters}", relay.url(&server.url(), server.port())).parse().unwrap();
    let name = format!("zk-many-ids-{count}");
    let new = Memory::named(&name);
    let plan = StoreMove::prepare(&registry, &old, &format!("memory:{name}").parse().unwrap()).await.unwrap();
    for url in [&old, plan.both()] {
        let locks = registry.connect_with(&dlock_core::Config::new(url.clone())).await.unwrap();
        let before = relay.round_trips();
        let began = std::time::Instant::now();
        assert_eq!(locks.jobs("").try_collect::<Vec<_>>().await.unwrap().len(), count);
        let round_trips = relay.round_trips() - before;
        println!("{count} jobs with {notes} notes: {round_trips} round trips in {:?}", began.elapsed());
        assert!(round_trips < 12, "{round_trips} round trips");
        locks.close().await.unwrap();
    }
    let _switch = plan.switch().await.unwrap();
    assert_eq!(notes_of(&new, "daily/").await.len(), notes);
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_skips_the_archives_and_a_move_copies_them() {
    jobs_are_listed_and_moved(10, PATIENT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: moves 19,000 notes"]
async fn hundred_jobs_with_a_year_of_ids_need_no_longer_op_timeout() {
    jobs_are_listed_and_moved(100, "op_timeout=5s").await;
}
