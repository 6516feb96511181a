//! Runs the example `shards` in real processes, which join, leave and are killed.

#[allow(dead_code, reason = "the example has a `main` of its own")]
#[path = "../../examples/shards.rs"]
mod example;

use crate::worker::Worker;
use dlock_fixtures::{PATIENT, Store, wait_until, with_parameters};
use dlocks::blocking::Locks;
use example::SHARDS;
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tokio::runtime::Runtime;

/// The runtime of this process's replica.
static REPLICA: Mutex<Option<Runtime>> = Mutex::new(None);

/// The kernel frees a file's lock when the work is dropped or killed, so it shows a second owner without dlock's help.
async fn own(file: PathBuf) -> std::io::Result<()> {
    let owned = File::create(&file)?;
    if flock(&owned, FlockOperation::NonBlockingLockExclusive).is_err() {
        File::create(file.with_extension("had-two-owners"))?;
    }
    std::future::pending().await
}

pub(crate) fn join(locks: &Locks, name: &str, folder: &Path) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let folder = folder.to_owned();
    let work = move |shard: usize, _| own(folder.join(shard.to_string()));
    runtime.spawn(example::own_shards(locks.as_async().clone(), name.to_owned(), work));
    *REPLICA.lock().unwrap() = Some(runtime);
}

pub(crate) fn leave(locks: &Locks) {
    drop(REPLICA.lock().unwrap().take());
    locks.close().unwrap();
}

#[test]
#[ignore = "full: waits for the leases of killed replicas"]
fn shards_have_one_owner_and_even_shares_while_replicas_come_and_go() {
    for store in ["redis-volatile", "etcd"] {
        let (_server, url) = Store::named(store).unwrap().start();
        let url = with_parameters(&with_parameters(&url, PATIENT), "ttl=6s");
        let folder = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let observer = runtime.block_on(dlocks::connect(&url)).unwrap();
        let mut replicas = BTreeMap::new();
        for step in ["join a", "join b c d e", "leave b", "kill a c", "join f", "leave d e"] {
            let (action, names) = step.split_once(' ').unwrap();
            for name in names.split(' ') {
                if action == "join" {
                    let mut replica = Worker::start(&url);
                    assert_eq!(replica.ask(&format!("join {name} {}", folder.path().display())), "ok");
                    replicas.insert(name, replica);
                } else {
                    let mut killed_when_dropped = replicas.remove(name).unwrap();
                    assert!(action == "kill" || killed_when_dropped.ask("leave") == "ok");
                }
            }
            wait_until(&format!("the shares on {store} are even after: {step}"), Duration::from_secs(60), || {
                std::thread::sleep(Duration::from_millis(200));
                let shares = runtime.block_on(example::shares(&observer)).unwrap();
                let even = SHARDS / replicas.len()..=SHARDS.div_ceil(replicas.len());
                shares.keys().eq(replicas.keys())
                    && shares.values().sum::<usize>() == SHARDS
                    && shares.values().all(|share| even.contains(share))
            });
        }
        let files: Vec<_> = folder.path().read_dir().unwrap().map(|file| file.unwrap().file_name()).collect();
        assert_eq!(files.len(), SHARDS, "on {store}: {files:?}");
    }
}
