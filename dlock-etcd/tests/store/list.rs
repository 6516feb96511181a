//! Tests that `list` returns every lock, even if there are many, and how notes are stored.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::LockBackend;
use dlock_core::{HolderId, LockInfo, Locks};
use dlock_etcd::EtcdBackend;
use dlock_fixtures::EtcdServer;
use etcd_client::{Client, Txn, TxnOp};
use futures_util::TryStreamExt;
use std::collections::BTreeMap;

#[tokio::test(flavor = "multi_thread")]
async fn each_lock_is_listed_once_with_its_whole_queue() {
    let server = EtcdServer::start();
    let mut names: Vec<_> = (0..1_300).map(|number| format!("dlock/l{number:04}/x-{}", HolderId::random())).collect();
    // Add a lock with a long queue, and some keys that belong to no lock.
    names.extend((0..1_200).map(|_| format!("dlock/l0600%2Flong/s-{}", HolderId::random())));
    names.extend(["dlock/stray", "dlock/.withdrawn/1", "dlock/l0700%2f/x-1", "elsewhere/a/x-1"].map(str::to_owned));
    let mut raw = Client::connect([format!("127.0.0.1:{}", server.port())], None).await.unwrap();
    for names in names.chunks(100) {
        let puts: Vec<_> = names.iter().map(|name| TxnOp::put(name.as_str(), "", None)).collect();
        raw.txn(Txn::new().and_then(puts)).await.unwrap();
    }
    let locks = Locks::new(EtcdBackend::connect(&server.url().parse().unwrap()).await.unwrap()).unwrap();
    let listed: Vec<LockInfo> = locks.list("").try_collect().await.unwrap();
    let held: BTreeMap<_, _> = listed.iter().map(|info| (info.key.as_str(), info.holders.len())).collect();
    assert_eq!((listed.len(), held.len()), (1_301, 1_301), "a lock is missing, or listed twice");
    assert_eq!((held["l0600/long"], held["l0600"], held["l1299"]), (1_200, 1, 1));
    for (prefix, count) in [("l0600", 2), ("l0600/", 1), ("l06", 101), ("m", 0), ("a\n", 0)] {
        let listed: Vec<LockInfo> = locks.list(prefix).try_collect().await.unwrap();
        assert_eq!(listed.len(), count, "{prefix:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn note_keeps_its_stored_layout_and_hides_foreign_data() {
    let server = EtcdServer::start();
    let connect = async |path: &str| {
        EtcdBackend::connect(&format!("etcd://127.0.0.1:{}/{path}", server.port()).parse().unwrap()).await.unwrap()
    };
    let backend = connect("dlock/inner").await;
    let notes = backend.notes().unwrap();
    let name = dlock_core::LockKey::new("jobs/a.b").unwrap();
    assert!(notes.swap_note(&name, None, "done").await.unwrap());
    let mut raw = Client::connect([format!("127.0.0.1:{}", server.port())], None).await.unwrap();
    let key = "dlock/inner/jobs%2Fa.b%note/text";
    let stored = raw.get(key, None).await.unwrap().take_kvs().remove(0);
    assert_eq!((stored.value_str().unwrap(), stored.lease()), ("done", 0));
    let outer = Locks::new(connect("dlock").await).unwrap();
    assert!(outer.lock("inner").try_acquire().await.unwrap().is_some(), "the note blocks a lock");
    raw.put(key, "hunter2\n", None).await.unwrap();
    let error = notes.read_note(&name).await.unwrap_err();
    assert!(error.kind() == dlock_core::ErrorKind::Corrupt && !format!("{error:?}").contains("hunter2"), "{error:?}");
}
