//! What stays in the bucket: notes, and the records of unused locks.

use crate::common::{api, raw_client};
use dlock_core::backend::LockBackend;
use dlock_core::backend::record::Purge;
use dlock_core::{ErrorKind, LockKey, Locks};
use dlock_fixtures::{NatsServer, Peer};
use dlock_nats::{NatsBackend, NatsStore};
use futures_util::TryStreamExt;
use std::time::Duration;

async fn store(server: &NatsServer) -> NatsStore {
    let url = format!("nats://127.0.0.1:{}/locks?create=true&purge_after=1h&op_timeout=30s", server.port());
    NatsStore::connect(&url.parse().unwrap()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn note_keeps_its_stored_layout_and_hides_foreign_data() {
    let server = NatsServer::start();
    let backend = NatsBackend::with_store(store(&server).await);
    let notes = backend.notes().unwrap();
    let name = LockKey::new("jobs/a.b").unwrap();
    assert!(notes.swap_note(&name, None, "done").await.unwrap());
    let raw = raw_client(&server.url()).await;
    let subject = "$KV.locks.notes.jobs/a=2eb";
    assert_eq!(api(&raw, &format!("DIRECT.GET.KV_locks.{subject}"), "").await, "done");
    // This is how `nats kv del` deletes a key.
    raw.request(subject, "".into()).await.unwrap();
    assert_eq!(notes.read_note(&name).await.unwrap(), None);
    assert!(notes.swap_note(&name, None, "again").await.unwrap());
    raw.request(subject, "hunter2\n".into()).await.unwrap();
    let error = notes.read_note(&name).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Corrupt && !format!("{error:?}").contains("hunter2"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_without_the_subjects_of_notes_is_named() {
    let server = NatsServer::start();
    api(
        &raw_client(&server.url()).await,
        "STREAM.CREATE.KV_locks",
        r#"{"name":"KV_locks","subjects":["$KV.locks.*"]}"#,
    )
    .await;
    let backend = NatsBackend::with_store(store(&server).await);
    let error = backend.notes().unwrap().swap_note(&LockKey::new("a").unwrap(), None, "done").await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("$KV.locks.>"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_spares_notes_and_records_that_were_written_since() {
    for servers in [vec![NatsServer::start()], NatsServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()])] {
        let store = store(&servers[0]).await;
        let backend = NatsBackend::with_store(store.clone());
        let name = LockKey::new("idle").unwrap();
        // A cluster may not serve a new bucket at once. Only a client repeats its request, so it goes first.
        let locks = Locks::new(NatsBackend::with_store(store.clone())).unwrap();
        let token = locks.lock("idle").run(async |held| held.token()).await.unwrap();
        locks.lock("taken").run(async |_| ()).await.unwrap();
        assert!(backend.notes().unwrap().swap_note(&name, None, "done").await.unwrap());
        let unused =
            async |seconds| store.scan_unused("", Duration::from_secs(seconds)).try_collect::<Vec<_>>().await.unwrap();
        assert!(unused(3_600).await.is_empty());
        let found = unused(0).await;
        assert_eq!(found.len(), 2);
        let guard = locks.lock("taken").acquire().await.unwrap();
        for (key, snapshot) in found {
            assert_eq!(store.delete(&key, &snapshot.version.unwrap()).await.unwrap(), key == name, "{key}");
        }
        assert!(locks.inspect("taken").await.unwrap().is_held());
        guard.release().await.unwrap();
        assert_eq!(unused(0).await.len(), 1);
        assert!(backend.notes().unwrap().read_note(&name).await.unwrap().is_some());
        // A purge waits until the server's clock has passed the last token.
        let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_micros();
        dlock_fixtures::wait_until("the token is old", Duration::from_secs(60), || now() > u128::from(token.0));
        assert!(locks.lock("idle").acquire().await.unwrap().token() > token);
    }
}
