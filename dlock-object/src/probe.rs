//! Checks that the client may use the bucket, and that the store supports conditional writes. Without conditional
//! writes, two clients could hold the same lock.

use crate::bucket::Bucket;
use crate::config::Settings;
use crate::deleter::Deleter;
use crate::error::Refusal;
use crate::requester::Requester;
use dlock_core::backend::backoff;
use dlock_core::{Effect, Error, ErrorKind, LockKey, Moment, Result};
use futures_util::future::join;
use object_store::path::Path;
use object_store::{GetOptions, PutMode, PutOptions, UpdateVersion};

const CONTENT: &str = "dlock uses this object to check that the store honours conditional writes.\n";
/// How often the probe of deletions is repeated if its object is missing.
const MORE_PROBES: usize = 3;

/// A version that no object has. S3 and Azure compare `e_tag`, while Google Cloud Storage compares `version`.
fn wrong_version() -> UpdateVersion {
    UpdateVersion { e_tag: Some("\"00000000000000000000000000000000\"".to_owned()), version: Some("1".to_owned()) }
}

/// Returns a path under the client's prefix that no lock uses. Lock objects never have such a name, because a `+` in a
/// key is escaped.
fn path(settings: &Settings, name: &str) -> Result<Path> {
    let prefix = settings.prefix.as_ref().and_then(|prefix| LockKey::new(format!("{prefix}/")).ok());
    let start = prefix.map_or_else(
        || format!("{}/", settings.folder),
        |prefix| crate::object::path_of(&settings.folder, &prefix).to_string(),
    );
    Path::parse(format!("{start}+{name}"))
        .map_err(|error| Error::new(ErrorKind::InvalidConfig, "the URL's folder is not valid").with_source(error))
}

/// Returns `false` if the client may only read. Such a client can list locks, and must call [`probe_writes`] before
/// each write.
pub(crate) async fn probe(bucket: &dyn Bucket, requester: &Requester, settings: &Settings) -> Result<bool> {
    let answer_by = requester.clock.now() + settings.op_timeout;
    let reads = requester.connector.pauses.repeat(answer_by, || check_rights(bucket, requester, settings, answer_by));
    if settings.is_read_only {
        return reads.await.map(|()| false);
    }
    match join(reads, probe_writes(bucket, requester, settings, answer_by)).await {
        (Ok(()), Err(error)) if error.kind() == ErrorKind::Unauthorized => Ok(false),
        (reads, writes) => reads.and(writes).map(|()| true),
    }
}

pub(crate) async fn probe_writes(
    bucket: &dyn Bucket,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<()> {
    let checked =
        requester.connector.pauses.repeat(answer_by, || check_conditions(bucket, requester, settings, answer_by));
    Box::pin(checked).await.map_err(|error| error.with_effect(Effect::NotApplied))
}

/// Reads an object that does not exist. The store denies access if the client lacks permission to list objects.
async fn check_rights(
    bucket: &dyn Bucket,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<()> {
    let path = path(settings, "missing")?;
    let send = |extensions| bucket.get_opts(&path, GetOptions { extensions, ..GetOptions::default() });
    let reply = requester.send_twice(answer_by, send).await?;
    if reply.refusal().is_some_and(Refusal::is_missing_object) {
        return Ok(());
    }
    reply.into_output(&settings.bucket_description()).map(drop)
}

/// Sends two writes that the store must refuse: one tries to create an object that already exists, and the other
/// expects the wrong version.
///
/// Each client writes to one of 256 objects, chosen at random. This is because many clients may start at once, and some
/// services accept only one write per second for each object.
async fn check_conditions(
    bucket: &dyn Bucket,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<()> {
    let path = path(settings, &format!("probe-{:02x}", dlock_core::backend::random_id() % 256))?;
    let write = |mode| write(bucket, &path, mode, requester, settings, answer_by);
    let ignored = if write(PutMode::Create).await? && write(PutMode::Create).await? {
        "If-None-Match"
    } else if write(PutMode::Update(wrong_version())).await? {
        "If-Match"
    } else {
        return Ok(());
    };
    let message = format!(
        "{} ignores the condition {ignored} of writes, so two clients could hold one lock; update the server, or use \
         another store",
        settings.bucket_description()
    );
    Err(Error::new(ErrorKind::Unsupported, message))
}

/// Sends a deletion that the store must refuse. Otherwise, purging could delete a lock that a client has just taken.
pub(crate) async fn probe_deletions(
    bucket: &dyn Bucket,
    deleter: &Deleter,
    requester: &Requester,
    settings: &Settings,
) -> Result<()> {
    let answer_by = requester.clock.now() + settings.op_timeout;
    let path = path(settings, "probe-delete")?;
    let probe = || async {
        write(bucket, &path, PutMode::Create, requester, settings, answer_by).await?;
        deleter.send(requester, &path, &wrong_version(), answer_by).await
    };
    let mut reply = probe().await?;
    // If the store ignores the condition, another client's probe may have deleted the object first.
    for pause in backoff().take(MORE_PROBES) {
        if reply.refusal().is_none_or(|refusal| refusal.status != 404) {
            break;
        }
        requester.clock.sleep(pause).await;
        reply = probe().await?;
    }
    match reply.refusal().map(|refusal| refusal.status) {
        Some(412) => return Ok(()),
        Some(501) => {}
        _ => reply.into_output(&settings.bucket_description())?,
    }
    let message = format!(
        "{} does not check the conditions of deletions; update the server, or remove purge_after",
        settings.bucket_description()
    );
    Err(Error::new(ErrorKind::Unsupported, message))
}

/// Returns `false` if the store refused the write because its condition was not met.
async fn write(
    bucket: &dyn Bucket,
    path: &Path,
    mode: PutMode,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<bool> {
    let send = |extensions| {
        let options = PutOptions { mode: mode.clone(), extensions, ..PutOptions::default() };
        bucket.put_opts(path, CONTENT.into(), options)
    };
    let reply = requester.send_twice(answer_by, send).await?;
    if reply.refusal().is_some_and(|refusal| refusal.is_conflict(matches!(mode, PutMode::Update(_)))) {
        return Ok(false);
    }
    let has_date = reply.reading().is_some();
    reply.into_output(&settings.bucket_description())?;
    if !has_date {
        let message = format!(
            "{} sends no header Date, which dlock needs as a clock; use another server",
            settings.bucket_description()
        );
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    Ok(true)
}
