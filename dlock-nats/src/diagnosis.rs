//! Reads the bucket's settings for `dlock doctor`. The client refuses unsafe settings when it connects.

use crate::config::Settings;
use crate::connection::Connection;
use crate::error::jetstream_off;
use crate::reply::parse;
use async_nats::HeaderMap;
use dlock_core::{Diagnosis, Moment, Result};
use serde_json::Value;

pub(crate) async fn diagnose(connection: &Connection, settings: &Settings) -> Result<Diagnosis> {
    let bucket = &settings.subjects.bucket;
    let subject = settings.subjects.api("INFO");
    let reply = connection.request(&subject, HeaderMap::new(), Vec::new(), Moment::MAX).await?;
    let info: Value = parse(&reply.ok_or_else(jetstream_off)?)?.map_err(|error| error.explain(bucket))?;
    let config = &info["config"];
    let mut diagnosis = Diagnosis::new(format!("NATS {}", connection.server_version()));

    if let Some(domain) = settings.subjects.domain.clone().or_else(|| connection.domain()) {
        diagnosis.ok(
            "domain",
            format!("the bucket is in the JetStream domain {domain:?}; other domains have their own locks"),
        );
    }

    // The bucket keeps one message for each key that was ever locked.
    let limit = |name: &str| config[name].as_i64().filter(|limit| *limit > 0);
    let is_nearly_full =
        |used: &str, name| limit(name).is_some_and(|limit| info["state"][used].as_i64() > Some(limit / 5 * 4));
    if is_nearly_full("messages", "max_msgs") || is_nearly_full("bytes", "max_bytes") {
        diagnosis
            .warn("space", format!("the bucket {bucket} is over 80% full, and then refuses locks; raise its limit"));
    } else if let Some(bytes) = limit("max_msg_size").filter(|bytes| *bytes < 64 * 1024) {
        diagnosis.warn(
            "space",
            format!("a record may have only {bytes} bytes, too few for a long queue; raise max_msg_size"),
        );
    } else {
        diagnosis.ok("space", format!("the bucket {bucket} keeps every key, and has room"));
    }

    let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
    let offline: Vec<_> =
        followers.filter(|one| one["offline"] == true).filter_map(|one| one["name"].as_str()).collect();
    match config["num_replicas"].as_i64().unwrap_or(1) {
        _ if !offline.is_empty() => {
            diagnosis.warn(
                "replica",
                format!("the bucket's replica on {} is offline; start that server", offline.join(" and ")),
            );
        }
        1 if settings.subjects.domain.is_none() && connection.is_clustered() => {
            let message =
                format!("the bucket is on only one server of the cluster; run: nats kv edit {bucket} --replicas 3");
            diagnosis.warn("replica", message);
        }
        1 => diagnosis
            .unknown("persistence", "a power failure can undo a grant unless the server has sync_interval: always"),
        replicas => diagnosis.ok("replica", format!("the bucket has {replicas} replicas")),
    }
    Ok(diagnosis)
}
