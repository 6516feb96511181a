//! What a lock costs.

use crate::common::{add_idle_locks, assert_finding, connect, raw_client, registry, run, until, use_lock};
use dlock_core::backend::record::RecordStore;
use dlock_core::{Config, LockKey, Severity};
use dlock_fixtures::{MongoOptions, MongoServer, PATIENT, Relay};
use dlock_mongo::MongoStore;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use mongodb::bson::{Document, doc};
use std::time::{Duration, Instant};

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
        let released = Instant::now();
        let next = tokio::time::timeout(Duration::from_secs(30), waiter).await.expect("the waiter gets the lock");
        let took = released.elapsed();
        next.unwrap().unwrap().release().await.unwrap();
        // Without the event, the waiter would ask again five seconds after it was queued.
        assert!(took < Duration::from_secs(3), "[delay] the waiter was woken after {took:?}");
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
    // One of them, and the only query, read the refusals of a move.
    assert_eq!((count(&relay, "findAndModify"), count(&relay, "linearizable")), (4, 1));
    assert!(!locks.inspect("one").await.unwrap().is_held());
    assert_eq!((count(&relay, "findAndModify"), count(&relay, "linearizable")), (5, 1));

    let config = Config::new(registry().parse(&url).unwrap().read_only());
    let info = registry().connect_with(&config).await.unwrap().inspect("one").await.unwrap();
    assert!(info.last_token.is_some(), "{info:?}");
    assert_eq!((count(&relay, "findAndModify"), count(&relay, "linearizable")), (5, 2));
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
    // Each key has its own count.
    assert!(create("free").await);
    assert!(!conflict_writes().await);
    assert!(!create("free").await);
    assert!(raw.find_one(doc! { "_id": "free" }).await.unwrap().unwrap().contains_key("seen"));
    let notes = store.notes().unwrap();
    let taken = LockKey::new("taken").unwrap();
    assert!(notes.swap_note(&taken, notes.read_note(&taken).await.unwrap().as_ref(), "{}").await.unwrap());
    assert!(conflict_writes().await);
}

/// Each write of an onlooker could make the server start the holder's renewal again.
pub(crate) async fn onlookers_soon_stop_writing() {
    let server = MongoServer::start();
    let holder = connect(&format!("{}&ttl=1h", server.url())).await.unwrap();
    let _guard = holder.lock("one").acquire().await.unwrap();
    let _ran = holder.job("nightly").once_for("1").run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
    let relay = Relay::recording(server.port());
    let onlooker = connect(&format!("{}&ttl=1h", relay.url(&server.url()))).await.unwrap();
    for round in 1..=3 {
        use_lock(&onlooker, "another").await.unwrap();
        let before = count(&relay, "findAndModify");
        for info in join_all((0..30).map(|_| onlooker.inspect("one"))).await {
            assert!(info.unwrap().is_held());
        }
        for history in join_all((0..30).map(async |_| onlooker.job("nightly").history().await)).await {
            history.unwrap();
        }
        let writes = count(&relay, "findAndModify") - before;
        assert!(writes <= if round == 1 { 9 } else { 0 }, "{writes} writes in round {round}");
    }
}

pub(crate) async fn listing_reads_only_the_locks_in_use_after_init() {
    let options = MongoOptions { arguments: &["--setParameter=enableTestCommands=1"], ..MongoOptions::default() };
    let server = MongoServer::start_with(&options);
    let url = format!("{}&{PATIENT}", server.url()).parse().unwrap();
    let init = async || registry().init(&url).await.unwrap().unwrap();
    let locks = connect(&format!("{}&ttl=1h", server.url())).await.unwrap();
    let _guard = locks.lock("order/5x").acquire().await.unwrap();
    assert_eq!(init().await, "test.dlock_locks works without an index");
    assert_finding(&locks, "index", Severity::Ok, "need no index").await;
    let client = raw_client(&server.url()).await;
    add_idle_locks(&client).await;
    assert_finding(&locks, "index", Severity::Warning, "dlock init").await;
    assert_finding(&locks, "size", Severity::Ok, "10001 documents").await;

    let examined = async || {
        let status = run(&client, "admin", doc! { "serverStatus": 1 }).await;
        status.get_document("metrics").unwrap().get_document("queryExecutor").unwrap().get_i64("scanned").unwrap()
    };
    let cost_of_listing = async |prefix| {
        let before = examined().await;
        let keys: Vec<_> = locks.list(prefix).map_ok(|info| info.key.to_string()).try_collect().await.unwrap();
        assert_eq!(keys, ["order/5x"]);
        examined().await - before
    };
    assert!(cost_of_listing("").await >= 10_000);
    let hold_builds = async |mode| {
        run(&client, "admin", doc! { "configureFailPoint": "hangAfterStartingIndexBuildUnlocked", "mode": mode }).await
    };
    hold_builds("alwaysOn").await;
    let documents = client.database("test").collection::<Document>("dlock_locks");
    let second_replica = async {
        until("the build has begun", async || documents.list_index_names().await.unwrap().len() == 2).await;
        let done = init().await;
        assert!(done.starts_with("the server is still building"), "{done}");
        assert_finding(&locks, "index", Severity::Unknown, "still building").await;
        hold_builds("off").await;
    };
    let (done, ()) = tokio::join!(init(), second_replica);
    assert!(done.starts_with("created"), "{done}");
    assert!(init().await.starts_with("found"));
    for prefix in ["", "order/5x", "order/", "", ""] {
        assert!(cost_of_listing(prefix).await < 10, "{prefix:?}");
    }
    assert_finding(&locks, "index", Severity::Ok, "only the locks that are in use").await;
    documents.delete_many(doc! { "idle": true }).await.unwrap();
    assert_finding(&locks, "index", Severity::Ok, "dropIndex").await;
    run(&client, "test", doc! { "collMod": "dlock_locks", "index": { "name": "dlock_in_use", "hidden": true } }).await;
    assert_finding(&locks, "index", Severity::Warning, "unhideIndex").await;
    assert!(init().await.starts_with("the index for listings is hidden"));
}
