//! A primary is cut off together with a client, while the others elect its successor (rule D11).

use crate::holders::Holder;
use crate::replaced::replace_a_replica;
use crate::*;
use dlock_fixtures::{Network, Nodes, RedisCluster, RedisSentinels};
use tokio::runtime::Runtime;

const FAIL_AFTER: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(6);
/// In a cluster, these keys are on the first primary.
const KEYS: [&str; 3] = ["{b}default", "{b}control", "{b}new"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Partition {
    DropsPackets,
    /// The primary learns at once that its replicas are gone.
    ResetsConnections,
    KeepsOneReplica,
}

fn runtime_beside(server: &RedisServer) -> Runtime {
    server
        .on_its_machine(|| tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap())
}

fn connect_on(runtime: &Runtime, url: &str) -> Locks {
    let url = url.to_owned();
    runtime.block_on(runtime.spawn(async move { connect(&url).await })).unwrap()
}

/// The minority has the primary. `control_stays_valid` says that the primary never stops by itself.
fn check(
    network: Network,
    url: &str,
    [primary, outsider]: [&RedisServer; 2],
    minority: Nodes,
    partition: Partition,
    control_stays_valid: bool,
) {
    // A new replica confirms nothing for up to a second, and would count as missing before the partition.
    let mut write = redis::pipe();
    write.cmd("SET").arg(&["{b}probe", ""]).ignore().cmd("WAIT").arg(&[2, 30_000]);
    assert_eq!(write.query::<(u8,)>(&mut raw(primary)).unwrap(), (2,));
    let [inside, outside] = [primary, outsider].map(runtime_beside);
    let holder = connect_on(&inside, url);
    let careless = connect_on(&inside, &format!("{url}?allow_two_holders=failover"));
    let contender = connect_on(&outside, &format!("{url}?wait_through_outages=true"));
    outside.block_on(async {
        let first = Holder::acquire(holder.lock(KEYS[0]).ttl(TTL)).await;
        let control = Holder::acquire(careless.lock(KEYS[1]).ttl(TTL)).await;
        let _cut = network.cut_off(minority);
        if partition == Partition::ResetsConnections {
            primary.command(&["CLIENT", "KILL", "TYPE", "replica"]);
        }
        let error = holder.lock(KEYS[2]).try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        if control_stays_valid {
            check_error(&error, ErrorKind::Unavailable, "allow_two_holders=failover");
        }
        let contend = |key: &str| Holder::acquire(contender.lock(key));
        let (second, beside_control) = tokio::join!(contend(KEYS[0]), contend(KEYS[1]));
        assert_eq!(first.overlap_with(&second).await, Duration::ZERO);
        if control_stays_valid {
            assert!(control.overlap_with(&beside_control).await > Duration::ZERO, "the control has one holder");
        }
    });
}

fn with_sentinel(partition: Partition) {
    with_sentinel_after(partition, |_| {});
}

fn with_sentinel_after(partition: Partition, prepare: fn(&mut RedisSentinels)) {
    let network = Network::enter();
    let options = RedisOptions::default();
    let mut deployment = RedisSentinels::start(2, FAIL_AFTER, &options, &options);
    prepare(&mut deployment);
    let mut minority = deployment.servers[0].server().node() | deployment.sentinels[0].server().node();
    if partition == Partition::KeepsOneReplica {
        minority = minority | deployment.servers[1].server().node();
    }
    let servers = [&deployment.servers[0], &deployment.servers[2]];
    check(network, &deployment.url(), servers, minority, partition, true);
}

fn in_a_cluster(partition: Partition) {
    let network = Network::enter();
    // The primary keeps serving for this long, which is more than the holder's TTL.
    let mut cluster = RedisCluster::start(3, 2, TTL + FAIL_AFTER, &RedisOptions::default());
    assert_eq!(cluster.primary_of(KEYS[0], 0), Some(0));
    let mut minority = cluster.servers[0].server().node();
    if partition == Partition::KeepsOneReplica {
        minority = minority | cluster.servers[3].server().node();
    }
    check(network, &cluster.url(), [&cluster.servers[0], &cluster.servers[1]], minority, partition, false);
}

#[test]
fn sentinel_primary_that_keeps_one_replica_gives_no_second_holder() {
    with_sentinel(Partition::KeepsOneReplica);
}

#[test]
#[ignore = "full: waits for a failover"]
fn sentinel_primary_that_is_cut_off_gives_no_second_holder() {
    with_sentinel(Partition::DropsPackets);
}

#[test]
#[ignore = "full: waits for a failover"]
fn sentinel_primary_whose_connections_are_reset_gives_no_second_holder() {
    with_sentinel(Partition::ResetsConnections);
}

#[test]
#[ignore = "full: waits for failovers"]
fn sentinel_primary_with_a_replaced_replica_gives_no_second_holder() {
    for partition in [Partition::KeepsOneReplica, Partition::DropsPackets, Partition::ResetsConnections] {
        let check = move || with_sentinel_after(partition, |deployment| drop(replace_a_replica(deployment)));
        std::thread::spawn(check).join().unwrap();
    }
}

#[test]
#[ignore = "full: waits for a failover"]
fn cluster_primary_that_keeps_one_replica_gives_no_second_holder() {
    in_a_cluster(Partition::KeepsOneReplica);
}

#[test]
#[ignore = "full: waits for a failover"]
fn cluster_primary_that_is_cut_off_gives_no_second_holder() {
    in_a_cluster(Partition::DropsPackets);
}

#[test]
#[ignore = "full: waits for a failover"]
fn cluster_primary_whose_connections_are_reset_gives_no_second_holder() {
    in_a_cluster(Partition::ResetsConnections);
}
