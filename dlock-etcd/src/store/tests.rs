//! Tests the requests of the store against a real server.

use super::*;
use dlock_fixtures::EtcdServer;
use std::num::NonZeroU32;

async fn store(server: &EtcdServer) -> EtcdStore {
    EtcdStore::connect(&server.url().parse().unwrap()).await.unwrap()
}

fn requests() -> [Request; 3] {
    let permit = Mode::Permit { limit: NonZeroU32::new(2).unwrap() };
    let modes = [("x", Mode::Exclusive), ("s", Mode::Shared), ("p", permit)];
    modes.map(|(key, mode)| Request::new(LockKey::new(key).unwrap()).with_mode(mode))
}

#[tokio::test]
async fn request_that_arrives_after_its_withdrawal_adds_nothing() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    for request in requests() {
        for created_before in [None, Some(1), Some(i64::MAX)] {
            // The request is sent before the acquisition is cancelled, but arrives later.
            let mark = session.mark.load(Ordering::Acquire);
            store.withdraw(&session, &request).await.unwrap();
            assert!(store.put(&session, &request, mark, created_before).await.unwrap().is_none());
            assert_eq!(server.keys("dlock/").len(), 1, "only the session's mark is there");
            // Other acquisitions in the same session still succeed.
            let other = Request::new(request.key().clone()).with_mode(request.mode());
            let (own, _) = store.enqueue(&session, &other, false).await.unwrap();
            assert!(store.put(&session, &request, mark, created_before).await.unwrap().is_none());
            assert!(store.delete(&session, &own).await.unwrap());
        }
    }
    store.end(&session).await.unwrap();
    assert!(server.keys("").is_empty());
}

#[tokio::test]
async fn break_writes_the_mark_and_deletes_the_entry_in_one_revision() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    let [request, ..] = requests();
    let (_, before) = store.enqueue(&session, &request, false).await.unwrap();
    assert!(store.break_lock(None, request.key(), &request.holder()).await.unwrap());
    assert_eq!(store.queue(&session, request.key()).await.unwrap().revision, before.revision + 1);
    assert!(store.put(&session, &request, 0, None).await.unwrap().is_none(), "a late request added the entry again");
}

#[tokio::test]
async fn shared_entry_is_added_at_once_unless_an_entry_of_another_mode_exists() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    let key = LockKey::new("k").unwrap();
    let put = async |mode| {
        let request = Request::new(key.clone()).with_mode(mode);
        store.put(&session, &request, 0, Some(1)).await.unwrap().unwrap().0
    };
    for readers in 0..3 {
        assert!(put(Mode::Shared).await.is_some(), "with {readers} other readers");
    }
    assert!(put(Mode::Exclusive).await.is_none());
    for other in ["dlock/k/694d81417acd4754", "dlock/k/s-", "dlock/k/x-1"] {
        server.ctl(&["put", other, ""]);
        assert!(put(Mode::Shared).await.is_none(), "{other}");
        server.ctl(&["del", other]);
    }
    assert!(put(Mode::Shared).await.is_some());
}

#[tokio::test]
async fn holders_are_reported_without_their_remaining_time_if_the_server_is_slow() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    let request = Request::new(LockKey::new("k").unwrap());
    store.enqueue(&session, &request, false).await.unwrap();
    let found = store.read(request.key()).await.unwrap();
    for (answer_by, has_remaining) in [(Moment::MIN, false), (Moment::MAX, true)] {
        let info = store.describe(request.key(), &found, answer_by).await;
        assert_eq!(info.holders[0].id, request.holder());
        assert_eq!(info.holders[0].remaining.is_some(), has_remaining);
    }
}

#[tokio::test]
async fn repeated_request_keeps_its_entry_and_replaces_the_entry_of_an_ended_session() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (old, _) = store.open(Duration::from_secs(30)).await.unwrap();
    let (session, _) = store.open(Duration::from_secs(30)).await.unwrap();
    for request in requests() {
        let (first, _) = store.enqueue(&old, &request, false).await.unwrap();
        let (again, queue) = store.enqueue(&old, &request, true).await.unwrap();
        assert_eq!((&again, queue.entries.len()), (&first, 1));
        let (next, queue) = store.enqueue(&session, &request, false).await.unwrap();
        assert_eq!((next.name == first.name, queue.entries.len()), (true, 1));
        assert!(next.revision > first.revision);
        assert!(!store.delete(&old, &first).await.unwrap(), "the new entry was taken for the old one");
        let tried = store.try_enqueue(&session, &request, true).await.unwrap();
        assert!(matches!(tried, TryEnqueue::Holds(own) if own == next));
    }
}

#[tokio::test]
async fn entry_is_withdrawn_while_the_database_is_full() {
    let server = EtcdServer::start_with(&dlock_fixtures::EtcdOptions { quota: Some(1_000_000), ..Default::default() });
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let [request, other, _] = requests();
    store.enqueue(&session, &request, false).await.unwrap();
    let filler = "x".repeat(100_000);
    while server.etcdctl().args(["put", "filler", &filler]).output().unwrap().status.success() {}
    assert_eq!(store.enqueue(&session, &other, false).await.unwrap_err().effect(), dlock_core::Effect::Unknown);
    store.withdraw(&session, &request).await.unwrap();
    assert!(server.keys("dlock/").is_empty());
}
