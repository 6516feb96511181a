//! Finds and deletes the objects of unused locks. A lifecycle rule can't do that, because it would also delete notes
//! and parked locks.

use crate::object::path_of;
use crate::probe::probe_deletions;
use crate::store::{ObjectRecordStore, StoreInner};
use async_trait::async_trait;
use dlock_core::backend::record::{Purge, Snapshot};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::UpdateVersion;
use std::future::ready;
use std::time::{Duration, UNIX_EPOCH};

#[async_trait]
impl Purge for ObjectRecordStore {
    fn scan_unused(
        &self,
        prefix: &str,
        unused_for: Duration,
    ) -> BoxStream<'static, Result<(LockKey, Snapshot<UpdateVersion>)>> {
        let this = self.clone();
        let keys = self.pages_of_keys(prefix, "").map_ok(|keys| stream::iter(keys).map(Ok)).try_flatten();
        let old = keys.try_filter(move |(_, age)| ready(*age > unused_for));
        let unused = old.try_filter_map(move |(key, _)| {
            let this = this.clone();
            async move {
                let path = path_of(&this.inner.settings.folder, &key);
                let (Some(object), Some(reading)) = this.get(&path, this.default_answer_by()).await? else {
                    return Ok(None);
                };
                // A client may have written the object since the listing. `object_store` reports a missing time as
                // 1970.
                let is_unused = object.written > UNIX_EPOCH && reading.age_of(object.written) > unused_for;
                let snapshot = Snapshot::decode(Some((object.version, object.content)), Some(reading));
                Ok(snapshot.ok().filter(|_| is_unused).map(|snapshot| (key, snapshot)))
            }
        });
        unused.boxed()
    }

    async fn delete(&self, key: &LockKey, version: &UpdateVersion) -> Result<bool> {
        let StoreInner { bucket, deleter, requester, settings, checks_deletions, .. } = &*self.inner;
        checks_deletions.get_or_try_init(|| probe_deletions(&**bucket, deleter, requester, settings)).await?;
        let reply = deleter.send(requester, &path_of(&settings.folder, key), version, self.default_answer_by()).await?;
        if reply.refusal().is_some_and(|refusal| refusal.is_conflict(true)) {
            return Ok(false);
        }
        reply.into_output(&self.inner.bucket_description).map(|()| true)
    }
}
