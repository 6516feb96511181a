//! Pins what each backend sends to its store: the name of a lock, the stored values, the notifications, and the token
//! factor.
//!
//! Released clients rely on all of this (docs/COMPATIBILITY.md). If a test fails, change the backend back; only add
//! patterns.
#![cfg(unix)]
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{Relay, Store};
use dlocks::{FencingToken, Locks};
use std::time::Duration;

/// A key with the characters that backends escape.
const KEY: &str = "Pin/user:{42} 50%.ä";

async fn connect(url: &str) -> Locks {
    let mut config = dlocks::Config::new(url.parse().unwrap());
    config.label = Some("pin".to_owned());
    dlocks::registry().connect_with(&config).await.unwrap()
}

/// Hands an exclusive lock over to a waiter, and then takes a shared lock and a permit. Returns the first token.
///
/// The hand-over waits for `is_ready`, for up to 30 seconds.
#[allow(clippy::future_not_send, reason = "a test runs it on its own thread")]
async fn use_locks(url: &str, is_ready: impl Fn() -> bool) -> FencingToken {
    let one = connect(url).await;
    let other = connect(url).await;
    let guard = one.lock(KEY).acquire().await.unwrap();
    let token = guard.token();
    let waiter = tokio::spawn(other.lock(KEY).acquire());
    while one.inspect(KEY).await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let began = std::time::Instant::now();
    while !is_ready() && began.elapsed() < Duration::from_secs(30) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
    one.lock("readers").shared().acquire().await.unwrap().release().await.unwrap();
    one.lock("pool").permits(3).acquire().await.unwrap().release().await.unwrap();
    one.close().await.unwrap();
    other.close().await.unwrap();
    token
}

/// Whether `text` begins with `pattern`, in which `…` stands for an id or a number.
fn begins_with(text: &str, pattern: &str) -> bool {
    let Some((fixed, rest)) = pattern.split_once('…') else { return text.starts_with(pattern) };
    let Some(text) = text.strip_prefix(fixed) else { return false };
    let most = text.bytes().take_while(|byte| byte.is_ascii_hexdigit() || b"-:.TZ".contains(byte)).count();
    (1..=most).any(|length| begins_with(&text[length..], rest))
}

fn expect_patterns(store: &str, bytes: &[u8], patterns: &[&str]) {
    // Some stores embed the record in another JSON document.
    let text = String::from_utf8_lossy(bytes).replace("\\\"", "\"");
    for pattern in patterns {
        let is_found =
            text.match_indices(pattern.split('…').next().unwrap()).any(|(at, _)| begins_with(&text[at..], pattern));
        assert!(
            is_found,
            "the format of {store} has changed: the backend no longer writes\n{pattern}\nIt wrote:\n{text}"
        );
    }
}

async fn expect_traffic(name: &str, patterns: &[&[&str]]) -> FencingToken {
    let store = Store::named(name).unwrap();
    let (server, _) = store.start();
    let relay = Relay::recording(server.port());
    // A waiter on PostgreSQL starts to listen only after it has joined the queue.
    let is_listening = || name != "postgres" || String::from_utf8_lossy(&relay.sent()).contains("LISTEN");
    let token = use_locks(&store.url_at(&[relay.port()]), is_listening).await;
    expect_patterns(name, &relay.sent(), &patterns.concat());
    token
}

/// Record JSON 1: a holder, a waiter, an idle record, and the other modes.
const RECORD: &[&str] = &[
    concat!(
        r#""v":1,"last_token":…,"last_exclusive":…,"holders":[{"id":"…","mode":"exclusive","#,
        r#""ttl_ms":30000,"label":"pin","since":…,"#,
    ),
    r#","token":…,"floor":…,"expires":…}]"#,
    r#""queue":[{"id":"…","mode":"exclusive","ttl_ms":30000,"label":"pin","since":…,"#,
    r#","alive_until":…}]}"#,
    r#""v":1,"last_token":…,"last_exclusive":…}"#,
    r#""mode":"shared""#,
    r#""mode":{"permit":{"limit":3}}"#,
];

/// The value of an entry in a store with sessions.
const ENTRY: &str = r#"{"label":"pin","since":"…"}"#;

macro_rules! pinned {
    ($($name:ident: $($patterns:expr),*;)*) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            expect_traffic(stringify!($name), &[$($patterns),*]).await;
        })*
    };
}

