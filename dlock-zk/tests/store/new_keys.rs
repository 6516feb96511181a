//! Many callers take new keys at once, so that their folders share transactions (rule Q3).

use crate::support::{client, eventually, nodes, raw};
use dlock_core::{LockGuard, Locks};
use dlock_fixtures::ZooKeeperServer;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;

const KEYS: usize = 200;

/// The client has its session, and the root exists.
async fn warm_client(server: &ZooKeeperServer) -> Locks {
    let locks = client(server).await;
    locks.lock("first").acquire().await.unwrap().release().await.unwrap();
    locks
}

async fn try_all(locks: &Locks) -> Vec<Option<LockGuard>> {
    join_all((0..KEYS).map(async |key| locks.lock(key.to_string()).try_acquire().await.unwrap())).await
}

#[tokio::test]
async fn tokens_grow_while_crowds_and_lone_callers_take_turns() {
    let server = ZooKeeperServer::start();
    let raw = raw(&server).await;
    let lone = warm_client(&server).await;
    let mut last_token = None;
    for _ in 0..3 {
        let guards = Vec::from_iter(try_all(&warm_client(&server).await).await.into_iter().map(Option::unwrap));
        let tokens = BTreeSet::from_iter(guards.iter().map(|guard| guard.token()));
        assert!(tokens.len() < KEYS, "no two locks have shared a transaction");
        assert!(tokens.first().copied() > last_token);
        assert!(try_all(&lone).await.iter().all(Option::is_none), "two holders");
        join_all(guards.into_iter().map(async |guard| guard.release().await.unwrap())).await;

        for key in 0..KEYS {
            let guard = lone.lock(key.to_string()).acquire().await.unwrap();
            assert!(Some(guard.token()) > tokens.last().copied());
            last_token = Some(guard.token());
            guard.release().await.unwrap();
            // The folder's creator may have removed it already.
            let _ = raw.delete(&format!("/dlock/{key}"), None).await;
        }
    }
}

#[tokio::test]
async fn held_keys_among_new_ones_fail_alone() {
    let server = ZooKeeperServer::start();
    let other = warm_client(&server).await;
    let held = (0..KEYS).step_by(10).map(async |key| other.lock(key.to_string()).acquire().await.unwrap());
    let _held = join_all(held).await;
    let guards = try_all(&warm_client(&server).await).await;
    assert!(guards.iter().enumerate().all(|(key, guard)| guard.is_none() == (key % 10 == 0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_that_leave_at_any_moment_leave_no_node() {
    let server = ZooKeeperServer::start();
    let raw = raw(&server).await;
    let locks = warm_client(&server).await;
    for round in 0..20 {
        let acquires = (0..KEYS).map(async |key| drop(locks.lock(format!("{round}/{key}")).acquire().await));
        let _ = tokio::time::timeout(Duration::from_millis(round), join_all(acquires)).await;
    }
    eventually("all nodes are gone", async || nodes(&raw).await.is_empty()).await;
}
