//! A lock changes hands faster than a distant observer can read the labels of its nodes.
#![allow(clippy::unwrap_used)]

use crate::support::{client, eventually};
use dlock_core::{Leadership, Locks, Registry};
use dlock_fixtures::{PATIENT, Relay, ZooKeeperServer};
use futures_util::TryStreamExt;
use std::convert::Infallible;
use std::time::Duration;

/// Each leader resigns only when the next one waits, so the lock is never free.
async fn take_turns(locks: &Locks, mut term: Leadership) -> Infallible {
    loop {
        let next = tokio::spawn(locks.election("k").campaign("address"));
        while locks.inspect("k").await.unwrap().waiters.unwrap().is_empty() {}
        term.resign().await.unwrap();
        term = next.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_that_always_has_a_holder_is_never_free() {
    let server = ZooKeeperServer::start();
    let relay = Relay::slow(server.port(), Duration::from_millis(150));
    let url = format!("{}?{PATIENT}", relay.url(&server.url()));
    let observer = Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap();
    let locks = client(&server).await;
    let first = locks.election("k").campaign("address").await.unwrap();
    let has_met_a_holder_without_a_label = async || {
        let election = observer.election("k");
        let (info, listed, leader) =
            tokio::join!(observer.inspect("k"), observer.list("").try_collect::<Vec<_>>(), election.leader());
        let mut infos = listed.unwrap();
        infos.push(info.unwrap());
        assert!(infos.len() == 2 && infos.iter().all(|info| info.holders.len() == 1), "{infos:?}");
        let holders = || infos.iter().map(|info| &info.holders[0]);
        assert!(holders().all(|holder| holder.has_left == holder.label.is_none()), "{infos:?}");
        let leader = leader.unwrap();
        assert!(leader.as_ref().is_none_or(|leader| leader.address == "address"), "{leader:?}");
        leader.is_none() && holders().all(|holder| holder.label.is_none())
    };
    tokio::select! {
        never = take_turns(&locks, first) => match never {},
        () = eventually("the nodes vanish before their labels are read", has_met_a_holder_without_a_label) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_whose_last_holder_leaves_during_the_read_is_free() {
    const ROUND_TRIP: Duration = Duration::from_millis(400);
    let server = ZooKeeperServer::start();
    let relay = Relay::slow(server.port(), ROUND_TRIP);
    let url = format!("{}?{PATIENT}", relay.url(&server.url()));
    let observer = Registry::new().with(dlock_zk::driver()).connect(&url).await.unwrap();
    let guard = client(&server).await.lock("k").acquire().await.unwrap();
    assert!(observer.inspect("k").await.unwrap().is_held());
    // The server lists the nodes after half a round trip, and reads their labels after one and a half.
    let release = async {
        dlock_core::Clock::system().sleep(ROUND_TRIP * 3 / 4).await;
        guard.release().await.unwrap();
    };
    let (info, ()) = tokio::join!(observer.inspect("k"), release);
    let info = info.unwrap();
    assert!(info.holders.iter().all(|holder| holder.label.is_some()), "{info:?}");
}
