//! Tests the requests of the store against a real server.

use super::*;
use dlock_core::{Clock, Mode, Moment};
use dlock_fixtures::EtcdServer;
use futures_util::future::join_all;
use std::collections::HashSet;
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
    let server = EtcdServer::start_with(&dlock_fixtures::EtcdOptions { quota: Some(120_000), ..Default::default() });
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let [request, other, _] = requests();
    store.enqueue(&session, &request, false).await.unwrap();
    // This raises the alarm, but keeps the file below its quota. Above it, etcd 3.4.16 refuses every transaction.
    assert!(!server.etcdctl().args(["put", "filler", &"x".repeat(120_000)]).output().unwrap().status.success());
    assert_eq!(store.enqueue(&session, &other, false).await.unwrap_err().effect(), dlock_core::Effect::Unknown);
    store.withdraw(&session, &request).await.unwrap();
    assert!(server.keys("dlock/").is_empty());
}

#[tokio::test]
async fn parked_holder_and_deletion_of_both_entries_prove_no_hand_over() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    for name in ["parked", "both"] {
        let key = LockKey::new(name).unwrap();
        let (ahead, _) = store.enqueue(&session, &Request::new(key.clone()), false).await.unwrap();
        let (own, queue) = store.enqueue(&session, &Request::new(key.clone()), false).await.unwrap();
        let (proof, _) = store.watch_hand_over(&session, &key, &queue, &ahead, &own).await.unwrap();
        if name == "parked" {
            server.ctl(&["put", &ahead.name, "moved"]);
        } else {
            store.end(&session).await.unwrap();
        }
        assert!(!tokio::time::timeout(Duration::from_secs(30), proof).await.unwrap(), "{name}");
    }
}

/// Stops the clock of the batches. Otherwise a request that has waited for 5 ms would go without those behind it.
fn with_whole_batches(store: EtcdStore) -> EtcdStore {
    EtcdStore { batches: Batches::with_clock(store.requests.clone(), &Clock::manual()), ..store }
}

/// Sends the requests at once. [`with_whole_batches`], all but the first wait in the same batch.
async fn enqueue_all(store: &EtcdStore, session: &EtcdSession, keys: &[&str]) -> Vec<QueueEntry> {
    let requests: Vec<_> = keys.iter().map(|key| Request::new(LockKey::new(*key).unwrap())).collect();
    let added = join_all(requests.iter().map(|request| store.enqueue(session, request, false))).await;
    added.into_iter().map(|added| added.unwrap().0).collect()
}

#[tokio::test]
async fn different_locks_share_a_transaction_and_entries_of_one_lock_never_do() {
    let server = EtcdServer::start();
    let store = with_whole_batches(store(&server).await);
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let entries = enqueue_all(&store, &session, &["first", "a", "b", "same", "same", "same"]).await;
    let revisions = |entries: &[QueueEntry]| entries.iter().map(|entry| entry.revision).collect::<HashSet<_>>().len();
    assert_eq!((revisions(&entries[1..4]), revisions(&entries[3..])), (1, 3), "{entries:?}");

    server.ctl(&["del", &entries[2].name]);
    let deleted = join_all(entries.iter().map(|entry| store.delete(&session, entry))).await;
    assert_eq!(deleted.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [true, true, false, true, true, true]);
    assert!(server.keys("dlock/").is_empty());
}

#[tokio::test]
async fn batch_with_too_many_conditions_is_split() {
    let server = EtcdServer::start();
    let store = with_whole_batches(store(&server).await);
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    // The try of a shared lock has three conditions of its own. The first try goes alone.
    let request = |key: usize| Request::new(LockKey::new(key.to_string()).unwrap()).with_mode(Mode::Shared);
    let tries = (0..64).map(async |key| match store.try_enqueue(&session, &request(key), false).await.unwrap() {
        TryEnqueue::Holds(own) => own,
        _ => panic!("the lock {key} is free"),
    });
    let entries = join_all(tries).await;
    assert_eq!(entries.iter().map(|entry| entry.revision).collect::<HashSet<_>>().len(), 3);
    for (key, own) in entries.iter().enumerate() {
        assert_eq!(store.queue(&session, request(key).key()).await.unwrap().entries, std::slice::from_ref(own));
    }
}

