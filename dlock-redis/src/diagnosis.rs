//! The findings of `dlock doctor`.

use crate::connection::{Connection, NO_SLOT_MAP};
use crate::error::unreachable_node;
use crate::protocol::server_info::Info;
use crate::topology::address::Address;
use crate::topology::cluster::Cluster;
use dlock_core::{Diagnosis, Error, Moment, Result};
use futures_util::future::join_all;
use redis::aio::ConnectionLike;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

/// Reads the settings of every primary, and reports the worst of each.
pub(crate) async fn diagnose(connection: &Connection) -> Result<Diagnosis> {
    let context = &connection.context;
    let answer_by = context.clock.now() + context.op_timeout / 2;
    let mut silent_replicas = Vec::new();
    if let Some(cluster) = connection.cluster() {
        let map = cluster.map();
        let silent_primaries;
        (silent_primaries, silent_replicas) =
            tokio::join!(silent(cluster, &map.primaries, answer_by), silent(cluster, &map.replicas, answer_by));
        if let Some(first) = silent_primaries.first() {
            let mut diagnosis = Diagnosis::default();
            let share = format!("{} of {}", silent_primaries.len(), map.primaries.len());
            diagnosis.fail("cluster", format!("the locks of {share} shards don't work: {}", first.chain()));
            return Ok(diagnosis);
        }
    }
    let (primaries, map) = connection.primaries().await?;
    let Some(first) = primaries.first() else { return Ok(Diagnosis::default()) };
    let mut diagnosis = Diagnosis::new(first.server.product.clone());
    if let Ok((seconds, micros)) = redis::cmd("TIME").query_async(&mut first.connection()).await {
        diagnosis.compare_clock(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros));
    }
    match (map, silent_replicas.first()) {
        (Some(_), Some(error)) => diagnosis.warn("cluster", format!("a replica is missing: {}", error.chain())),
        (Some(_), None) => diagnosis.ok("cluster", format!("all primaries answer ({})", primaries.len())),
        (None, _) if first.is_cluster() => diagnosis.warn("cluster", NO_SLOT_MAP),
        (None, _) => {}
    }
    if let Some(sentinels) = connection.sentinels() {
        sentinels.reports(answer_by).await.judge(&mut diagnosis);
        if context.wait_replicas == 0 {
            check_partition(&mut diagnosis, setting(first.connection(), "min-replicas-to-write").await);
        }
    }
    let infos = join_all(primaries.iter().map(|link| Info::ask(link.connection(), None))).await;
    match infos.into_iter().collect::<Option<Vec<_>>>() {
        Some(infos) => {
            check_eviction(&mut diagnosis, &infos);
            let policies = join_all(primaries.iter().map(|link| setting(link.connection(), "appendfsync"))).await;
            check_persistence(&mut diagnosis, &infos, policies.into_iter().collect());
            check_replicas(&mut diagnosis, &infos, connection.context.wait_replicas);
        }
        None => diagnosis.unknown(
            "eviction",
            "the user may not run INFO; grant +info, or check that maxmemory-policy is noeviction",
        ),
    }
    Ok(diagnosis)
}

/// Returns an error for each of these nodes that does not answer.
async fn silent(cluster: &Cluster, addresses: &BTreeSet<Address>, answer_by: Moment) -> Vec<Error> {
    let ask = async |address| {
        cluster.node(address).link(answer_by).await.err().map(|error| unreachable_node(address, &error))
    };
    join_all(addresses.iter().map(ask)).await.into_iter().flatten().collect()
}

fn check_partition(diagnosis: &mut Diagnosis, min_replicas: Option<String>) {
    match min_replicas.as_deref() {
        Some("0") => diagnosis.warn(
            "partition",
            "a primary that is cut off keeps granting locks to clients that reach only its Sentinel; set \
             min-replicas-to-write 1 on all servers, or wait_replicas in the URL",
        ),
        Some(_) => {
            diagnosis.ok("partition", "a primary that is cut off from its replicas stops after min-replicas-max-lag")
        }
        None => diagnosis
            .unknown("partition", "the user may not run CONFIG; check that min-replicas-to-write is at least 1"),
    }
}

fn check_eviction(diagnosis: &mut Diagnosis, infos: &[Info]) {
    match infos.iter().find_map(Info::eviction_risk) {
        Some(risk) => diagnosis.warn("eviction", risk),
        None if infos.iter().all(|info| info.get::<String>("maxmemory_policy").is_some()) => {
            diagnosis.ok("eviction", "the server evicts no keys");
        }
        None => {
            diagnosis.unknown("eviction", "the server does not report maxmemory-policy; check that it evicts no keys")
        }
    }
}

/// `None` if the user may not run `CONFIG`, as in most managed services.
async fn setting(mut connection: impl ConnectionLike, name: &str) -> Option<String> {
    let settings = redis::cmd("CONFIG").arg("GET").arg(name).query_async(&mut connection).await;
    settings.ok().and_then(|mut settings: HashMap<String, String>| settings.remove(name))
}

fn check_persistence(diagnosis: &mut Diagnosis, infos: &[Info], fsync_policies: Option<Vec<String>>) {
    match infos.iter().map(|info| info.get::<u8>("aof_enabled")).min().flatten() {
        Some(0) => diagnosis.warn(
            "persistence",
            "a restart forgets held locks, and grants them again; set appendonly yes and appendfsync always, or check \
             fencing tokens",
        ),
        Some(_) => match fsync_policies.map(|policies| policies.iter().all(|policy| policy == "always")) {
            Some(true) => diagnosis.ok("persistence", "each grant is on disk before it counts"),
            Some(false) => diagnosis.warn(
                "persistence",
                "a power failure can undo a grant; set appendfsync always, or check fencing tokens",
            ),
            None => diagnosis.unknown("persistence", "the user may not run CONFIG; check that appendfsync is always"),
        },
        None => diagnosis.unknown("persistence", "the server does not report whether locks survive a restart"),
    }
}

fn check_replicas(diagnosis: &mut Diagnosis, infos: &[Info], wait_replicas: u16) {
    let counts = || infos.iter().filter_map(|info| info.get::<u16>("connected_slaves"));
    let (Some(fewest), Some(most)) = (counts().min(), counts().max()) else {
        return diagnosis.unknown("replicas", "the server does not report its replicas");
    };
    if fewest < wait_replicas {
        let message = format!(
            "wait_replicas is {wait_replicas}, but a primary has {fewest} connected; start the missing replicas"
        );
        diagnosis.fail("replicas", message);
    } else if most > wait_replicas {
        let message = format!(
            "a failover can grant a held lock again; check fencing tokens, or set wait_replicas={most} in the URL, \
             with which holders lose their locks while fewer replicas are left, as after a failover"
        );
        diagnosis.warn("replicas", message);
    } else if most == 0 {
        diagnosis.ok("replicas", "the server has no replicas that could take over without the locks");
    } else {
        diagnosis.ok(
            "replicas",
            "a grant or a renewal counts only when every replica has it, so locks stop while one is missing",
        );
    }
}