pinned! {
    postgres: RECORD, &[
        KEY,
        "INSERT INTO dlock_locks (version, record, holders, expires, last_token, key, changed)",
        "COMMENT ON TABLE dlock_locks IS 'dlock schema 2'",
        r#"LISTEN "dlock_…""#,
        r#""origin":"…""#,
        r#"[["dlock_…","…"]]"#,
    ];
    mariadb: RECORD, &[
        // The bytes of `KEY`.
        "X'50696e2f757365723a7b34327d203530252ec3a4'",
        " INTO dlock_locks (version, record, holders, expires, last_token, `key`, changed)",
        "COMMENT = 'dlock schema 2'",
    ];
    dynamo: RECORD, &[
        r#""lock_key":{"S":"Pin/user:{42} 50%.ä"}"#, r#""record":{"S":"{"v":1,"#, r#""version":{"S":"…"}"#,
    ];
    firestore: RECORD, &[
        r#"/documents/locks/Pin%2Fuser:{42}%2050%25.%C3%A4""#,
        r#""record":{"stringValue":"{"v":1,"#,
        r#""write_id":{"stringValue":"…"}"#,
    ];
    cosmos: RECORD, &[r#"{"id":"Pin=2fuser=3a=7b42=7d=2050=25=2e=c3=a4","record":"{"v":1,"#];
    s3: RECORD, &[
        "PUT /locks/locks/Pin%252Fuser%3A%7B42%7D%252050%2525%252E%25C3%25A4 ",
        r#"{"lock":"Pin/user:{42} 50%.ä","write":"…","v":1,"#,
    ];
    mongo: RECORD, &[
        // Each BSON text begins with its length, and ends with a zero.
        "findAndModify\0\x0c\0\0\0dlock_locks\0",
        "_id\0\x15\0\0\0Pin/user:{42} 50%.ä\0\x02v\0\x11\0\0\0…\0\x02record\0",
        "at\0\x06\0\0\0$$NOW\0",
        "\x08idle\0\x01",
        r#""origin":"…""#,
        "granted\0\x32\0\0\0…:…\0",
    ];
    nats: RECORD, &[
        r#""name":"KV_dlock""#,
        "HPUB $KV.dlock.Pin/user=3a=7b42=7d=2050=25=2e=c3=a4 ",
        r#""origin":"…""#,
        "SUB dlock.grants.dlock.… ",
        "PUB dlock.grants.dlock.… 32\r\n…\r\n",
    ];
    kube: RECORD, &[
        r#""name":"dlock-pin-user--42--50----3605ded989c4b68bdf020001cca2052a""#,
        r#""dlock/key":"Pin/user:{42} 50%.ä""#,
        r#""dlock/record":"{"v":1,"#,
        r#""dlock/notify":"…""#,
        r#""holderIdentity":"pin_…""#,
    ];
}

/// Checks the traffic of a store with sessions, whose tokens are its revisions times 1,024.
async fn expect_entries(store: &str, patterns: &[&str]) {
    let token = expect_traffic(store, &[patterns]).await;
    assert_eq!(FencingToken::from_revision(3), FencingToken(3 * 1024), "the token factor has changed");
    assert_eq!(token.0 % 1024, 0, "the first token of a lease on {store} is no longer a revision times 1,024");
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd() {
    let names =
        ["dlock/Pin%2Fuser:{42}%2050%25.%C3%A4/x-…", "dlock/readers/s-…", "dlock/pool/p3-…", "dlock/.withdrawn/…"];
    expect_entries("etcd", &[&names[..], &[ENTRY]].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zk() {
    let names = [
        "/dlock/Pin%2Fuser:{42}%2050%25.%C3%A4/_c_…-lock-",
        "/dlock/readers/_c_…-r-lock-",
        "/dlock/pool/_c_…-p3-lock-",
    ];
    expect_entries("zk", &[&names[..], &[ENTRY]].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consul() {
    let names = [
        r#""dlock/Pin=2fuser=3a=7b42=7d=2050=25=2e=c3=a4/x-…""#,
        r#""dlock/readers/s-…""#,
        r#""dlock/pool/p3-…""#,
        r#""dlock/.withdrawn/…""#,
    ];
    // The beginning of `ENTRY`, in Base64.
    expect_entries("consul", &[&names[..], &[r#""Value":"eyJsYWJlbCI6InBpbiIsInNpbmNlIjoi"#]].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local() {
    let folder = tempfile::TempDir::new().unwrap();
    let folder = folder.path();
    let locks = connect(&format!("local:{}/locks.db", folder.display())).await;
    let guard = locks.lock(KEY).acquire().await.unwrap();
    let bytes = ["locks.db", "locks.db-wal"].map(|name| std::fs::read(folder.join(name)).unwrap()).concat();
    guard.release().await.unwrap();
    locks.close().await.unwrap();
    let table = "CREATE TABLE locks (key TEXT PRIMARY KEY, version INTEGER NOT NULL, record TEXT NOT NULL)";
    // In the header, `user_version` is 1 and `application_id` is "dlck".
    expect_patterns("local", &bytes, &[KEY, RECORD[0], RECORD[1], table, "\0\0\0\u{1}\0\0\0\0dlck"]);
    #[cfg(target_os = "linux")]
    expect_patterns("local", &bytes, &[r#""origin":"time:[…] … …""#]);
}
