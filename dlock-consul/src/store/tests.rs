//! Tests the requests of the store against a real server.

use super::*;
use crate::queues::MOST_OPERATIONS;
use crate::txn::Operation;
use dlock_core::Mode;
use dlock_fixtures::ConsulServer;
use std::num::NonZeroU32;

const TTL: Duration = Duration::from_secs(30);

async fn store(server: &ConsulServer) -> ConsulStore {
    ConsulStore::connect(&server.url().parse().unwrap()).await.unwrap()
}

fn requests() -> [Request; 3] {
    let permit = Mode::Permit { limit: NonZeroU32::new(2).unwrap() };
    let modes = [("x", Mode::Exclusive), ("s", Mode::Shared), ("p", permit)];
    modes.map(|(key, mode)| Request::new(LockKey::new(key).unwrap()).with_mode(mode))
}

#[tokio::test]
async fn holder_notices_that_a_late_request_has_replaced_its_entry() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    for others in [0, MOST_OPERATIONS + 1] {
        let (session, _) = store.open(TTL).await.unwrap();
        let mut watches = Vec::new();
        for key in 0..=others {
            let request = Request::new(LockKey::new(format!("{others}/{key}")).unwrap());
            let (own, queue) = store.enqueue(&session, &request, false).await.unwrap();
            let (gone, _) = store.watch(&session, request.key(), &queue, &queue.entries).await.unwrap();
            watches.push((own, gone));
        }
        // An operator deletes the key, and then a request arrives that had got no reply.
        let (own, gone) = watches.pop().unwrap();
        session.on_add(&own);
        let path = format!("/v1/kv/{}", own.name.replace('%', "%25"));
        server.api("DELETE", &path, "");
        assert_eq!(server.api("PUT", &format!("{path}?acquire={}", session.id), "{}").trim(), "true");
        store.queues.check_watched(&session).await.unwrap();
        assert!(gone.now_or_never().is_some(), "with {others} other locks");
        assert!(watches.into_iter().all(|(_, gone)| gone.now_or_never().is_none()));
        assert!(!store.delete(&session, &own).await.unwrap(), "the release did not report the loss");
    }
}

#[tokio::test]
async fn break_writes_the_mark_and_deletes_the_entry_in_one_transaction() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(TTL).await.unwrap();
    let [request, ..] = requests();
    store.enqueue(&session, &request, false).await.unwrap();
    assert!(store.break_lock(None, request.key(), &request.holder()).await.unwrap());
    let (_, marks) = store.queues.client.read_all(&store.queues.names.mark(&session.id)).await.unwrap();
    let queue = store.queue(&session, request.key()).await.unwrap();
    assert_eq!((queue.entries.len(), queue.revision.cast_unsigned()), (0, marks[0].modify_index));
}

#[tokio::test]
async fn request_that_arrives_after_its_withdrawal_adds_nothing() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(TTL).await.unwrap();
    for request in requests() {
        // An acquisition can be cancelled twice, for example if the reply to the first cancellation was lost.
        for _ in 0..2 {
            // Simulate a request that is sent before the acquisition is cancelled but arrives afterwards.
            let mark_index = session.mark_index.load(Ordering::Acquire);
            store.withdraw(&session, &request).await.unwrap();
            let name = store.queues.names.entry(request.key(), &request.holder(), request.mode());
            let mark_name = store.queues.names.mark(&session.id);
            let late = [Operation::check_unmodified(&mark_name, mark_index), Operation::lock(&name, &session.id, b"")];
            assert!(store.queues.client.txn(&late).await.unwrap().is_err());
        }
        assert_eq!(server.keys("dlock/").len(), 1, "only the session's mark is there");
        // Other acquisitions in the same session still succeed.
        let other = Request::new(request.key().clone()).with_mode(request.mode());
        let (own, _) = store.enqueue(&session, &other, false).await.unwrap();
        assert!(store.delete(&session, &own).await.unwrap());
        assert!(!store.delete(&session, &own).await.unwrap());
    }
    store.end(&session).await.unwrap();
    assert!(server.keys("").is_empty());
}

#[tokio::test]
async fn waiter_that_arrives_while_its_client_loses_an_adoption_sees_the_release() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (winner, _) = store.open(TTL).await.unwrap();
    let (loser, _) = store.open(TTL).await.unwrap();
    let [request, ..] = requests();
    let (entry, queue) = store.enqueue(&winner, &request, false).await.unwrap();
    // The adoption is in flight when the wait begins, and is then refused.
    loser.on_add(&entry);
    loser.on_move(&entry.name);
    let (gone, _) = store.watch(&loser, request.key(), &queue, &queue.entries).await.unwrap();
    loser.on_reply(&entry.name, false);
    assert!(store.delete(&winner, &entry).await.unwrap());
    tokio::time::timeout(TTL / 2, gone).await.expect("the waiter is woken");
}

