//! Reads the deployment's settings for `dlock doctor`. The client refuses a collation and a wrong shard key when it
//! connects.

use crate::collection::Collection;
use crate::connect::Topology;
use crate::sharding::indexes;
use crate::store::StoreInner;
use dlock_core::{Diagnosis, ErrorKind, Result};
use mongodb::bson::{Bson, Document, doc};
use std::time::Duration;

/// A secondary takes about 20 s to leave a source that hangs. A lease of this TTL has more time left when its renewal
/// is due.
const TTL_FOR_CHAINING: Duration = Duration::from_secs(45);

pub(crate) async fn diagnose(store: &StoreInner) -> Result<Diagnosis> {
    let deployment = &store.locks.deployment;
    let ask = |command| deployment.ask("admin", command, deployment.answer_by());
    let hello = deployment.hello(deployment.answer_by()).await?.body;
    let build = ask(doc! { "buildInfo": 1 }).await?.body;
    let mut diagnosis = Diagnosis::new(format!("MongoDB {}", build.get_str("version").unwrap_or_default()));
    members(&mut diagnosis, &hello);
    chaining(&mut diagnosis, store, &hello).await;
    if !store.settings.overridden.is_empty() {
        let names = store.settings.overridden.join(", ");
        diagnosis
            .ok("concerns", format!("dlock ignores the URL's {names}, and uses the settings that keep locks safe"));
    }
    eviction(&mut diagnosis, store).await?;
    crate::index::diagnose(&mut diagnosis, store).await?;
    match ask(doc! { "connectionStatus": 1, "showPrivileges": true }).await {
        Ok(status) => rights(&mut diagnosis, store, &status.body),
        Err(_) => diagnosis.unknown("rights", "the server does not show the user's permissions"),
    }
    Ok(diagnosis)
}

fn members(diagnosis: &mut Diagnosis, hello: &Document) {
    let count = |name| hello.get_array(name).map_or(0, Vec::len);
    match Topology::of(hello) {
        Topology::Standalone => diagnosis.ok("replica", "the server is standalone, so waiters poll"),
        Topology::Sharded => diagnosis.ok("replica", "the cluster is sharded, so waiters poll"),
        Topology::ReplicaSet if count("arbiters") > 0 => diagnosis.warn(
            "replica",
            "the replica set has an arbiter, so the failure of one other member can stop all locks; replace the \
             arbiter by a member with data",
        ),
        Topology::ReplicaSet => match count("hosts") + count("passives") {
            1 => diagnosis.ok("replica", "the replica set has one member"),
            2 => diagnosis.warn("replica", "the replica set has two members, and locks need both; add a third"),
            members => diagnosis.ok("replica", format!("the replica set has {members} members")),
        },
    }
}

/// A secondary that replicates from another one confirms no write while that one hangs.
async fn chaining(diagnosis: &mut Diagnosis, store: &StoreInner, hello: &Document) {
    let count = |name| hello.get_array(name).map_or(0, Vec::len);
    if count("hosts") + count("passives") < 3 {
        return;
    }
    let deployment = &store.locks.deployment;
    let reply = deployment.ask("admin", doc! { "replSetGetConfig": 1 }, deployment.answer_by()).await.ok();
    let settings =
        reply.as_ref().and_then(|reply| reply.body.get_document("config").ok()?.get_document("settings").ok());
    let risk = format!(
        "one secondary that hangs can stop all writes for 20 s, and holders then lose their locks; set \
         settings.chainingAllowed to false with rs.reconfig(), or add ttl={TTL_FOR_CHAINING:?} to the URL"
    );
    match settings.and_then(|settings| settings.get_bool("chainingAllowed").ok()) {
        Some(false) => diagnosis.ok("chaining", "each secondary replicates from the primary"),
        _ if store.settings.ttl >= Some(TTL_FOR_CHAINING) => {
            diagnosis.ok("chaining", "the URL's TTL outlasts a stall of chained replication");
        }
        Some(true) => diagnosis.warn("chaining", format!("the replica set allows chained replication, so {risk}")),
        None => diagnosis.unknown(
            "chaining",
            format!(
                "dlock needs the permission replSetGetConfig to see whether replication may be chained, as by \
                 default; if so, {risk}"
            ),
        ),
    }
}

