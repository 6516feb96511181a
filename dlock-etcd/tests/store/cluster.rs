//! The leader of a cluster stalls or changes while clients hold locks.

use crate::support::eventually;
use dlock_core::{LockGuard, Locks, Registry};
use dlock_fixtures::{EtcdServer, Peer, with_stock_settings};
use dlock_session_tests::{next_holder_begins_after_the_end_of, outlives_its_deadline};
use std::time::Duration;

/// The fields of a status are the address, the id, the version, the size, and whether the member leads.
fn status(member: &EtcdServer, field: usize) -> String {
    member.ctl(&["endpoint", "status"]).split(", ").nth(field).unwrap().to_owned()
}

/// Returns the members, with the leader first.
fn start() -> Vec<EtcdServer> {
    let mut members = with_stock_settings(|| EtcdServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()]));
    members.sort_by_cached_key(|member| status(member, 4) != "true");
    members
}

async fn connect(members: &[EtcdServer]) -> Locks {
    let hosts: Vec<_> = members.iter().map(EtcdServer::address).collect();
    Registry::new().with(dlock_etcd::driver()).connect(&format!("etcd://{}?ttl=10s", hosts.join(","))).await.unwrap()
}

async fn acquire(members: &[EtcdServer], key: &str) -> LockGuard {
    connect(members).await.lock(key).wait_at_most(Duration::from_secs(30)).acquire().await.unwrap()
}

/// Before 3.4.31 and 3.5.13, such a leader keeps renewing leases after the others have replaced it.
#[tokio::test(flavor = "multi_thread")]
async fn leader_whose_disk_stalls_gives_no_second_holder() {
    let members = start();
    let stranded = acquire(&members[..1], "stranded").await;
    // Each client begins with a random member.
    let mut with_all_hosts = Vec::new();
    for number in 0..8 {
        with_all_hosts.push(acquire(&members, &format!("k{number}")).await);
    }
    let other = connect(&members[1..]).await;
    let _stall = members[0].stall_disk();
    // The leader stops at its next write.
    eventually("the others have a leader", async || other.lock("free").try_run(async |_| ()).await.is_ok()).await;
    next_holder_begins_after_the_end_of(&stranded, &other).await;
    for guard in with_all_hosts {
        assert!(other.lock(guard.key().as_str()).try_acquire().await.unwrap().is_none());
        guard.release().await.expect("the client has moved to another member");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: starts a cluster, and waits for a TTL"]
async fn planned_failover_loses_no_lock() {
    let mut members = start();
    let guards = [acquire(&members, "all").await, acquire(&members[2..], "follower").await];
    let other = connect(&members).await;
    let began = std::time::Instant::now();
    members[0].ctl(&["move-leader", &status(&members[1], 1)]);
    members[0].kill();
    other.lock("free").wait_at_most(Duration::from_secs(30)).run(async |_| ()).await.unwrap();
    println!("grants paused for {:?}", began.elapsed());
    futures_util::future::join_all(guards.iter().map(outlives_its_deadline)).await;
    for guard in guards {
        assert!(other.lock(guard.key().as_str()).try_acquire().await.unwrap().is_none());
        guard.release().await.unwrap();
    }
}
