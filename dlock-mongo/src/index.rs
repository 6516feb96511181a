//! The index of the locks that are in use. Without it, a listing reads the document of every lock that was ever used.

use crate::collection::Collection;
use crate::connect::Topology;
use crate::error::strange_reply;
use crate::sharding::indexes;
use crate::store::StoreInner;
use dlock_core::{Diagnosis, ErrorKind, Result};
use mongodb::bson::{Bson, Document, doc};
use std::time::Duration;

const NAME: &str = "dlock_in_use";
/// The server reads every document to build the index.
const BUILD_LIMIT: Duration = Duration::from_secs(600);
/// From this many documents on, a listing without the index is slow enough for a warning.
const MANY_TO_LIST: i64 = 10_000;
/// From this many documents on, the collection's growth is worth a warning.
const MANY_TO_KEEP: i64 = 100_000;

/// The filter for the locks that are in use. The server uses the index for it, if there is one.
pub(crate) fn in_use() -> Document {
    doc! { "idle": false }
}

fn key() -> Document {
    doc! { "idle": 1, "_id": 1 }
}

/// The command for MongoDB's shell.
fn by_hand(locks: &Collection) -> String {
    let collection = format!("db.getSiblingDB({:?}).getCollection({:?})", locks.database, locks.name);
    format!("{collection}.createIndex({}, {{ name: {NAME:?}, partialFilterExpression: {} }})", key(), in_use())
}

async fn exists(locks: &Collection) -> Result<bool> {
    let indexes = indexes(locks, locks.deployment.answer_by()).await?;
    Ok(indexes.iter().any(|index| index.get_document("partialFilterExpression").is_ok_and(|it| *it == in_use())))
}

async fn is_sharded(locks: &Collection) -> Result<bool> {
    Ok(Topology::of(&locks.deployment.hello(locks.deployment.answer_by()).await?.body) == Topology::Sharded)
}

/// Earlier releases take the index for a shard key and refuse to connect, unless their user may read the cluster's configuration.
fn advice_if_sharded(locks: &Collection) -> String {
    format!("once all clients have this version of dlock, run {}", by_hand(locks))
}

/// Adds the index while the locks keep working. Returns the message for `dlock init`.
pub(crate) async fn add(locks: &Collection) -> Result<String> {
    let namespace = locks.namespace();
    let add = async {
        if exists(locks).await? {
            return Ok(format!("found the index {NAME} of {namespace}"));
        }
        if is_sharded(locks).await? {
            return Ok(format!("{namespace} works without an index; for fast listings, {}", advice_if_sharded(locks)));
        }
        let index = doc! { "name": NAME, "key": key(), "partialFilterExpression": in_use() };
        let command = doc! { "createIndexes": &locks.name, "indexes": [index] };
        locks.deployment.write(&locks.database, command, locks.deployment.clock.now() + BUILD_LIMIT).await?;
        Ok::<_, dlock_core::Error>(format!("created the index {NAME} of {namespace}"))
    };
    match add.await {
        Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(format!(
            "{namespace} works without an index; for fast listings, run `dlock init` with the rights listIndexes and createIndex"
        )),
        done => done,
    }
}

/// Reports a missing index, and the documents that only a purge removes.
pub(crate) async fn diagnose(diagnosis: &mut Diagnosis, store: &StoreInner) -> Result<()> {
    let locks = &store.locks;
    let namespace = locks.namespace();
    // Without a filter, the server knows the number without reading the documents.
    let reply =
        locks.deployment.ask(&locks.database, doc! { "count": &locks.name }, locks.deployment.answer_by()).await?;
    let documents = match reply.body.get("n") {
        Some(Bson::Int32(count)) => i64::from(*count),
        Some(Bson::Int64(count)) => *count,
        _ => return Err(strange_reply()),
    };
    let size = format!("{namespace} has {documents} documents, including those of idle locks");
    if documents >= MANY_TO_KEEP && !store.settings.purges {
        diagnosis
            .warn("size", format!("{size}; unless another client purges them, add purge_after=7d to the URL of one"));
    } else {
        diagnosis.ok("size", size);
    }
    match exists(locks).await {
        Ok(true) => diagnosis.ok("index", "listings read only the locks that are in use"),
        Ok(false) => {
            let advice =
                if is_sharded(locks).await? { advice_if_sharded(locks) } else { "run `dlock init`".to_owned() };
            let message = format!("without the index {NAME}, each listing reads the idle locks too; {advice}");
            if documents >= MANY_TO_LIST { diagnosis.warn("index", message) } else { diagnosis.ok("index", message) }
        }
        Err(error) if error.kind() == ErrorKind::Unauthorized => {
            diagnosis.unknown("index", "without the right listIndexes, dlock can't look for its index");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
