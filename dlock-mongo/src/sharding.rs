//! Refuses a shard key other than `_id`. Each shard checks only its own documents, so two shards could each have a
//! record for one lock.

use crate::collection::Collection;
use crate::error::{Failure, NAMESPACE_NOT_FOUND, NOT_AUTHORIZED};
use dlock_core::{Error, ErrorKind, Moment, Result};
use mongodb::bson::{Document, doc};

pub(crate) async fn check_shard_key(collection: &Collection, answer_by: Moment) -> Result<()> {
    let namespace = collection.namespace();
    let command = doc! { "find": "collections", "filter": { "_id": &namespace }, "limit": 1, "singleBatch": true };
    match collection.deployment.ask("config", command, answer_by).await {
        Ok(reply) => match reply.documents()?.find_map(other_key) {
            None => Ok(()),
            Some(key) => Err(Error::invalid_config(format!(
                "the collection {namespace} has the shard key {key}, so two clients could hold one lock; shard it by \
                 _id alone, or name a new collection with collection="
            ))),
        },
        Err(failure) if failure.error.kind() == ErrorKind::Unauthorized => check_indexes(collection, answer_by).await,
        Err(failure) => Err(failure.error),
    }
}

/// Most users may not read the cluster's configuration. But each shard key has an index that is not partial.
async fn check_indexes(collection: &Collection, answer_by: Moment) -> Result<()> {
    let indexes = indexes(collection, answer_by).await;
    let indexes = indexes.map_err(|failure| match failure.code {
        Some(NOT_AUTHORIZED) => collection.needs("the permission listIndexes, to check the shard key,", failure),
        _ => failure.error,
    })?;
    let mut whole = indexes.iter().filter(|index| !index.contains_key("partialFilterExpression"));
    let Some(key) = whole.find_map(other_key) else { return Ok(()) };
    Err(Error::invalid_config(format!(
        "the collection {} has the index {key}, and with such a shard key two clients could hold one lock; drop the \
         index, or let the user read config.collections",
        collection.namespace()
    )))
}

pub(crate) async fn indexes(collection: &Collection, answer_by: Moment) -> Result<Vec<Document>, Failure> {
    match collection.deployment.ask(&collection.database, doc! { "listIndexes": &collection.name }, answer_by).await {
        Ok(reply) => Ok(reply.documents()?.cloned().collect()),
        Err(Failure { code: Some(NAMESPACE_NOT_FOUND), .. }) => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

/// The key of an index or of a sharded collection, unless that is `_id` alone.
fn other_key(described: &Document) -> Option<&Document> {
    described.get_document("key").ok().filter(|key| key.keys().any(|field| field != "_id"))
}
