//! In every store, an error leads with its cause, says where an outage is, and stays short.

use dlock_fixtures::{PATIENT, Store, with_parameters};
use dlocks::backend::{Driver, PathKind, StoreTable};
use dlocks::blocking::connect;
use dlocks::{Error, ErrorKind, Registry};
use std::error::Error as StdError;
use std::time::Duration;

const SHORT: &str = "op_timeout=2s";

macro_rules! on_stores {
    ($($(#[$level:meta])* $store:ident,)*) => {$(
        #[test]
        $(#[$level])*
        fn $store() {
            outage_names_the_address(stringify!($store));
        }
    )*};
}

on_stores! {
    redis,
    etcd,
    dynamo,
    s3,
    firestore,
    #[ignore = "full: a further store"] postgres,
    #[ignore = "full: a further store"] mariadb,
    #[ignore = "full: a further store"] zk,
    #[ignore = "full: a further store"] consul,
    #[ignore = "full: a further store"] nats,
    #[ignore = "full: a further store"] mongo,
    #[ignore = "full: a further store"] kube,
    #[ignore = "full: a further store"] cosmos,
    #[ignore = "full: a further store"] gcs,
    #[ignore = "full: a further store"] azure,
}

#[track_caller]
fn assert_outage(error: &Error, port: u16) {
    println!("{error:?}");
    let text = error.to_string();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error:?}");
    assert_eq!(text.matches(&format!("127.0.0.1:{port}")).count(), 1, "{text}");
    assert!(text.len() < 300, "{text}");
    assert!(error.source().is_none_or(|source| !text.contains(&source.to_string())), "{error:?}");
    assert!(error.chain().matches("os error").count() <= 1, "{error:?}");
}

/// Retries, because a server that has just started may need more than the short timeout.
fn connect_soon(url: &str) -> dlocks::blocking::Locks {
    (0..15).find_map(|_| connect(url).ok()).unwrap_or_else(|| connect(url).unwrap())
}

fn outage_names_the_address(name: &str) {
    let (mut server, url) = Store::named(name).unwrap().start();
    let url = with_parameters(&url, SHORT);
    let locks = connect_soon(&url);
    let after_host = url.split_once("127.0.0.1:").unwrap().1;
    let port = after_host.split(['/', '?', '&']).next().unwrap().parse().unwrap();
    server.kill();
    std::thread::scope(|threads| {
        threads.spawn(|| assert_outage(&connect(&url).unwrap_err(), port));
        threads.spawn(|| assert_outage(&locks.inspect("a").unwrap_err(), port));
        let waiting = locks.lock("b").wait_at_most(Duration::from_secs(1));
        threads.spawn(move || assert_outage(&waiting.acquire().unwrap_err(), port));
        let error = locks.lock("c").try_acquire().unwrap_err();
        assert_outage(&error, port);
        let prefix = format!("{}: could not acquire \"c\": ", error.backend().unwrap());
        assert_eq!(error.to_string(), prefix + error.message());
    });
}

#[test]
fn outage_names_the_failed_store_of_a_move_but_no_doubtful_host() {
    let (mut server, url) = Store::named("etcd").unwrap().start();
    let moving = connect_soon(&format!("move:{url}?{SHORT}|memory:messages?token_offset=1000000000000"));
    // The author of this URL may have meant the port as the beginning of a password.
    let doubtful = format!("{url}/rest@host?{SHORT}");
    let clients = [connect_soon(&doubtful), connect(&format!("{doubtful}&lazy=true")).unwrap()];
    server.kill();
    assert_outage(&moving.inspect("a").unwrap_err(), server.port());
    for locks in clients {
        let error = locks.inspect("a").unwrap_err();
        assert!(error.is_retryable() && !error.chain().contains(&server.port().to_string()), "{error:?}");
    }
}

#[tokio::test]
async fn outage_names_the_default_port() {
    static TABLE: StoreTable = StoreTable::new("test", &["test"], PathKind::Folder).ports(&[("test", 1234)]);
    let silent = Driver::from_table(&TABLE, |_| Box::pin(std::future::pending()));
    let locks = Registry::new().with(silent).connect("test://a,b:5?lazy=true&op_timeout=100ms").await.unwrap();
    let error = locks.inspect("a").await.unwrap_err();
    assert!(error.message().contains("(store: a:1234,b:5)"), "{error}");
}

#[test]
fn wrong_tls_scheme_is_reported_once() {
    let (_server, url) = Store::named("etcd").unwrap().start();
    let error = connect(&url.replace("etcd:", "etcds:")).unwrap_err();
    assert!(dlocks::backend::input::is_tls_mismatch(&error) && error.source().is_none(), "{error:?}");
}

#[test]
fn wrong_key_gets_no_advice_on_permissions() {
    for name in if dlock_fixtures::is_full() { &["cosmos", "azure"][..] } else { &["cosmos"] } {
        let (_server, url) = Store::named(name).unwrap().start();
        let (login, rest) = url.split_once('@').unwrap();
        let user = login.rsplit_once(':').unwrap().0;
        let error = connect(&format!("{user}:d3Jvbmch@{rest}&{PATIENT}")).unwrap_err();
        let message = error.message();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{error:?}");
        assert!(message.contains("credentials") && message.len() < 160, "{error:?}");
        assert!(!["permission", "role"].iter().any(|word| message.contains(word)), "{error:?}");
    }
}

#[test]
fn typing_error_gets_only_the_suggestion() {
    for (url, advice) in [
        ("reddis://127.0.0.1:1", "; write redis: if you mean that"),
        ("postgers://127.0.0.1:1", "; write postgres: if you mean that"),
        ("memory:?tll=5s", "; write ttl= if you mean that"),
    ] {
        let error = connect(url).unwrap_err().to_string();
        assert!(error.ends_with(advice), "{error}");
    }
}