async fn eviction(diagnosis: &mut Diagnosis, store: &StoreInner) -> Result<()> {
    match tokio::try_join!(deleter(&store.locks), deleter(&store.notes.collection)) {
        Ok((None, None)) => diagnosis.ok("eviction", "the server deletes no locks and no job histories"),
        Ok((Some(warning), _) | (_, Some(warning))) => diagnosis.warn("eviction", warning),
        Err(error) if error.kind() == ErrorKind::Unauthorized => diagnosis.unknown(
            "eviction",
            "without the permissions listIndexes and listCollections, dlock can't look for a TTL index",
        ),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Describes the setting that makes the server delete a collection's documents.
async fn deleter(collection: &Collection) -> Result<Option<String>> {
    let Collection { deployment, database, name, .. } = collection;
    let namespace = collection.namespace();
    let indexes = indexes(collection, deployment.answer_by()).await?;
    if let Some(index) = indexes.iter().find(|index| index.contains_key("expireAfterSeconds")) {
        let index = index.get_str("name").unwrap_or_default();
        return Ok(Some(format!(
            "the TTL index {index} of {namespace} can delete held locks and the records of jobs; drop it, and use \
             purge_after"
        )));
    }
    let command = doc! { "listCollections": 1, "filter": { "name": name, "options.capped": true } };
    let is_capped = deployment.ask(database, command, deployment.answer_by()).await?.documents()?.next().is_some();
    Ok(is_capped.then(|| format!("{namespace} is capped, so the server can delete held locks; use another collection")))
}

fn rights(diagnosis: &mut Diagnosis, store: &StoreInner, status: &Document) {
    let list = |name| {
        let list = status.get_document("authInfo").and_then(|info| info.get_array(name));
        list.into_iter().flatten().filter_map(Bson::as_document)
    };
    if list("authenticatedUsers").next().is_none() {
        return diagnosis.ok("rights", "the server needs no login");
    }
    let missing = |collection: &Collection, needed: &[&str]| {
        let is_granted = |action| list("authenticatedUserPrivileges").any(|it| grants(it, collection, action));
        let missing: Vec<_> = needed.iter().copied().filter(|action| !is_granted(action)).collect();
        let list = missing.join(" and ").replacen(" and ", ", ", missing.len().saturating_sub(2));
        (!missing.is_empty()).then(|| format!("the user lacks {list} on {}", collection.namespace()))
    };
    let to_write = ["find", "insert", "update"];
    let lacks = [
        (missing(&store.locks, &to_write), "it can't take locks"),
        (missing(&store.notes.collection, &to_write), "jobs and moves fail"),
        (missing(&store.locks, &["remove"]).filter(|_| store.settings.purges), "purge_after has no effect"),
        (missing(&store.locks, &["changeStream"]).filter(|_| store.watcher.is_some()), "waiters poll"),
    ];
    let lacks: Vec<_> =
        lacks.into_iter().filter_map(|(lack, result)| Some(format!("{}, so {result}", lack?))).collect();
    if lacks.is_empty() {
        diagnosis.ok("rights", "the user has all permissions that dlock needs");
    } else {
        diagnosis.warn("rights", format!("{}; grant the role readWrite on {}", lacks.join("; "), store.locks.database));
    }
}

/// In a privilege, an empty name stands for all databases or all collections.
fn grants(privilege: &Document, collection: &Collection, action: &str) -> bool {
    let Ok(resource) = privilege.get_document("resource") else { return false };
    let covers = |field, name: &str| resource.get_str(field).is_ok_and(|given| given.is_empty() || given == name);
    let is_covered = covers("db", &collection.database) && covers("collection", &collection.name);
    let mut actions = privilege.get_array("actions").into_iter().flatten().filter_map(Bson::as_str);
    (is_covered || resource.contains_key("anyResource")) && actions.any(|it| it == action || it == "anyAction")
}
