//! Servers that are missing, hang, crash or are cut off.

use crate::common::{assert_error, assert_finding, connect, raw_client, registry, run, until, use_lock};
use dlock_core::ErrorKind::{Closed, InvalidConfig, Unavailable, Unsupported};
use dlock_core::backend::LockBackend;
use dlock_core::{LockKey, Locks, Registry, Result, Severity};
use dlock_fixtures::{MongoOptions, MongoServer, Relay, with_data_on_disk};
use dlock_mongo::{MongoBackend, MongoStore};
use futures_util::future::join_all;
use mongodb::bson::{Bson, Document, doc};
use std::time::{Duration, Instant};

/// No member calls an election by itself during a test.
const NEVER: Duration = Duration::from_secs(600);

async fn expect_unavailable_in_time(url: &str, text: &str) {
    let begun = Instant::now();
    assert_error(registry().connect(&format!("{url}&op_timeout=3s")).await, Unavailable, text);
    assert!(begun.elapsed() < Duration::from_secs(4), "[delay] connecting took {:?}", begun.elapsed());
}

pub(crate) async fn unreachable_server_is_named() {
    expect_unavailable_in_time(&MongoServer::url_at("127.0.0.1:1"), "no server can be reached").await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    expect_unavailable_in_time(&MongoServer::url_at(&address), &address).await;
}

pub(crate) async fn replica_set_without_a_configuration_is_named() {
    let server =
        MongoServer::start_standalone(&MongoOptions { arguments: &["--replSet=tests"], ..MongoOptions::default() });
    assert_error(connect(&MongoServer::url_of_set(&server.address())).await, Unavailable, "rs.initiate()");
}

pub(crate) async fn server_may_require_an_api_version() {
    let server = MongoServer::start_standalone(&with_test_commands());
    let early = connect(&server.url()).await.unwrap();
    let guard = early.lock("held").acquire().await.unwrap();
    let client = raw_client(&server.url()).await;
    run(&client, "admin", doc! { "setParameter": 1, "requireApiVersion": true }).await;
    let with_client = Registry::new().with(dlock_mongo::driver_with(client));
    assert_error(with_client.connect("mongodb://").await, InvalidConfig, "server_api");
    let late = connect(&server.url()).await.unwrap();
    use_lock(&late, "one").await.unwrap();
    assert_finding(&late, "replica", Severity::Ok, "standalone").await;
    until("the earlier client names a version", async || early.inspect("held").await.is_ok()).await;
    guard.release().await.unwrap();
}

fn with_test_commands() -> MongoOptions {
    MongoOptions { arguments: &["--setParameter=enableTestCommands=1"], ..MongoOptions::default() }
}

/// Makes the server answer the next commands of this name with an error code.
async fn refuse(client: &mongodb::Client, command: &str, code: i32, times: i32) {
    let data = doc! { "failCommands": [command], "errorCode": code };
    run(client, "admin", doc! { "configureFailPoint": "failCommand", "mode": { "times": times }, "data": data }).await;
}

pub(crate) async fn feature_that_documentdb_lacks_is_no_outage() {
    let server = MongoServer::start_standalone(&with_test_commands());
    let client = raw_client(&server.url()).await;
    refuse(&client, "aggregate", 304, 1).await;
    assert_error(connect(&server.url()).await, Unsupported, "use MongoDB itself");
}

/// Atlas has this code for a missing right, and also for passing failures.
pub(crate) async fn job_that_ends_during_refusals_runs_once() {
    let server = MongoServer::start_standalone(&with_test_commands());
    let client = raw_client(&server.url()).await;
    let job = async || connect(&server.url()).await.unwrap().job("migration").once_for("v1");
    let work = async |_| {
        refuse(&client, "findAndModify", 8_000, 2).await;
        Ok::<_, dlock_core::Error>(())
    };
    let _ran = job().await.run(work).await.unwrap();
    assert!(job().await.done().await.unwrap().is_some());
}

pub(crate) async fn hanging_server_does_not_exhaust_the_pool() {
    let server = MongoServer::start_standalone(&MongoOptions::default());
    let relay = Relay::to(server.port());
    let url = relay.url(&server.url());
    let client = raw_client(&format!("{url}&maxPoolSize=2")).await;
    let with_client = Registry::new().with(dlock_mongo::driver_with(client.clone()));
    let given = with_client.connect("mongodb://?op_timeout=2s").await.unwrap();
    let own = registry().connect(&format!("{url}&op_timeout=2s")).await.unwrap();
    let crowd = async |locks: &Locks| join_all((0..40).map(|_| locks.inspect("one"))).await;
    for locks in [&given, &own] {
        crowd(locks).await;
        // The open connections never get a reply again.
        relay.forget_connections();
        assert!(crowd(locks).await.iter().any(Result::is_err));
        until("all requests succeed again", async || crowd(locks).await.iter().all(Result::is_ok)).await;
    }

    // Now new connections hang too, in their handshake.
    relay.cut();
    for _ in 0..2 {
        assert!(crowd(&own).await.iter().all(Result::is_err));
    }
    relay.mend();
    until("the client has new connections", async || own.inspect("one").await.is_ok()).await;
}