#[tokio::test]
async fn held_lock_ended_session_and_forbidden_key_fail_alone() {
    let server = EtcdServer::start();
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop readwrite dlock/ dlock/z",
        "user add shop:secret",
        "user grant-role shop shop",
        "auth enable",
    ] {
        server.ctl(&Vec::from_iter(command.split(' ')));
    }
    let url = format!("{}?op_timeout=60s", server.url().replace("://", "://shop:secret@"));
    let store = with_whole_batches(EtcdStore::connect(&url.parse().unwrap()).await.unwrap());
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let (ended, _) = store.open(Duration::from_secs(600)).await.unwrap();
    store.end(&ended).await.unwrap();
    enqueue_all(&store, &session, &["held"]).await;
    let holds = async |session: &EtcdSession, key: String| {
        let tried = store.try_enqueue(session, &Request::new(LockKey::new(key).unwrap()), false).await;
        tried.map(|tried| matches!(tried, TryEnqueue::Holds(_))).map_err(|error| error.kind())
    };
    for (bad_session, bad_key, expected) in [
        (&session, "held", Ok(false)),
        (&ended, "free", Err(dlock_core::ErrorKind::Unavailable)),
        (&session, "zone", Err(dlock_core::ErrorKind::Unauthorized)),
    ] {
        let good = |number: u32| holds(&session, format!("good-{number}-{bad_key}"));
        let tried = join_all([good(0), good(1), holds(bad_session, bad_key.to_owned()), good(2)]).await;
        assert_eq!(tried, [Ok(true), Ok(true), expected, Ok(true)]);
    }
    assert!(ended.gone.is_fired() && !session.gone.is_fired());
}

#[tokio::test]
async fn tries_for_free_permits_do_not_defeat_each_other() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let mode = Mode::Permit { limit: NonZeroU32::new(30).unwrap() };
    let requests: Vec<_> = (0..40).map(|_| Request::new(LockKey::new("k").unwrap()).with_mode(mode)).collect();
    let tried = join_all(requests.iter().map(|request| store.try_enqueue(&session, request, false))).await;
    let holders = tried.into_iter().filter(|tried| matches!(tried.as_ref().unwrap(), TryEnqueue::Holds(_))).count();
    assert_eq!((holders, server.keys("dlock/").len()), (30, 30));
    assert!(server.messages(Some("Txn")) <= 30 * 2 + 10 * 4, "{} transactions", server.messages(Some("Txn")));
}

#[tokio::test]
async fn diagnosis_names_the_compaction_for_busy_locks() {
    let server = EtcdServer::start();
    let diagnosis = format!("{:?}", store(&server).await.diagnose().await.unwrap());
    assert!(diagnosis.contains("--auto-compaction-retention=30s"), "{diagnosis}");
}

#[tokio::test]
async fn diagnosis_warns_of_a_long_history_also_after_an_earlier_compaction() {
    use dlock_core::Severity::{Ok, Unknown, Warning};
    let server = EtcdServer::start();
    let store = store(&server).await;
    let mut client = store.requests.connection.client();
    // The first write has revision 2, and a history of 10 revisions counts as long.
    for (last, compacted, expected) in [
        (10, None, Unknown),
        (11, None, Warning),
        (12, Some(12), Ok),
        (21, None, Ok),
        (22, None, Warning),
        (30, Some(21), Ok),
    ] {
        while revision(client.put("k", "", None).await.unwrap().header()) < last {}
        if let Some(revision) = compacted {
            client.compact(revision, None).await.unwrap();
        }
        let mut diagnosis = dlock_core::Diagnosis::default();
        crate::diagnosis::check_compaction(&mut diagnosis, &store.requests, last, 10).await;
        assert_eq!(diagnosis.findings[0].severity, expected, "at revision {last}");
    }
}

#[tokio::test]
async fn holder_that_starts_to_watch_gets_the_queue_only_if_its_entry_has_changed() {
    let server = EtcdServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(Duration::from_secs(600)).await.unwrap();
    let [request, ..] = requests();
    let (own, _) = store.enqueue(&session, &request, false).await.unwrap();
    let queue = Queue { revision: own.revision.unwrap(), entries: vec![own.clone()] };
    let latest = async || store.watch(&session, request.key(), &queue, &queue.entries).await.unwrap().1;
    assert_eq!(latest().await, None);
    store.delete(&session, &own).await.unwrap();
    assert_eq!(latest().await.unwrap().entries, []);
    // A late request can add the same name and value again.
    server.ctl(&["put", &own.name, &serde_json::to_string(&own.metadata).unwrap()]);
    assert_eq!(latest().await.unwrap().position(&own), None);
}