#[tokio::test]
async fn entries_are_added_after_the_mark_was_deleted() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(TTL).await.unwrap();
    for request in requests() {
        store.withdraw(&session, &request).await.unwrap();
        server.api("DELETE", "/v1/kv/dlock/.withdrawn/?recurse", "");
        assert!(matches!(store.try_enqueue(&session, &request, false).await.unwrap(), TryEnqueue::Holds(_)));
    }
}

#[tokio::test]
async fn repeated_request_keeps_its_entry_and_replaces_that_of_an_ended_session() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (old, _) = store.open(TTL).await.unwrap();
    let (session, _) = store.open(TTL).await.unwrap();
    for request in requests() {
        let (first, _) = store.enqueue(&old, &request, false).await.unwrap();
        let (again, queue) = store.enqueue(&old, &request, true).await.unwrap();
        assert_eq!((&again.name, again.revision, queue.entries.len()), (&first.name, first.revision, 1));
        let (next, queue) = store.enqueue(&session, &request, false).await.unwrap();
        assert_eq!((next.name == first.name, queue.entries.len()), (true, 1));
        assert!(next.revision > first.revision);
        assert!(!store.delete(&old, &first).await.unwrap(), "the new entry was taken for the old one");
        let tried = store.try_enqueue(&session, &request, true).await.unwrap();
        assert!(matches!(tried, TryEnqueue::Holds(own) if own.revision == next.revision));
    }
}

#[tokio::test]
async fn locks_under_a_longer_prefix_do_not_block_a_lock() {
    let server = ConsulServer::start();
    let outer = store(&server).await;
    let inner = server.url().replace('?', "/dlock/x?");
    let inner = ConsulStore::connect(&inner.parse().unwrap()).await.unwrap();
    let (session, _) = inner.open(TTL).await.unwrap();
    let nested = Request::new(LockKey::new("x-1").unwrap());
    inner.enqueue(&session, &nested, false).await.unwrap();
    assert_eq!(server.keys("dlock/x/x-1/x-").len(), 1);
    let [request, ..] = requests();
    assert!(!outer.inspect(None, request.key()).await.unwrap().is_held());
}

#[tokio::test]
async fn keys_of_other_programs_do_not_block_a_lock() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(TTL).await.unwrap();
    // Neither key is a queue entry: no session holds `x-1`, and the name `other` has the wrong format.
    server.api("PUT", "/v1/kv/dlock/x/x-1", "");
    server.api("PUT", &format!("/v1/kv/dlock/x/other?acquire={}", session.id), "");
    let [request, ..] = requests();
    assert!(!store.inspect(None, request.key()).await.unwrap().is_held());
    let tried = store.try_enqueue(&session, &request, false).await.unwrap();
    assert!(matches!(tried, TryEnqueue::Holds(_)));
}

#[tokio::test]
async fn deleted_entries_are_noticed_however_many_are_watched() {
    let server = ConsulServer::start();
    let store = store(&server).await;
    let (session, _) = store.open(TTL).await.unwrap();
    for count in [1, MOST_OPERATIONS, MOST_OPERATIONS + 1] {
        let mut watches = Vec::new();
        for number in 0..count {
            let request = Request::new(LockKey::new(format!("{count}-{number}")).unwrap());
            let (own, queue) = store.enqueue(&session, &request, false).await.unwrap();
            let entries = [own];
            let (gone, latest) = store.watch(&session, request.key(), &queue, &entries).await.unwrap();
            assert!(latest.is_none());
            watches.push((request, entries, queue, gone));
        }
        let (request, entries, queue, gone) = watches.swap_remove(count / 2);
        server.api("DELETE", &format!("/v1/kv/{}", entries[0].name), "");
        store.keep_alive(&session).await.unwrap();
        tokio::time::timeout(TTL, gone).await.expect("the deleted entry is noticed");
        let (_, latest) = store.watch(&session, request.key(), &queue, &entries).await.unwrap();
        assert!(latest.unwrap().entries.is_empty());
        assert!(watches.into_iter().all(|(.., gone)| gone.now_or_never().is_none()), "other entries still exist");
    }
}
