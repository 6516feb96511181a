//! The index of the locks that are in use. Without it, a listing reads the document of every lock that was ever used.
//!
//! Each grant and release must update the index, so only a large collection gets it.

use crate::collection::Collection;
use crate::error::{BAD_VALUE, Failure, strange_reply};
use crate::sharding::indexes;
use crate::store::StoreInner;
use dlock_core::{Diagnosis, ErrorKind, Result};
use mongodb::bson::{Bson, Document, doc};
use std::time::Duration;

const NAME: &str = "dlock_in_use";
/// The server reads every document to build the index.
const BUILD_LIMIT: Duration = Duration::from_secs(600);
/// The client reports a build that takes longer.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// From this many documents on, listings need the index.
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

/// The collection in MongoDB's shell.
fn in_shell(locks: &Collection) -> String {
    format!("db.getSiblingDB({:?}).getCollection({:?})", locks.database, locks.name)
}

fn advice_if_hidden(locks: &Collection, name: &str) -> String {
    format!(
        "the index for listings is hidden, so it slows each write and serves no listing; drop it, or run \
         {}.unhideIndex({name:?})",
        in_shell(locks)
    )
}

enum State {
    Missing,
    Building,
    Hidden { name: String },
    Ready { name: String },
}

const BUILDING: &str =
    "the server is still building the index for listings; until it has finished, listings read every document";

async fn state(locks: &Collection) -> Result<State> {
    let answer_by = locks.deployment.answer_by();
    let indexes = indexes(locks, answer_by).await?;
    let index =
        indexes.iter().find(|index| index.get_document("partialFilterExpression").is_ok_and(|it| *it == in_use()));
    let Some(name) = index.and_then(|index| index.get_str("name").ok()) else { return Ok(State::Missing) };
    if index.is_some_and(|index| index.get_bool("hidden").unwrap_or(false)) {
        return Ok(State::Hidden { name: name.to_owned() });
    }
    // The server also lists an unfinished index, but refuses it as a hint.
    let query = doc! { "find": &locks.name, "filter": in_use(), "hint": name, "limit": 1, "singleBatch": true };
    match locks.deployment.ask(&locks.database, query, answer_by).await {
        Ok(_) => Ok(State::Ready { name: name.to_owned() }),
        Err(Failure { code: Some(BAD_VALUE), .. }) => Ok(State::Building),
        Err(failure) => Err(failure.error),
    }
}

/// Without a filter, the server knows the number without reading the documents.
async fn count(locks: &Collection) -> Result<i64> {
    let reply =
        locks.deployment.ask(&locks.database, doc! { "count": &locks.name }, locks.deployment.answer_by()).await?;
    match reply.body.get("n") {
        Some(Bson::Int32(count)) => Ok(i64::from(*count)),
        Some(Bson::Int64(count)) => Ok(*count),
        _ => Err(strange_reply()),
    }
}

/// Adds the index to a large collection while the locks keep working. Returns the message for `dlock init`, whose last
/// line names something that is ready.
pub(crate) async fn add(locks: &Collection) -> Result<String> {
    let namespace = locks.namespace();
    let works = format!("{namespace} works without an index");
    let is_large = count(locks).await? >= MANY_TO_LIST;
    let add = async {
        Ok::<_, dlock_core::Error>(match state(locks).await? {
            State::Ready { name } => format!("found the index {name} of {namespace}"),
            State::Building => format!("{BUILDING}\n{works}"),
            State::Hidden { name } => format!("{}\n{works}", advice_if_hidden(locks, &name)),
            State::Missing if !is_large => works.clone(),
            State::Missing => match build(locks).await {
                Ok(()) => format!("created the index {NAME} of {namespace}"),
                Err(error) if error.is_retryable() => {
                    format!("the index for listings is unfinished ({error}); run `dlock init` again later\n{works}")
                }
                Err(error) => return Err(error),
            },
        })
    };
    match add.await {
        Err(error) if error.kind() == ErrorKind::Unauthorized && is_large => {
            Ok(format!("for fast listings, run `dlock init` with the permissions listIndexes and createIndex\n{works}"))
        }
        Err(error) if error.kind() == ErrorKind::Unauthorized => Ok(works),
        done => done,
    }
}

async fn build(locks: &Collection) -> Result<()> {
    let deployment = &locks.deployment;
    let index = doc! { "name": NAME, "key": key(), "partialFilterExpression": in_use() };
    let mut command = doc! { "createIndexes": &locks.name, "indexes": [index] };
    if !deployment.is_standalone() {
        // By default, a build waits for every member, also for one that is down.
        command.insert("commitQuorum", "majority");
    }
    let now = deployment.clock.now();
    let mut build = Box::pin(deployment.write(&locks.database, command, now + BUILD_LIMIT));
    let built = match deployment.clock.timeout_at(now + REPORT_AFTER, &mut build).await {
        Some(built) => built,
        None => {
            tracing::warn!(
                target: "dlock::init",
                "building the index for listings, which waits for open transactions on {} and reads every \
                 document; locks work meanwhile",
                locks.namespace()
            );
            build.await
        }
    };
    built.map(drop).map_err(|failure| failure.error)
}

/// Reports a missing or needless index, and the documents that only a purge removes.
pub(crate) async fn diagnose(diagnosis: &mut Diagnosis, store: &StoreInner) -> Result<()> {
    let locks = &store.locks;
    let namespace = locks.namespace();
    let documents = count(locks).await?;
    let size = format!("{namespace} has {documents} documents, including those of idle locks");
    if documents >= MANY_TO_KEEP && !store.settings.purges {
        diagnosis
            .warn("size", format!("{size}; unless another client purges them, add purge_after=7d to the URL of one"));
    } else {
        diagnosis.ok("size", size);
    }
    match state(locks).await {
        Ok(State::Ready { name }) if documents < MANY_TO_LIST / 2 => {
            let advice = format!(
                "the index for listings slows each write, and helps only from {MANY_TO_LIST} documents on; unless you \
                 expect that many, run {}.dropIndex({name:?})",
                in_shell(locks)
            );
            diagnosis.ok("index", advice);
        }
        Ok(State::Ready { .. }) => diagnosis.ok("index", "listings read only the locks that are in use"),
        Ok(State::Building) => diagnosis.unknown("index", BUILDING),
        Ok(State::Hidden { name }) => diagnosis.warn("index", advice_if_hidden(locks, &name)),
        Ok(State::Missing) if documents < MANY_TO_LIST => {
            diagnosis.ok("index", format!("listings need no index below {MANY_TO_LIST} documents"));
        }
        Ok(State::Missing) => {
            let message = format!("without the index {NAME}, each listing reads the idle locks too; run `dlock init`");
            diagnosis.warn("index", message);
        }
        Err(error) if error.kind() == ErrorKind::Unauthorized => {
            diagnosis.unknown("index", "without the permission listIndexes, dlock can't look for its index");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
