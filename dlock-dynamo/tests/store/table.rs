//! Tests table creation, table validation and the contents of the items.
#![allow(clippy::unwrap_used)]

use crate::support::proxy::{Action, Proxy};
use crate::support::{is_in_use, items, raw};
use dlock_core::{Clock, Effect, ErrorKind, Locks, LostCause, Registry};
use dlock_fixtures::DynamoServer;
use std::time::Duration;

async fn connect(url: &str) -> dlock_core::Result<Locks> {
    Registry::new().with(dlock_dynamo::driver()).connect(url).await
}

#[tokio::test]
async fn a_missing_table_is_an_error_with_the_command_to_create_it() {
    let server = DynamoServer::start();
    let error = connect(&server.url()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    for word in ["aws dynamodb create-table --table-name locks", "create=true", "lock_key", "dynamodb:PutItem"] {
        assert!(error.to_string().contains(word), "no {word}: {error}");
    }
    let made = connect(&format!("{}&create=true&deletion_protection=true", server.url())).await.unwrap();
    made.lock("k").acquire().await.unwrap().release().await.unwrap();
    let locks = connect(&server.url()).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let table = raw(&server.endpoint()).describe_table().table_name("locks").send().await.unwrap().table.unwrap();
    assert_eq!(table.deletion_protection_enabled, Some(true));
    assert_eq!(table.billing_mode_summary.unwrap().billing_mode.unwrap().as_str(), "PAY_PER_REQUEST");
}

#[tokio::test]
async fn many_clients_can_create_the_table_at_the_same_time() {
    let server = DynamoServer::start();
    let url = format!("{}&create=true", server.url());
    let made = futures_util::future::join_all((0..8).map(|_| connect(&url))).await;
    for locks in made {
        locks.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn a_table_with_another_key_is_an_error() {
    use aws_sdk_dynamodb::types::{AttributeDefinition, BillingMode, KeySchemaElement, KeyType, ScalarAttributeType};
    let server = DynamoServer::start();
    let attribute = AttributeDefinition::builder().attribute_name("id").attribute_type(ScalarAttributeType::S);
    let key = KeySchemaElement::builder().attribute_name("id").key_type(KeyType::Hash);
    let create = raw(&server.endpoint()).create_table().table_name("locks").billing_mode(BillingMode::PayPerRequest);
    create.attribute_definitions(attribute.build().unwrap()).key_schema(key.build().unwrap()).send().await.unwrap();
    for url in [server.url(), server.url() + "&create=true"] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        let message = error.to_string();
        assert!(message.contains("expected keys") && !message.contains("create=true"), "{}", error.chain());
    }
}

#[tokio::test]
async fn permission_errors_say_what_to_do_and_hide_the_secret() {
    let server = DynamoServer::start();
    connect(&format!("{}&create=true", server.url())).await.unwrap();
    let proxy = Proxy::start(server.port());
    let locks = connect(&proxy.url()).await.unwrap();
    for (code, word) in [
        ("AccessDeniedException", "dynamodb:GetItem, dynamodb:PutItem"),
        ("UnrecognizedClientException", "AWS_ACCESS_KEY_ID"),
        ("ExpiredTokenException", "AWS_SESSION_TOKEN"),
    ] {
        proxy.act(move |_| Action::Refuse(400, code));
        for error in [locks.lock("k").try_acquire().await.unwrap_err(), connect(&proxy.url()).await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
            assert!(error.to_string().contains(word), "{error}");
            assert!(!format!("{error:?} {}", error.chain()).contains("secret"), "{error:?}");
        }
    }
    let error = connect("dynamodb://key@locks?endpoint=http://127.0.0.1:1").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
    assert!(error.to_string().contains("without its secret"), "{error}");
}

#[tokio::test]
async fn wrong_url_parameters_are_reported() {
    for (url, word) in [
        ("dynamodb://h1,h2?region=x", "one table"),
        ("dynamodb://locks?tabel=x", "no parameter"),
        ("dynamodb://locks?clock_margin=0s", "2s to 1h"),
    ] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{error}");
        assert!(error.to_string().contains(word), "{error}");
    }
}

#[tokio::test]
async fn a_closed_port_is_reported_in_time() {
    let clock = Clock::system();
    let port = dlock_fixtures::free_port();
    let begun = clock.now();
    let url = format!("dynamodb://k:s@locks?op_timeout=1s&endpoint=http://127.0.0.1:{port}");
    let error = connect(&url).await.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::Unavailable, Effect::NotApplied), "{}", error.chain());
    assert!(clock.now().since(begun) < Duration::from_secs(3), "[delay] the call took too long");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_server_and_the_lost_lease_are_reported_in_time() {
    let server = DynamoServer::start();
    let locks = connect(&format!("{}&create=true&poll=50ms&op_timeout=3s", server.url())).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(6)).acquire().await.unwrap();
    server.pause();
    let clock = Clock::system();
    let begun = clock.now();
    let error = locks.lock("other").try_acquire().await.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::Unavailable, Effect::Unknown), "{}", error.chain());
    let took = clock.now().since(begun);
    assert!(took < Duration::from_secs(5), "[delay] {took:?}");
    let until = guard.valid_until();
    assert_eq!(guard.lost().await, LostCause::Expired);
    assert!(
        clock.now().since(until) < Duration::from_secs(2),
        "[delay] the loss was reported {:?} late",
        clock.now().since(until)
    );
    server.resume();
    let again = tokio::time::timeout(Duration::from_secs(30), locks.lock("k").acquire()).await.unwrap();
    again.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: a thousand rounds take half a minute"]
