//! What a lock costs.

use crate::common::{connect, raw_client, registry, run, until, use_lock};
use dlock_core::record::RecordStore;
use dlock_core::{Config, LockKey};
use dlock_fixtures::{MongoServer, PATIENT, Relay};
use dlock_mongo::MongoStore;
use mongodb::bson::{Document, doc};
use std::time::Duration;

fn count(relay: &Relay, command: &str) -> usize {
    String::from_utf8_lossy(&relay.sent()).matches(&format!("{command}\0")).count()
}

pub(crate) async fn free_lock_takes_two_round_trips_and_a_waiter_is_woken() {
    let server = MongoServer::start();
    let relay = Relay::recording(server.port());
    let locks = connect(&format!("{}&ttl=1h", relay.url(&server.url()))).await.unwrap();
    use_lock(&locks, "one").await.unwrap();
    let before = count(&relay, "findAndModify") + count(&relay, "aggregate");
    for key in ["one", "new", "one"] {
        use_lock(&locks, key).await.unwrap();
    }
    assert_eq!(count(&relay, "findAndModify") + count(&relay, "aggregate") - before, 6);
    assert_eq!(count(&relay, "$changeStream"), 0);

    let other = connect(&server.url()).await.unwrap();
    // The server reports the change of a short document as a replacement, and that of a long one as an update.
    for key in ["a", &"long".repeat(60)] {
        let guard = other.lock(key).acquire().await.unwrap();
        let waiter = tokio::spawn(locks.lock(key).acquire());
        until("the waiter is queued", async || other.inspect(key).await.unwrap().waiters.is_some()).await;
        let requests_for_events = count(&relay, "getMore");
        until("the stream is open", async || count(&relay, "getMore") > requests_for_events).await;
        guard.release().await.unwrap();
        // Without the event, the waiter would ask again five seconds after it was queued.
        let woken = tokio::time::timeout(Duration::from_secs(3), waiter).await;
        woken.expect("[delay] the waiter was not woken").unwrap().unwrap().release().await.unwrap();
    }
    assert_eq!(count(&relay, "$changeStream"), 1);

    locks.close().await.unwrap();
    let client = raw_client(&server.url()).await;
    let pipeline = [doc! { "$currentOp": { "idleCursors": true } }, doc! { "$match": { "ns": "test.dlock_locks" } }];
    until("the stream is closed", async || {
        let reply = run(&client, "admin", doc! { "aggregate": 1, "pipeline": pipeline.to_vec(), "cursor": {} }).await;
        let open = reply.get_document("cursor").unwrap().get_array("firstBatch").unwrap();
        open.is_empty()
    })
    .await;
}

/// On a replica set of one member, a linearizable query waits up to 100 ms for the journal.
pub(crate) async fn used_lock_needs_no_query_and_a_client_that_looks_writes_nothing() {
    let server = MongoServer::start();
    use_lock(&connect(&server.url()).await.unwrap(), "one").await.unwrap();
    let relay = Relay::recording(server.port());
    let url = format!("{}&ttl=1h&{PATIENT}", relay.url(&server.url()));
    let locks = connect(&url).await.unwrap();
    use_lock(&locks, "one").await.unwrap();
    assert_eq!(count(&relay, "findAndModify"), 3);
    assert!(!locks.inspect("one").await.unwrap().is_held());
    assert_eq!((count(&relay, "findAndModify"), count(&relay, "linearizable")), (4, 0));

    let config = Config::new(registry().parse(&url).unwrap().read_only());
    let info = registry().connect_with(&config).await.unwrap().inspect("one").await.unwrap();
    assert!(info.last_token.is_some(), "{info:?}");
    assert_eq!((count(&relay, "findAndModify"), count(&relay, "linearizable")), (4, 1));
}

pub(crate) async fn client_that_keeps_losing_conflicts_stops_writing() {
    let server = MongoServer::start();
    let store = MongoStore::connect(&format!("{}&{PATIENT}", server.url()).parse().unwrap()).await.unwrap();
    let raw = raw_client(&server.url()).await.database("test").collection::<Document>("dlock_locks.notes");
    let create = async |name| store.notes().unwrap().swap_note(&LockKey::new(name).unwrap(), None, "{}").await.unwrap();
    let conflict_writes = async || {
        let before = raw.find_one(doc! { "_id": "taken" }).await.unwrap();
        assert!(!create("taken").await);
        raw.find_one(doc! { "_id": "taken" }).await.unwrap() != before
    };
    assert!(create("taken").await);
    for expected in [true, true, true, false, false] {
        assert_eq!(conflict_writes().await, expected);
    }
    assert!(create("free").await);
    assert!(conflict_writes().await);
}
