//! The findings of `dlock doctor`.

use crate::connection::{Connection, NO_SLOT_MAP};
use crate::error::{lacks_command, unreachable_node};
use crate::protocol::server_info::{Eviction, Info};
use crate::topology::address::Address;
use crate::topology::cluster::Cluster;
use dlock_core::__private::Risk;
use dlock_core::{Diagnosis, Error, Moment, Result};
use futures_util::future::join_all;
use redis::aio::ConnectionLike;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

const CHECK_POLICY: &str = "check that maxmemory-policy is noeviction or begins with volatile-";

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
        sentinels.judge(answer_by, &mut diagnosis).await;
    }
    let infos = join_all(primaries.iter().map(|link| Info::ask(link.connection(), None))).await;
    match infos.into_iter().collect::<Option<Vec<_>>>() {
        Some(infos) => {
            check_eviction(&mut diagnosis, &infos);
            let policies = join_all(primaries.iter().map(|link| setting(link.connection(), "appendfsync"))).await;
            check_persistence(&mut diagnosis, &infos, policies.into_iter().collect());
            let wait = redis::cmd("WAIT").arg(0).arg(1).exec_async(&mut first.connection()).await;
            check_replicas(&mut diagnosis, &infos, connection, !wait.is_err_and(|error| lacks_command(&error)));
        }
        None => diagnosis.unknown("eviction", format!("the user may not run INFO; grant +info, or {CHECK_POLICY}")),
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

fn check_eviction(diagnosis: &mut Diagnosis, infos: &[Info]) {
    let evictions: Vec<_> = infos.iter().map(Info::eviction).collect();
    if let Some(risk) = evictions.iter().find_map(Eviction::risk) {
        diagnosis.warn("eviction", risk);
    } else if evictions.contains(&Eviction::Unknown) {
        diagnosis.unknown("eviction", format!("the server does not report maxmemory-policy; {CHECK_POLICY}"));
    } else if evictions.iter().any(Eviction::needs_copies) {
        diagnosis.ok("eviction", "the server evicts only keys with a TTL, and locks survive that");
    } else {
        diagnosis.ok("eviction", "the server evicts no keys");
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
            "a restart forgets job histories and held locks, and a holder that is paused or cut off learns of it too \
             late; set appendonly yes and appendfsync always, or check fencing tokens",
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

fn check_replicas(diagnosis: &mut Diagnosis, infos: &[Info], connection: &Connection, can_wait: bool) {
    let counts = || infos.iter().filter_map(|info| info.get::<u16>("connected_slaves"));
    let (Some(fewest), Some(most)) = (counts().min(), counts().max()) else {
        return diagnosis.unknown("replicas", "the server does not report its replicas");
    };
    let protections = connection.context.protections;
    let has_witness = connection.sentinels().is_some() || connection.cluster().is_some() && infos.len() > 2;
    match protections.wait_replicas {
        Some(wanted) if fewest < wanted => diagnosis.fail(
            "replicas",
            format!("wait_replicas is {wanted}, but a primary has {fewest} connected; start the missing replicas"),
        ),
        _ if most == 0 => diagnosis.ok("replicas", "the server has no replicas that could take over without the locks"),
        Some(wanted) if most == wanted => diagnosis.ok(
            "replicas",
            "a grant or a renewal counts only when every replica has it, so locks stop while one is missing",
        ),
        Some(wanted) if has_witness => diagnosis.warn(
            "replicas",
            format!("with wait_replicas={wanted}, a partition can give a lock two holders; remove that parameter"),
        ),
        None if has_witness && protections.accepts_failover => diagnosis.warn(
            "replicas",
            format!("with {}, a partition can give a lock two holders; remove it", Risk::Failover.setting()),
        ),
        None if has_witness && !can_wait => diagnosis.warn(
            "replicas",
            "the user may not run WAIT, so a partition can undo the grants of its first 3 s; grant +wait",
        ),
        None if has_witness => diagnosis.ok(
            "replicas",
            "a grant or a renewal counts when every replica has it, or when the other servers still hear the primary",
        ),
        _ => diagnosis.warn(
            "replicas",
            format!(
                "a client can't tell whether this primary has been replaced, so a partition can give a lock two \
                 holders; use Sentinel or three shards, check fencing tokens, or set wait_replicas={most}, with which \
                 locks stop while a replica is missing"
            ),
        ),
    }
}
