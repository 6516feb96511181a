//! Tests the fence for data in etcd.
#![allow(clippy::unwrap_used)]

use crate::support::{backend, client};
use dlock_core::fence::{Gate, StaleToken};
use dlock_core::{Effect, Error, ErrorKind, FencingToken, Locks};
use dlock_etcd::EtcdBackend;
use dlock_etcd::fence::Fence;
use dlock_fixtures::EtcdServer;
use etcd_client::{Client, Compare, CompareOp, PutOptions, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchOptions};
use std::error::Error as _;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

const FENCE: &str = "fences/account";
const DATA: &str = "account";
/// Makes the test program the holder that is paused.
const HOLDER_URL: &str = "DLOCK_TEST_FENCED_HOLDER_URL";

async fn fence_at(url: &str) -> Fence {
    Fence::new(Client::connect([url.replace("etcd://", "http://")], None).await.unwrap())
}

fn read() -> Txn {
    Txn::new().and_then([TxnOp::get(DATA, None)])
}

fn write(value: &str) -> Txn {
    Txn::new().and_then([TxnOp::put(DATA, value, None)])
}

fn value_in(response: &TxnResponse) -> String {
    let [TxnOpResponse::Get(found)] = &response.op_responses()[..] else { panic!("{response:?}") };
    found.kvs()[0].value_str().unwrap().to_owned()
}

fn stored(server: &EtcdServer, key: &str) -> String {
    server.ctl(&["get", "--print-value-only", key]).trim_end().to_owned()
}

/// Returns what the server has refused.
#[track_caller]
fn stale(result: Result<TxnResponse, Error>) -> StaleToken {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.effect()), (ErrorKind::LeaseLost, Effect::NotApplied), "{error}");
    *error.source().unwrap().downcast_ref().unwrap()
}

struct Holder(Child);

impl Holder {
    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([name, &self.0.id().to_string()]).status().unwrap().success());
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn hold_and_write_late(url: &str) {
    let locks = Locks::new(EtcdBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
    let fence = fence_at(url).await;
    let guard = locks.lock("account").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    fence.run(FENCE, &guard, write("first")).await.unwrap();
    println!("\nholds");
    std::io::stdin().read_line(&mut String::new()).unwrap();

    // With the token alone, this is a holder that was paused after its last check of the lease.
    assert_eq!(stale(fence.run_with_token(FENCE, guard.token(), write("late")).await).token, guard.token());
    assert_eq!(fence.run(FENCE, &guard, write("late")).await.unwrap_err().kind(), ErrorKind::LeaseLost);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_of_a_paused_holder_is_refused() {
    if let Ok(url) = std::env::var(HOLDER_URL) {
        return hold_and_write_late(&url).await;
    }
    let server = EtcdServer::start();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "fence::write_of_a_paused_holder_is_refused", "--nocapture"]);
    command.env(HOLDER_URL, server.url()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = Holder(command.spawn().unwrap());
    let mut lines = BufReader::new(holder.0.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "holds"));
    holder.signal("-STOP");

    let locks = client(&server).await;
    let fence = fence_at(&server.url()).await;
    let guard = locks.lock("account").wait_at_most(Duration::from_secs(30)).acquire().await.unwrap();
    assert_eq!(value_in(&fence.run(FENCE, &guard, read()).await.unwrap()), "first");

    holder.0.stdin.take().unwrap().write_all(b"\n").unwrap();
    holder.signal("-CONT");
    assert!(holder.0.wait().unwrap().success());
    assert_eq!(stored(&server, DATA), "first");
    fence.run(FENCE, &guard, write("second")).await.unwrap();
    assert_eq!(stored(&server, DATA), "second");
}