async fn a_thousand_cancelled_acquires_leave_one_unused_item() {
    let server = DynamoServer::start();
    let url = format!("{}&create=true&poll=10ms", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let clock = Clock::system();
    let mut cut = 0;
    for round in 0..1_000_u64 {
        let holder = if round % 2 == 0 { two.lock("k").try_acquire().await.unwrap() } else { None };
        let moment = clock.now() + Duration::from_micros(dlock_fixtures::seeds::random_below(20_000));
        let acquired = clock.timeout_at(moment, one.lock("k").acquire()).await;
        cut += usize::from(acquired.is_none());
        drop(acquired);
        drop(holder);
        let guard = two.lock("k").wait_at_most(Duration::from_secs(10)).acquire().await.expect("the key is free");
        guard.release().await.unwrap();
    }
    assert!(cut > 300, "only {cut} calls were cancelled");
    let client = raw(&server.endpoint());
    let end = clock.now() + Duration::from_secs(20);
    while items(&client, "").await.iter().any(is_in_use) {
        assert!(clock.now() < end, "left: {:?}", items(&client, "").await);
        clock.sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(items(&client, "").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_holders_and_ten_waiters_survive_a_restart() {
    let mut server = DynamoServer::start();
    let url = format!("{}&create=true&poll=50ms", server.url());
    let one = connect(&url).await.unwrap();
    let two = connect(&url).await.unwrap();
    let mut held = Vec::new();
    let mut waiting = Vec::new();
    for turn in 0..10 {
        held.push(one.lock(format!("k{turn}")).acquire().await.unwrap());
        waiting.push(tokio::spawn(two.lock(format!("k{turn}")).acquire()));
    }
    for turn in 0..10 {
        while one.inspect(&format!("k{turn}")).await.unwrap().waiters.is_none_or(|waiters| waiters.is_empty()) {
            tokio::task::yield_now().await;
        }
    }
    let server = tokio::task::spawn_blocking(move || {
        server.restart();
        server
    });
    let server = server.await.unwrap();
    let tokens: Vec<_> = held.iter().map(|guard| guard.token()).collect();
    for guard in held {
        assert!(guard.is_valid());
        guard.release().await.unwrap();
    }
    for (waiter, token) in waiting.into_iter().zip(tokens) {
        let next = tokio::time::timeout(Duration::from_secs(30), waiter).await.unwrap().unwrap().unwrap();
        assert!(next.token() > token);
        next.release().await.unwrap();
    }
    drop(server);
}

#[tokio::test]
async fn try_acquire_gets_a_free_lock_as_the_first_call_of_a_client() {
    let server = DynamoServer::start();
    for _ in 0..10 {
        let locks = connect(&format!("{}&create=true", server.url())).await.unwrap();
        let guard = locks.lock("k").wait_at_most(Duration::ZERO).acquire().await.expect("the lock is free");
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn the_items_show_the_holders_to_human_readers() {
    let server = DynamoServer::start();
    let locks = connect(&format!("{}&create=true", server.url())).await.unwrap();
    let guard = locks.lock("jobs/7").label("worker 3 on host a").acquire().await.unwrap();
    let client = raw(&server.endpoint());
    let item = items(&client, "").await.remove(0);
    assert_eq!(item["holders"].as_s().unwrap(), "worker 3 on host a");
    assert_eq!(item["token"].as_n().unwrap(), &guard.token().to_string());
    assert!(item["expires"].as_s().unwrap().starts_with("20"), "{item:?}");
    guard.release().await.unwrap();
    let item = items(&client, "").await.remove(0);
    assert!(!item.contains_key("holders") && !item.contains_key("expires") && item.contains_key("token"), "{item:?}");
}
