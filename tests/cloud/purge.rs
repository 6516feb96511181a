//! Purging deletes only the records of unused locks. The tests let time pass by setting the store's clock ahead. The
//! group `purge` of the conformance suite has the checks that need no such clock.

use crate::store::{Cloud, RUNTIME, Store, xml_error};
use dlock_core::backend::record::{Change, Connect, Purge, Purger, Record, RecordStore, SwapOutcome};
use dlock_fixtures::{
    FakeClock, FirestoreServer, HttpAction, HttpProxy, KubeServer, ObjectServer, ObjectServerKind, wait_until,
};
use dlocks::cosmos::CosmosStore;
use dlocks::dynamo::DynamoStore;
use dlocks::firestore::FirestoreStore;
use dlocks::kube::KubeStore;
use dlocks::object::ObjectRecordStore;
use dlocks::{ErrorKind, LockKey, Locks, Moment};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::io::{Read, Write};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);
const LIMIT: Duration = Duration::from_secs(180);
const IDLE: &str = r#"{"v":1,"last_token":7,"last_exclusive":7}"#;
const AHEAD: &str = r#"{"v":1,"last_token":9000000000000000,"last_exclusive":7}"#;
const CRASHED: &str = concat!(
    r#"{"v":1,"last_token":7,"last_exclusive":7,"holders":[
    {"id":"0123456789abcdef0123456789abcdef","mode":"exclusive","ttl_ms":1,"label":"x","#,
    r#""since":1,"token":7,"floor":0,"expires":1000}]}"#,
);

fn key(text: &str) -> LockKey {
    LockKey::new(text).unwrap()
}

fn open<S: Connect>(url: &str) -> S {
    RUNTIME.block_on(S::connect(&format!("{url}&op_timeout=60s").parse().unwrap())).unwrap()
}

fn client(url: &str) -> Locks {
    RUNTIME.block_on(dlocks::connect(&format!("{url}&prefix=shop&ttl=20m&op_timeout=60s"))).unwrap()
}

/// Writes a record, and returns its version.
fn write<S: RecordStore>(store: &S, name: &str, record: &str) -> S::Version {
    let expected = RUNTIME.block_on(store.read(&key(name), Moment::MAX)).unwrap().version;
    let next = Record::decode(record.as_bytes()).unwrap();
    let change = Change { key: key(name), expected, next, granted: Vec::new(), answer_by: store.clock().now() + LIMIT };
    let SwapOutcome::Written { version, .. } = RUNTIME.block_on(store.swap(&change)).unwrap() else { panic!("{name}") };
    version.unwrap()
}

fn keys(store: &impl RecordStore) -> Vec<String> {
    // A bucket may list an object that is gone when it is read.
    let found: Vec<_> = RUNTIME.block_on(store.scan("").try_collect()).unwrap();
    let mut keys: Vec<_> =
        found.iter().filter(|(_, found)| found.version.is_some()).map(|(key, _)| key.to_string()).collect();
    keys.sort();
    keys
}

fn purge(store: &impl Purge) -> dlocks::Result<u64> {
    RUNTIME.block_on(Purger::default().purge(store, "shop/", HOUR))
}

fn use_once(locks: &Locks, count: usize) {
    RUNTIME.block_on(stream::iter(0..count).for_each_concurrent(8, async |order| {
        locks.lock(format!("order ä+{order}")).acquire().await.unwrap().release().await.unwrap();
    }));
}

fn only_unused_records_go<S: Connect + Purge>(url: &str, count: usize, set_ahead: impl Fn(i32)) {
    let store: S = open(url);
    let locks = client(url);
    use_once(&locks, count);
    let _held = RUNTIME.block_on(async {
        let _ticket = locks.lock("parked").acquire().await.unwrap().into_ticket(12 * HOUR).await.unwrap();
        locks.lock("held").acquire().await.unwrap()
    });
    write(&store, "shop/ahead", AHEAD);
    write(&store, "shop/crashed", CRASHED);
    write(&store, "shopping", IDLE);
    set_ahead(1_800);
    assert_eq!(purge(&store).unwrap(), 0);

    // On the store's clock, even the held lock has now expired over an hour ago (rule C2).
    set_ahead(3 * 3_600);
    assert_eq!(keys(&store).len(), count + 5);
    let purging = client(&format!("{url}&purge_after=1h"));
    wait_until("the unused records are gone", LIMIT, || {
        std::thread::sleep(Duration::from_millis(300));
        keys(&store).len() <= 5
    });
    assert_eq!(keys(&store), ["shop/ahead", "shop/crashed", "shop/held", "shop/parked", "shopping"]);
    let purger = Purger::default();
    wait_until("the crashed holder's record is gone", LIMIT, || {
        RUNTIME.block_on(purger.purge(&store, "shop/", HOUR)).unwrap() > 0
    });
    assert_eq!(keys(&store), ["shop/ahead", "shop/held", "shop/parked", "shopping"]);
    assert!(RUNTIME.block_on(purging.lock("parked").try_acquire()).unwrap().is_none());
}

fn on_emulator<S: Connect + Purge>(cloud: Cloud, count: usize) {
    let store = Store::start(cloud);
    only_unused_records_go::<S>(&store.url_with_key(), count, |seconds| store.front.set_ahead(seconds.into()));
}

#[test]
fn dynamodb_is_purged() {
    on_emulator::<DynamoStore>(Cloud::Dynamo, 10);
}

#[test]
#[ignore = "full: sends 12,000 requests"]
fn dynamodb_is_purged_of_2000_keys() {
    on_emulator::<DynamoStore>(Cloud::Dynamo, 2_000);
}

#[test]
fn cosmos_is_purged() {
    on_emulator::<CosmosStore>(Cloud::Cosmos, 10);
}

#[test]
fn firestore_is_purged() {
    let clock = FakeClock::new();
    let server = FirestoreServer::start_with_clock(&clock);
    only_unused_records_go::<FirestoreStore>(&server.url(), 310, |seconds| clock.set(seconds.into()));
}

#[test]
#[ignore = "full: starts an API server, and fills more than a page"]
fn kubernetes_is_purged_except_for_the_leases_of_other_programs() {
    let server = KubeServer::start();
    let front = HttpProxy::start(server.port());
    let url = KubeServer::url_at(&front.address());
    only_unused_records_go::<KubeStore>(&url, 510, |seconds| front.set_ahead(seconds.into()));
    let store: KubeStore = open(&url);
    write(&store, "election-a", IDLE);
    write(&store, "election-b", IDLE);
    server.kubectl(&["label", "lease", "election-a", "app=other"], "");
    assert_eq!(RUNTIME.block_on(Purger::default().purge(&store, "election", HOUR)).unwrap(), 1);
    assert_eq!(keys(&store)[0], "election-a");
}

/// The proxy shifts every header that equals the `Date`, so the `Last-Modified` of each object must be older.
fn set_bucket_ahead(front: &HttpProxy, seconds: i32) {
    std::thread::sleep(Duration::from_millis(1_100));
    front.set_ahead(seconds.into());
}

/// Checks the condition of each deletion, as the service does and its emulator does not.
fn check_deletions(front: &HttpProxy, server: String, condition: &'static str, version: &'static str) {
    front.act(move |request| {
        let Some(target) = request.first_line().strip_prefix("DELETE ") else { return HttpAction::Pass };
        let mut connection = std::net::TcpStream::connect(&server).unwrap();
        write!(connection, "GET {target}\r\nhost: {server}\r\nconnection: close\r\n\r\n").unwrap();
        let mut reply = String::new();
        connection.read_to_string(&mut reply).unwrap();
        let is_met = reply.to_lowercase().contains(&format!("\n{version}: {}\r", request.header(condition).unwrap()));
        if is_met { HttpAction::Pass } else { xml_error(412, "PreconditionFailed") }
    });
}

#[test]
fn buckets_are_purged() {
    crate::side_by_side([ObjectServerKind::S3, ObjectServerKind::Gcs, ObjectServerKind::Azure], |kind| {
        let server = ObjectServer::start(kind);
        let front = HttpProxy::start(server.port());
        match kind {
            ObjectServerKind::S3 => check_deletions(&front, server.address(), "if-match", "etag"),
            ObjectServerKind::Gcs => {
                check_deletions(&front, server.address(), "x-goog-if-generation-match", "x-goog-generation")
            }
            _ => {}
        }
        let url = ObjectServer::url_at(kind, &front.address());
        RUNTIME.block_on(dlocks::registry().init(&url.parse().unwrap())).unwrap();
        only_unused_records_go::<ObjectRecordStore>(&url, 10, |seconds| set_bucket_ahead(&front, seconds));
        // The suite can't check this on the emulators that ignore the condition.
        let store: ObjectRecordStore = open(&url);
        let outdated = write(&store, "shop/withdrawn", IDLE);
        write(&store, "shop/withdrawn", IDLE);
        assert!(!RUNTIME.block_on(store.delete(&key("shop/withdrawn"), &outdated)).unwrap());
    });
}

#[test]
fn bucket_that_ignores_the_condition_of_a_deletion_is_not_purged() {
    let server = Store::start(Cloud::S3);
    let store: ObjectRecordStore = open(&server.url_with_key());
    write(&store, "shop/a", IDLE);
    server.front.act(|_| HttpAction::Ignore("if-match"));
    set_bucket_ahead(&server.front, 7_200);
    assert_eq!(purge(&store).unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(keys(&store), ["shop/a"]);
}

#[test]
fn each_write_of_an_earlier_release_keeps_a_dynamodb_item_for_the_whole_time() {
    use aws_sdk_dynamodb::types::AttributeValue::S;
    let server = Store::start(Cloud::Dynamo);
    let store: DynamoStore = open(&server.url_with_key());
    let put = server.dynamo_client().put_item().table_name("locks").item("lock_key", S("shop/a".into()));
    for hours in [2, 4] {
        server.front.set_ahead(hours * 3_600);
        let put = put.clone().item("record", S(IDLE.into())).item("version", S(format!("{hours:016x}")));
        RUNTIME.block_on(put.send()).unwrap();
        assert_eq!([purge(&store).unwrap(), purge(&store).unwrap()], [0, 0]);
    }
    server.front.set_ahead(6 * 3_600);
    assert_eq!(purge(&store).unwrap(), 1);
}

#[test]
fn closed_and_dropped_clients_stop_purging() {
    let server = Store::start(Cloud::Dynamo);
    let url = server.url_with_key() + "&purge_after=1M";
    // On this runtime, no task can run between connecting and closing.
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        drop(DynamoStore::connect(&url.parse().unwrap()).await.unwrap());
        let closed = DynamoStore::connect(&url.parse().unwrap()).await.unwrap();
        closed.close().await.unwrap();
        server.front.take_log();
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        assert_eq!(server.front.take_log(), [""; 0]);
    });
}

#[test]
fn less_than_an_hour_is_refused_before_any_request() {
    let address = format!("127.0.0.1:{}", dlock_fixtures::free_port());
    for url in
        crate::store::ALL.map(|cloud| cloud.url_with_key(&address)).into_iter().chain([KubeServer::url_at(&address)])
    {
        let error = RUNTIME.block_on(dlocks::connect(&format!("{url}&purge_after=59m"))).unwrap_err();
        assert!(error.to_string().contains("use 1h or more"), "{url}: {error}");
    }
}