#[tokio::test(flavor = "multi_thread")]
async fn write_of_an_earlier_task_with_the_same_lease_is_refused() {
    let server = EtcdServer::start();
    let locks = Locks::builder(Arc::new(backend(&server).await)).local_window(Duration::from_secs(60)).build().unwrap();
    let fence = fence_at(&server.url()).await;
    let lock = locks.lock("account").ttl(Duration::from_secs(60));
    let earlier_task = async {
        let guard = lock.acquire().await.unwrap();
        fence.run(FENCE, &guard, write("first")).await.unwrap();
        guard.held()
    };
    let (earlier, later) = tokio::join!(biased; earlier_task, lock.acquire());
    let later = later.unwrap();
    assert_eq!(earlier.holder(), later.holder(), "the tasks share one key in etcd");

    fence.run(FENCE, &later, read()).await.unwrap();
    let refusal = stale(fence.run_with_token(FENCE, earlier.token(), write("late")).await);
    assert_eq!(refusal, StaleToken { token: earlier.token(), highest: later.token() });
    assert_eq!(fence.run(FENCE, &earlier, write("late")).await.unwrap_err().kind(), ErrorKind::LeaseLost);
    assert_eq!(stored(&server, DATA), "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_refuse_earlier_writers_and_are_refused_after_later_ones() {
    let server = EtcdServer::start();
    let fence = fence_at(&server.url()).await;
    let locks = client(&server).await;
    let writer = locks.lock("account").acquire().await.unwrap();
    let token = writer.token();
    fence.run(FENCE, &writer, write("first")).await.unwrap();
    writer.release().await.unwrap();

    let older = locks.lock("account").shared().acquire().await.unwrap();
    let newer = client(&server).await.lock("account").shared().acquire().await.unwrap();
    for reader in [&newer, &older, &newer] {
        assert_eq!(value_in(&fence.run(FENCE, reader, read()).await.unwrap()), "first");
    }
    stale(fence.run_with_token(FENCE, token, write("late")).await);

    // The readers are still valid, so only the server can refuse them.
    let next = FencingToken(newer.token().0 + 1);
    fence.run_with_token(FENCE, next, write("second")).await.unwrap();
    assert_eq!(stale(fence.run(FENCE, &older, read()).await).highest, next);
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_compared_as_numbers() {
    let server = EtcdServer::start();
    let fence = fence_at(&server.url()).await;
    let gate = Gate::new();
    for token in [0, 9, 10, 9, 10, 1 << 53, 99, (1 << 53) + 1, 1 << 53, u64::MAX, 0].map(FencingToken) {
        let result = fence.run_with_token(FENCE, token, write("any")).await;
        match gate.admit(token) {
            Ok(()) => assert!(result.unwrap().succeeded()),
            Err(refusal) => assert_eq!(stale(result), refusal),
        }
        assert_eq!(stored(&server, FENCE), format!("{:020}", gate.highest().0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_condition_of_the_caller_is_no_refusal_and_still_stores_the_token() {
    let server = EtcdServer::start();
    let fence = fence_at(&server.url()).await;
    fence.run_with_token(FENCE, FencingToken(1), write("first")).await.unwrap();

    let is_new = Compare::version(DATA, CompareOp::Equal, 0);
    let create = Txn::new().when([is_new]).and_then([TxnOp::put(DATA, "new", None)]).or_else([TxnOp::get(DATA, None)]);
    let response = fence.run_with_token(FENCE, FencingToken(2), create).await.unwrap();
    assert!(!response.succeeded());
    assert_eq!(value_in(&response), "first");
    stale(fence.run_with_token(FENCE, FencingToken(1), write("late")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn key_with_other_data_is_reported_and_kept() {
    let server = EtcdServer::start();
    let fence = fence_at(&server.url()).await;
    for value in ["", "0", "-5", "1000", "secret"] {
        server.ctl(&["put", "--", FENCE, value]);
        let error = fence.run_with_token(FENCE, FencingToken(7), write("any")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{value:?}");
        assert!(error.to_string().contains(FENCE) && !error.chain().contains("secret"), "{error}");
        assert_eq!(stored(&server, FENCE), value);
    }
    let error = fence.run_with_token("", FencingToken(7), write("any")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(server.keys(DATA).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_from_the_revision_after_a_response_sees_only_later_changes() {
    let server = EtcdServer::start();
    let mut etcd = Client::connect([server.address()], None).await.unwrap();
    let fence = Fence::new(etcd.clone());
    let locks = client(&server).await;
    for lock in [locks.lock("account"), locks.lock("account").shared()] {
        etcd.put(DATA, "history", None).await.unwrap();
        let guard = lock.acquire().await.unwrap();
        // The first read stores the token, and the second one writes nothing.
        for txn in [read(), read(), write("own")] {
            let revision = fence.run(FENCE, &guard, txn).await.unwrap().header().unwrap().revision();
            let later = etcd.put(DATA, "later", None).await.unwrap().header().unwrap().revision();
            assert_eq!(later, revision + 1);
            let from = WatchOptions::new().with_start_revision(revision + 1);
            let mut changes = etcd.watch(DATA, Some(from)).await.unwrap();
            assert!(changes.message().await.unwrap().unwrap().created());
            let first = changes.message().await.unwrap().unwrap();
            assert_eq!(first.events()[0].kv().unwrap().mod_revision(), later);
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_transaction_is_named_and_has_no_effect() {
    let server = EtcdServer::start();
    let mut etcd = Client::connect([server.address()], None).await.unwrap();
    let fence = Fence::new(etcd.clone());
    let lease = etcd.lease_grant(600, None).await.unwrap().id();
    etcd.lease_revoke(lease).await.unwrap();
    let puts = |count| Txn::new().and_then(Vec::from_iter((0..count).map(|n| TxnOp::put(format!("k{n}"), "", None))));
    for (txn, words) in [
        (puts(125), "at most 124"),
        (Txn::new().and_then([TxnOp::put(DATA, "", Some(PutOptions::new().with_lease(lease)))]), "grant a new lease"),
        (Txn::new().and_then([TxnOp::put(DATA, "1", None), TxnOp::put(DATA, "2", None)]), "duplicate key"),
    ] {
        let error = fence.run_with_token(FENCE, FencingToken(1), txn).await.unwrap_err();
        assert_eq!((error.kind(), error.effect()), (ErrorKind::InvalidConfig, Effect::NotApplied), "{error:?}");
        assert!(error.chain().contains(words), "{error:?}");
    }
    assert!(server.keys("").is_empty());
    fence.run_with_token(FENCE, FencingToken(1), puts(124)).await.unwrap();
    assert_eq!(server.keys("k").len(), 124);
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_names_the_cure_for_a_restore_of_the_store_with_the_locks() {
    let mut server = EtcdServer::start();
    let data = EtcdServer::start();
    let fence = fence_at(&data.url()).await;
    let write_with = async |url: &str| {
        let locks = dlock_core::Registry::new().with(dlock_etcd::driver()).connect(url).await.unwrap();
        let guard = locks.lock("account").acquire().await.unwrap();
        let written = fence.run(FENCE, &guard, write("any")).await;
        locks.close().await.unwrap();
        written
    };
    server.back_up();
    for _ in 0..2 {
        write_with(&server.url()).await.unwrap();
    }
    tokio::task::block_in_place(|| server.restore());
    let refused = write_with(&server.url()).await;
    assert!(refused.as_ref().is_err_and(|error| error.to_string().contains("token_offset")), "{refused:?}");
    write_with(&format!("{}?token_offset={}", server.url(), stale(refused).highest.0 + 1)).await.unwrap();
}
