//! Finds and deletes the Leases of unused locks.

use crate::error::is_not_found;
use crate::lease::{LeaseObject, name_of};
use crate::store::{Found, KubeStore};
use async_trait::async_trait;
use dlock_core::backend::record::{Purge, Snapshot};
use dlock_core::{LockKey, Result};
use dlock_http::http::{Method, StatusCode};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::future::ready;
use std::time::{Duration, SystemTime};

/// When dlock last wrote a Lease, as the API server has noted it. `None` if the Lease also belongs to another program.
fn written(lease: &LeaseObject) -> Option<SystemTime> {
    let [writer] = &lease.0["metadata"]["managedFields"].as_array()?[..] else { return None };
    // The server takes the manager's name from the `User-Agent` header.
    humantime::parse_rfc3339(writer["time"].as_str().filter(|_| writer["manager"] == "dlock")?).ok()
}

#[async_trait]
impl Purge for KubeStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<LeaseObject>)>> {
        let prefix = prefix.to_owned();
        let unused = move |(lease, reading): Found| {
            let key = lease.key().filter(|key| key.as_str().starts_with(&prefix))?;
            (reading?.age_of(written(&lease)?) > unused_for).then_some((key, lease.into_snapshot(reading).ok()?))
        };
        self.leases("dlock/notify").try_filter_map(move |found| ready(Ok(unused(found)))).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &LeaseObject) -> Result<bool> {
        let conditions = json!({ "uid": version.0["metadata"]["uid"], "resourceVersion": version.revision() });
        let options = json!({ "preconditions": conditions });
        let reply =
            self.inner.api.lease(Method::DELETE, &name_of(key), Some(&options), self.default_answer_by()).await?;
        if reply.status == StatusCode::CONFLICT || is_not_found(&reply) {
            return Ok(false);
        }
        self.inner.api.read::<Value>("", &reply).map(|_| true)
    }
}
