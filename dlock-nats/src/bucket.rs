//! Checks the bucket that stores the locks. If requested, creates the bucket when it is missing.

use crate::config::Settings;
use crate::connection::Connection;
use crate::error::{ApiError, jetstream_off, no_domain, too_old};
use crate::reply::{StreamInfo, parse};
use async_nats::HeaderMap;
use dlock_core::{Moment, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::json;
use std::time::Duration;

/// The default number of replicas for a new bucket in a cluster.
const REPLICAS_IN_CLUSTER: usize = 3;
/// A request about the bucket is repeated after this time without a reply.
const LONGEST_SILENCE: Duration = Duration::from_secs(1);

/// Checks that the bucket exists, and that its settings never cause NATS to delete locks. Returns whether the bucket
/// was created.
pub(crate) async fn prepare(connection: &Connection, settings: &Settings, answer_by: Moment) -> Result<bool> {
    let version = connection.server_version();
    // A leaf node only passes the requests for another domain on.
    if settings.subjects.domain.is_none() && !is_supported(&version) {
        return Err(too_old(&format!("with version {version}")));
    }
    let bucket = &settings.subjects.bucket;
    let mut info = request(connection, settings, "INFO", String::new(), answer_by).await?;
    let is_new = settings.create && info.as_ref().is_err_and(ApiError::is_no_stream);
    if is_new {
        info = create(connection, settings, answer_by).await?;
    }
    let config = match (info, connection.domain()) {
        (Err(error), Some(domain)) if error.is_no_stream() && settings.subjects.domain.is_none() => {
            return Err(error.explain_in_domain(bucket, &domain));
        }
        (info, _) => info.map_err(|error| error.explain(bucket))?.config,
    };
    config.check(&settings.subjects)?;
    if !config.metadata.contains_key("_nats.ver") {
        // The bucket may be stored on an older server than the one the client is connected to.
        return Err(too_old("that stores the bucket"));
    }
    Ok(is_new)
}

/// Whether dlock supports this version. In older clusters, a replica can store a conditional write that the leader has
/// refused: <https://github.com/nats-io/nats-server/pull/6194>.
fn is_supported(version: &str) -> bool {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(2), Some(11))
}

/// Sends a request to JetStream's API, whose reply describes the stream.
///
/// A cluster may drop the request in silence, while it elects a leader or creates the bucket for another client. So the
/// request is repeated until any copy has a reply.
async fn request(
    connection: &Connection,
    settings: &Settings,
    operation: &str,
    body: String,
    answer_by: Moment,
) -> Result<Result<StreamInfo, ApiError>> {
    let subjects = &settings.subjects;
    let subject = subjects.api(operation);
    let mut copies = FuturesUnordered::new();
    let reply = loop {
        copies.push(connection.request(&subject, HeaderMap::new(), body.clone().into_bytes(), answer_by));
        let again = connection.clock.now() + LONGEST_SILENCE.min(settings.op_timeout / 5);
        if let Some(reply) = connection.clock.timeout_at(again, copies.next()).await.flatten() {
            break reply?;
        }
    };
    parse(&reply.ok_or_else(|| subjects.domain.as_deref().map_or_else(jetstream_off, no_domain))?)
}

/// Creates the bucket in the same way as `nats kv add`. This also succeeds if another client has just created the
/// bucket with the same settings.
///
/// A large `first_seq` would keep old revisions from matching in a recreated bucket. But with it, servers before 2.11.2
/// can delete all messages (<https://github.com/nats-io/nats-server/pull/6753>), and a server can run out of memory while it repairs a block.
async fn create(
    connection: &Connection,
    settings: &Settings,
    answer_by: Moment,
) -> Result<Result<StreamInfo, ApiError>> {
    let subjects = &settings.subjects;
    let may_be_cluster = connection.is_clustered() || subjects.domain.is_some();
    let default = if may_be_cluster { REPLICAS_IN_CLUSTER } else { 1 };
    let mut config = json!({
        "name": subjects.stream(),
        "description": "locks of dlock",
        "subjects": [subjects.all()],
        "retention": "limits",
        "storage": "file",
        "num_replicas": settings.replicas.unwrap_or(default),
        "max_msgs_per_subject": 1,
        "max_msgs": -1,
        "max_bytes": settings.max_bytes.unwrap_or(-1),
        "max_consumers": -1,
        "discard": "new",
        "allow_rollup_hdrs": true,
        "allow_direct": true,
        "deny_delete": true,
    });
    let created = request(connection, settings, "CREATE", config.to_string(), answer_by).await?;
    // The client can't see whether the servers that store the bucket are a cluster, for example in another domain.
    if settings.replicas.is_some() || !created.as_ref().is_err_and(ApiError::is_not_clustered) {
        return Ok(created);
    }
    config["num_replicas"] = 1.into();
    request(connection, settings, "CREATE", config.to_string(), answer_by).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_before_2_11_are_not_supported() {
        for (version, expected) in
            [("2.10.29", false), ("1.12.0", false), ("2.11.0", true), ("2.15.3-beta.1", true), ("3.0.0", true)]
        {
            assert_eq!(is_supported(version), expected, "{version}");
        }
    }
}
