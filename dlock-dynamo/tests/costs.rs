//! Measures the figures in docs/reference/costs.md: the sizes of items, and the number of requests.
#![allow(clippy::unwrap_used)]

mod support;

use aws_sdk_dynamodb::types::AttributeValue;
use dlock_core::{Clock, Locks, Registry};
use dlock_fixtures::DynamoServer;
use std::time::{Duration, SystemTime};
use support::proxy::Proxy;
use support::{Item, items, raw};

/// The size of an item in bytes, as the service counts it. A number takes about one byte for every two digits. The
/// inbox is left out, because only an item whose writers have met has one.
fn size(item: &Item) -> usize {
    let value = |value: &AttributeValue| match value {
        AttributeValue::S(text) => text.len(),
        AttributeValue::N(number) => number.len() / 2 + 2,
        other => panic!("{other:?}"),
    };
    item.iter().filter(|(name, _)| *name != "inbox").map(|(name, of)| name.len() + value(of)).sum()
}

async fn connect(url: &str) -> Locks {
    Registry::new().with(dlock_dynamo::driver()).connect(url).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn items_have_the_documented_size() {
    let server = DynamoServer::start();
    let locks = connect(&format!("{}&create=true", server.url())).await;
    let client = raw(&server.endpoint());
    let label = "worker-7.example.internal pid 12345 report-builder";
    let guard = locks.lock("invoices/2026/000042").label(label).acquire().await.unwrap();
    let held = size(&items(&client, "").await[0]);
    let mut waiting = Vec::new();
    for count in 1..=10 {
        // Each client has only one waiter per key.
        let client = connect(&server.url()).await;
        waiting.push(tokio::spawn(client.lock("invoices/2026/000042").label(label).acquire()));
        while locks.inspect("invoices/2026/000042").await.unwrap().waiters.map_or(0, |waiters| waiters.len()) < count {
            tokio::task::yield_now().await;
        }
    }
    let crowded = size(&items(&client, "").await[0]);
    for waiter in waiting {
        waiter.abort();
    }
    guard.release().await.unwrap();
    let clock = Clock::system();
    let end = clock.now() + Duration::from_secs(20);
    while locks.inspect("invoices/2026/000042").await.unwrap().waiters.is_some_and(|waiters| !waiters.is_empty()) {
        assert!(clock.now() < end);
        clock.sleep(Duration::from_millis(20)).await;
    }
    while items(&client, "").await.iter().any(support::is_in_use) {
        assert!(clock.now() < end);
        clock.sleep(Duration::from_millis(20)).await;
    }
    let idle = size(&items(&client, "").await[0]);
    println!("idle {idle} bytes, held {held}, with ten waiters {crowded}: {} per waiter", (crowded - held) / 10);
    assert!(idle <= 200 && held <= 600 && crowded <= held + 10 * 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_with_a_full_history_has_the_documented_price() {
    let server = DynamoServer::start();
    drop(connect(&format!("{}&create=true", server.url())).await);
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}&ttl=1h&op_timeout=30s", proxy.url())).await;
    let label = "worker-7.example.internal pid 12345 report-builder";
    let job = locks.job(locks.lock("invoices/2026/report").label(label));
    let minute = Duration::from_secs(60);
    let now = SystemTime::now();
    for minutes_ago in (1..=22).rev() {
        proxy.take_log();
        let job = job.clone().once_per(minute).due_at(now - minute * minutes_ago);
        let _ran = job.run(async |_| Ok::<_, dlock_core::Error>(())).await.unwrap();
    }
    let key = "invoices/2026/report\u{fdd0}dlock note";
    let stored = items(&raw(&server.endpoint()), "").await;
    let note = size(stored.iter().find(|item| item["lock_key"].as_s().unwrap() == key).unwrap());
    let log = proxy.take_log();
    let units = |operation: &str, unit: usize| -> usize {
        let requests = log.iter().filter(|request| request.operation == operation);
        requests.map(|request| if request.body.contains(key) { note.div_ceil(unit) } else { 1 }).sum()
    };
    let writes = units("PutItem", 1_024);
    let reads = units("GetItem", 4_096);
    println!(
        "the note has {note} bytes; a run takes {} requests, {writes} write units and {reads} read units",
        log.len()
    );
    assert!((4_097..=5_120).contains(&note));
    assert_eq!((writes, reads), (12, 6));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_tasks_of_one_client_poll_like_a_single_waiter() {
    let server = DynamoServer::start();
    let holder = connect(&format!("{}&create=true", server.url())).await;
    let guard = holder.lock("k").acquire().await.unwrap();
    let proxy = Proxy::start(server.port());
    let crowd = connect(&format!("{}&poll=500ms&ttl=60s", proxy.url())).await;
    let began = std::time::Instant::now();
    let waiting: Vec<_> = (0..20).map(|_| tokio::spawn(crowd.lock("k").acquire())).collect();
    while holder.inspect("k").await.unwrap().waiters.map_or(0, |waiters| waiters.len()) < 1 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // At the start of its wait, the client reads more often.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let polls = || usize::try_from(began.elapsed().as_millis() / 500).unwrap();
    let early_reads = proxy.take_log().iter().filter(|request| request.operation == "GetItem").count();
    assert!(early_reads <= 16 + polls(), "{early_reads} reads at the start");
    let early_polls = polls();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let log = proxy.take_log();
    let reads = log.iter().filter(|request| request.operation == "GetItem").count();
    println!("{reads} reads and {} writes of 20 waiters in 2 s", log.len() - reads);
    assert!((1..=polls() - early_polls + 1).contains(&reads), "{reads} reads");
    assert!(
        log.len() - reads <= polls() / 10,
        "a waiter writes only every 5 s, but they sent {} writes",
        log.len() - reads
    );
    for waiter in waiting {
        waiter.abort();
    }
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn many_tasks_of_one_client_repeat_their_request_like_a_single_waiter() {
    let server = DynamoServer::start();
    let holder = connect(&format!("{}&create=true", server.url())).await;
    let guard = holder.lock("k").acquire().await.unwrap();
    let proxy = Proxy::start(server.port());
    let crowd = connect(&format!("{}&poll=200ms&ttl=3s", proxy.url())).await;
    let waiting: Vec<_> = (0..20).map(|_| tokio::spawn(crowd.lock("k").acquire())).collect();
    while holder.inspect("k").await.unwrap().waiters.map_or(0, |waiters| waiters.len()) < 1 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    proxy.take_log();
    tokio::time::sleep(Duration::from_secs(6)).await;
    let writes = proxy.take_log().iter().filter(|request| request.operation == "PutItem").count();
    println!("{writes} writes of 20 waiters in two TTLs");
    // One waiter makes about three writes per TTL, so 20 separate waiters would make about 120 writes in two TTLs.
    assert!((2..=12).contains(&writes), "{writes} writes");
    assert_eq!(holder.inspect("k").await.unwrap().waiters.unwrap().len(), 1, "the client kept its place");
    for waiter in waiting {
        waiter.abort();
    }
    guard.release().await.unwrap();
}
