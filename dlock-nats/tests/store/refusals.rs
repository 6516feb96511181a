//! If a request fails, the client must report the failure. It must not report that another client holds the lock.
#![allow(clippy::unwrap_used)]

use crate::common::{api, raw_client};
use dlock_conformance::assert_never_contended;
use dlock_core::backend::record::{Change, Entry, Holder, Record, RecordStore, StoreTime};
use dlock_core::{Effect, Error, ErrorKind, HolderId, LockKey, Locks, Mode, Moment, Result};
use dlock_fixtures::{NatsOptions, NatsServer, Peer};
use dlock_nats::{NatsBackend, NatsStore};

use std::time::Duration;
use tokio::task::JoinSet;

async fn connect(url: &str) -> Result<NatsBackend> {
    Ok(NatsBackend::with_store(NatsStore::connect(&url.parse()?).await?))
}

async fn connect_error(url: &str) -> Error {
    connect(url).await.map(drop).unwrap_err()
}

/// Returns a client with the same connection, for calls that have to time out.
fn hasty(locks: &Locks) -> Locks {
    Locks::builder(locks.backend().clone()).op_timeout(Duration::from_millis(300)).build().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_unavailable() {
    let mut server = NatsServer::start();
    let locks = Locks::new(connect(&format!("{}?create=true", server.url())).await.unwrap()).unwrap();
    server.kill();
    let error = assert_never_contended(&hasty(&locks), "gone").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    let error = connect_error(&server.url()).await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_server_is_unavailable() {
    let server = NatsServer::start();
    let locks = Locks::new(connect(&format!("{}?create=true", server.url())).await.unwrap()).unwrap();
    server.pause();
    let error = assert_never_contended(&hasty(&locks), "paused").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    server.resume();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_hangs_however_many_have_failed() {
    let mut server = NatsServer::start();
    let store = NatsStore::connect(&format!("{}?create=true", server.url()).parse().unwrap()).await.unwrap();
    server.kill();
    // This write grants the lock to another client's waiter.
    let id = HolderId::random();
    let entry = Entry {
        id: id.clone(),
        mode: Mode::Exclusive,
        ttl_ms: 1_000,
        label: String::new(),
        since: 0,
        tokens: 1,
        origin: Some("other".to_owned()),
    };
    let holder = Holder { entry, token: 1, floor: 1, expires: StoreTime(0) };
    let next = Record { holders: vec![holder], ..Record::default() };
    let key = LockKey::new("a").unwrap();
    let change = Change { key, expected: None, next, granted: vec![id], answer_by: Moment::MIN };
    let fail = async {
        // The driver keeps up to 2048 messages until it is connected again.
        let mut not_sent = 0;
        while not_sent < 3_000 {
            let error = store.swap(&change).await.unwrap_err();
            not_sent += usize::from(error.effect() == Effect::NotApplied);
        }
    };
    tokio::time::timeout(Duration::from_secs(20), fail).await.expect("each call returns in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_without_a_majority_is_unavailable() {
    let mut cluster = NatsServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()]);
    let locks = Locks::new(connect(&format!("{}?create=true", cluster[0].url())).await.unwrap()).unwrap();
    locks.lock("before").acquire().await.unwrap().release().await.unwrap();
    cluster[1].kill();
    cluster[2].kill();
    let error = assert_never_contended(&hasty(&locks), "no majority").await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_password_is_unauthorized() {
    let login = |password| format!("authorization {{ user: app, password: {password} }}");
    let mut server = NatsServer::start_with(&NatsOptions { configuration: login("right"), ..Default::default() });
    let url = format!("{}?create=true", server.url().replace("://", "://app:right@"));
    let locks = Locks::new(connect(&url).await.unwrap()).unwrap();
    locks.lock("before").acquire().await.unwrap().release().await.unwrap();
    server.configure(&login("other"));
    assert_never_contended(&hasty(&locks), "changed password").await;
    let error = locks.lock("a").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn error_says_that_jetstream_is_off() {
    let off = NatsServer::start_with(&NatsOptions { without_jetstream: true, ..Default::default() });
    let accounts = "accounts { APP { users = [{ user: app, password: right }] } }".to_owned();
    let off_for_account = NatsServer::start_with(&NatsOptions { configuration: accounts, ..Default::default() });
    for url in [off.url(), off_for_account.url().replace("://", "://app:right@")] {
        let error = connect_error(&url).await;
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        assert!(error.to_string().contains("JetStream is off"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn error_says_how_to_create_the_bucket() {
    let server = NatsServer::start();
    let error = connect_error(&format!("{}/locks", server.url())).await;
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(error.to_string().contains("bucket locks does not exist; run `dlock init`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_that_can_lose_keys_is_refused() {
    let server = NatsServer::start();
    let client = raw_client(&server.url()).await;
    for (name, setting, word) in [
        ("a", r#""max_age":60000000000"#, "after some time"),
        ("b", r#""max_msgs":10,"discard":"old""#, "when it is full"),
        ("c", r#""storage":"memory""#, "stored in memory"),
        ("d", r#""retention":"interest""#, "(retention)"),
        ("e", r#""retention":"workqueue""#, "(retention)"),
        ("f", r#""max_bytes":100000"#, "when it is full"),
        ("g", r#""persist_mode":"async""#, "(persist_mode)"),
        ("h", r#""subjects":[],"mirror":{"name":"KV_a"}"#, "(mirror)"),
        ("i", r#""sources":[{"name":"KV_a"}]"#, "(sources)"),
        ("j", r#""subject_transform":{"src":"$KV.j.>","dest":"other.>"}"#, "(subject_transform)"),
        ("k", r#""no_ack":true"#, "(no_ack)"),
        ("l", r#""allow_msg_counter":true"#, "(allow_msg_counter)"),
        (
            "m",
            r#""discard":"new","discard_new_per_subject":true,"max_msgs_per_subject":1"#,
            "(discard_new_per_subject)",
        ),
        ("n", r#""subjects":["$KV.n.job"]"#, "(subjects)"),
    ] {
        create_stream(&client, name, setting).await;
        let error = connect_error(&format!("{}/{name}", server.url())).await;
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
        assert!(error.to_string().contains(word), "{error}");
    }
}

/// Creates the stream of a bucket. `settings` are fields of a JSON object.
async fn create_stream(client: &async_nats::Client, bucket: &str, settings: &str) {
    let mut stream: serde_json::Value = serde_json::from_str(&format!("{{{settings}}}")).unwrap();
    stream["name"] = format!("KV_{bucket}").into();
    if stream["subjects"].is_null() {
        stream["subjects"] = [format!("$KV.{bucket}.>")].into();
    }
    let reply = api(client, &format!("STREAM.CREATE.KV_{bucket}"), &stream.to_string()).await;
    assert!(!reply.contains("\"error\""), "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn harmless_settings_are_accepted_until_somebody_changes_them() {
    let server = NatsServer::start();
    let client = raw_client(&server.url()).await;
    let settings = r#""subjects":["$KV.*.*"],"max_msgs_per_subject":5,"allow_msg_ttl":true,"compression":"s2""#;
    create_stream(&client, "dlock", settings).await;
    let locks = Locks::new(connect(&server.url()).await.unwrap()).unwrap();
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
    for (change, word) in [(r#""max_age":60000000000"#, "(max_age)"), (r#""sealed":true"#, "(sealed)")] {
        api(&client, "STREAM.UPDATE.KV_dlock", &format!(r#"{{"name":"KV_dlock",{settings},{change}}}"#)).await;
        let error = locks.inspect("a").await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(word), "{}", error.chain());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn error_says_that_the_bucket_is_full() {
    let server = NatsServer::start();
    create_stream(
        &raw_client(&server.url()).await,
        "dlock",
        r#""max_msgs":1,"max_msgs_per_subject":1,"discard":"new""#,
    )
    .await;
    let locks = Locks::new(connect(&format!("{}?op_timeout=5s", server.url())).await.unwrap()).unwrap();
    locks.lock("a").acquire().await.unwrap().release().await.unwrap();
    let error = locks.lock("b").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("bucket dlock is full"), "{}", error.chain());
}

/// The permissions that README.md lists.
const PUBLISH: [&str; 4] =
    ["$KV.dlock.>", "$JS.API.STREAM.INFO.KV_dlock", "$JS.API.STREAM.MSG.GET.KV_dlock", "dlock.grants.dlock.*"];
const SUBSCRIBE: [&str; 2] = ["dlock.grants.dlock.*", "_INBOX.>"];

/// Returns a server configuration that restricts the user `app` to the given subjects.
fn permissions(publish: &[&str], subscribe: &[&str]) -> String {
    format!(
        "authorization {{ users = [{{ user: root, password: root }}, {{ user: app, password: right, permissions: {{ \
         publish: {publish:?}, subscribe: {subscribe:?} }} }}] }}"
    )
}

/// Starts a server and creates a bucket. The user `app` may use only the given subjects.
async fn guarded(publish: &[&str], subscribe: &[&str]) -> NatsServer {
    let configuration = permissions(publish, subscribe);
    let server = NatsServer::start_with(&NatsOptions { configuration, ..Default::default() });
    NatsStore::init(&server.url().replace("://", "://root:root@").parse().unwrap()).await.unwrap();
    server
}

/// The URL for the user `app`.
fn app_url(server: &NatsServer) -> String {
    server.url().replace("://", "://app:right@")
}

async fn use_lock(server: &NatsServer) -> Result<()> {
    let locks = Locks::new(connect(&app_url(server)).await?)?;
    let guard = locks.lock("a").acquire().await?;
    assert!(locks.lock("a").try_acquire().await?.is_none());
    guard.release().await
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_permissions_are_enough() {
    use_lock(&guarded(&PUBLISH, &SUBSCRIBE).await).await.unwrap();
}

/// Checks that the error names the missing subject.
async fn assert_named(missing: &str, publish: &[&str], subscribe: &[&str]) {
    let error = use_lock(&guarded(publish, subscribe).await).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{missing}: {}", error.chain());
    assert!(error.to_string().contains(missing.trim_end_matches(['>', '*'])), "{missing}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_permission_is_named() {
    for missing in PUBLISH {
        let others: Vec<_> = PUBLISH.into_iter().filter(|subject| *subject != missing).collect();
        assert_named(missing, &others, &SUBSCRIBE).await;
    }
    assert_named(SUBSCRIBE[0], &PUBLISH, &SUBSCRIBE[1..]).await;
    assert_named(SUBSCRIBE[1], &PUBLISH, &SUBSCRIBE[..1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_permission_to_receive_replies_is_named() {
    let mut server = guarded(&PUBLISH, &SUBSCRIBE).await;
    let locks = Locks::new(connect(&app_url(&server)).await.unwrap()).unwrap();
    locks.lock("before").acquire().await.unwrap().release().await.unwrap();
    server.configure(&permissions(&PUBLISH, &SUBSCRIBE[..1]));
    assert_never_contended(&hasty(&locks), "no permission to receive replies").await;
    let error = locks.lock("a").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
    assert!(error.to_string().contains("_INBOX.>"), "{error}");
}

/// All tasks share one thread with the NATS driver. As a result, the driver may receive many errors before any waiting
/// task gets to run. Each task must still get the error for its own request.
#[tokio::test]
async fn each_denied_request_gets_its_own_error() {
    let server = guarded(&PUBLISH[1..], &SUBSCRIBE).await;
    let store = NatsStore::connect(&app_url(&server).parse().unwrap()).await.unwrap();
    let mut requests = JoinSet::new();
    for number in 0..50 {
        let store = store.clone();
        let key = LockKey::new(format!("lock{number}")).unwrap();
        let change =
            Change { key, expected: None, next: Record::default(), granted: Vec::new(), answer_by: Moment::MAX };
        requests.spawn(async move { (number, store.swap(&change).await.unwrap_err()) });
    }
    for (number, error) in requests.join_all().await {
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        assert!(error.to_string().contains(&format!("\"$KV.dlock.lock{number}\"")), "{error}");
    }
}