pub(crate) async fn secondary_alone_and_arbiter_are_named() {
    let mut servers = MongoServer::start_cluster(3, NEVER);
    let through_secondary = MongoServer::url_of_set(&servers[1].address());
    expect_unavailable_in_time(&servers[1].url(), "only a secondary").await;
    let locks = connect(&through_secondary).await.unwrap();
    assert_finding(&locks, "replica", Severity::Ok, "3 members").await;
    assert_finding(
        &locks,
        "chaining",
        Severity::Warning,
        "chainingAllowed to false with rs.reconfig(), or add ttl=45s",
    )
    .await;
    assert_finding(&connect(&format!("{through_secondary}&ttl=45s")).await.unwrap(), "chaining", Severity::Ok, "TTL")
        .await;

    let primary = raw_client(&servers[0].url()).await;
    run(&primary, "admin", doc! { "setDefaultRWConcern": 1, "defaultWriteConcern": { "w": 1 } }).await;
    let reconfigure = async |change: &dyn Fn(&mut Vec<Bson>)| {
        let reply = run(&primary, "admin", doc! { "replSetGetConfig": 1 }).await;
        let mut config = reply.get_document("config").unwrap().clone();
        config.insert("version", config.get_i32("version").unwrap() + 1);
        config.get_document_mut("settings").unwrap().insert("chainingAllowed", false);
        change(config.get_array_mut("members").unwrap());
        run(&primary, "admin", doc! { "replSetReconfig": config, "force": true }).await;
    };
    reconfigure(&|_| {}).await;
    assert_finding(&locks, "chaining", Severity::Ok, "from the primary").await;
    reconfigure(&|members| drop(members.pop())).await;
    assert_finding(&locks, "replica", Severity::Warning, "two members").await;
    let arbiter = doc! { "_id": 7, "host": servers[2].address(), "arbiterOnly": true };
    servers[2].kill();
    reconfigure(&|members| members.push(arbiter.clone().into())).await;
    assert_finding(&locks, "replica", Severity::Warning, "arbiter").await;

    servers[0].kill();
    expect_unavailable_in_time(&through_secondary, "only a secondary").await;
}

/// The other members might have granted the lock meanwhile. With weaker concerns, each of these calls would succeed.
pub(crate) async fn cut_off_primary_neither_grants_nor_reports_a_free_lock() {
    let servers = MongoServer::start_cluster(3, NEVER);
    let locks = registry().connect(&format!("{}&op_timeout=3s", servers[0].url())).await.unwrap();
    use_lock(&connect(&servers[0].url()).await.unwrap(), "used").await.unwrap();
    let _held = connect(&format!("{}&ttl=1h", servers[0].url())).await.unwrap().lock("held").acquire().await.unwrap();
    servers[1..].iter().for_each(MongoServer::pause);
    assert_error(locks.inspect("used").await, Unavailable, "in time");
    assert_error(locks.job("nightly").history().await, Unavailable, "in time");
    assert_error(locks.lock("new").try_acquire().await, Unavailable, "in time");
    // This write meets another version, so it leaves the record as it is.
    assert_error(locks.lock("held").try_acquire().await, Unavailable, "in time");
    let hello = run(&raw_client(&servers[0].url()).await, "admin", doc! { "hello": 1 }).await;
    assert!(hello.get_bool("isWritablePrimary").unwrap(), "the server must still take itself for the primary");
}

pub(crate) async fn standalone_server_keeps_confirmed_locks_through_crashes() {
    let mut server = with_data_on_disk(|| MongoServer::start_standalone(&MongoOptions::default()));
    for key in ["one", "two", "three"] {
        let locks = connect(&format!("{}&ttl=1h", server.url())).await.unwrap();
        let guard = locks.lock(key).acquire().await.unwrap();
        server.restart();
        let info = connect(&server.url()).await.unwrap().inspect(key).await.unwrap();
        assert!(info.is_held() && info.last_token >= Some(guard.token()), "{info:?}");
    }
}

/// A waiter must not see a grant that a crash can still undo, because the next holder would get the same token.
pub(crate) async fn standalone_server_keeps_what_a_client_has_read() {
    let options = MongoOptions { arguments: &["--journalCommitInterval=500"], ..MongoOptions::default() };
    let mut server = with_data_on_disk(|| MongoServer::start_standalone(&options));
    let locks = connect(&format!("{}&ttl=1h", server.url())).await.unwrap();
    let guard = locks.lock("held").acquire().await.unwrap();
    let raw = raw_client(&server.url()).await.database("test").collection::<Document>("dlock_locks");
    let mut copy = raw.find_one(doc! { "_id": "held" }).await.unwrap().unwrap();
    copy.insert("_id", "not in the journal");
    raw.insert_one(copy).await.unwrap();
    assert!(locks.inspect("not in the journal").await.unwrap().is_held());
    server.restart();
    let info = connect(&server.url()).await.unwrap().inspect("not in the journal").await.unwrap();
    assert!(info.is_held() && info.last_token >= Some(guard.token()), "{info:?}");
}

pub(crate) async fn close_ends_the_requests_in_flight_without_a_panic() {
    let server = MongoServer::start_standalone(&MongoOptions::default());
    let url = format!("{}&op_timeout=30s", server.url()).parse().unwrap();
    let key = LockKey::new("one").unwrap();
    for _ in 0..10 {
        let backend = MongoBackend::with_store(MongoStore::connect(&url).await.unwrap());
        let look = async |_| loop {
            if let Err(error) = backend.inspect(&key).await {
                return error;
            }
        };
        let close = async {
            backend.inspect(&key).await.unwrap();
            backend.close().await.unwrap();
        };
        let (errors, ()) = tokio::join!(join_all((0..50).map(look)), close);
        assert!(errors.iter().all(|error| error.kind() == Closed), "{errors:?}");
    }
}
