//! Purging over a connection, with an injected bug.

use super::Flaw;
use super::client::{Client, Scan};
use async_trait::async_trait;
use dlock_core::backend::record::{Purge, RecordStore};
use dlock_core::{LockKey, Moment, Result};
use futures_util::{StreamExt, stream};
use std::time::Duration;

#[async_trait]
impl Purge for Client {
    fn scan_unused(&self, prefix: &str, unused_for: Duration) -> Scan {
        let this = self.clone();
        let request = ["scan".to_owned(), prefix.to_owned(), unused_for.as_millis().to_string()];
        let rows = async move {
            let reply = match this.has(Flaw::UnusedScanHasNoTimeLimit) {
                true => this.call(&request, Moment::MAX).await,
                false => this.query(&request, Moment::MAX).await,
            };
            match reply {
                Ok(reply) => reply.rows().into_iter().filter(Result::is_ok).collect(),
                Err(_) if this.has(Flaw::FailedUnusedScanIsEmpty) => Vec::new(),
                Err(error) => vec![Err(error)],
            }
        };
        stream::once(rows).flat_map(stream::iter).boxed()
    }

    async fn delete(&self, key: &LockKey, version: &String) -> Result<bool> {
        let name = self.name_of(key);
        let mut request = vec!["delete", &name, version];
        if self.has(Flaw::DeleteInTwoRequests) {
            if self.read(key, Moment::MAX).await?.version.as_ref() != Some(version) {
                return Ok(false);
            }
            request.pop();
        }
        let reply = match self.has(Flaw::DeleteHasNoTimeLimit) {
            true => self.call(&request, Moment::MAX).await,
            false => self.query(&request, Moment::MAX).await,
        };
        match reply {
            Err(_) if self.has(Flaw::FailedDeleteIsAConflict) => Ok(false),
            reply => Ok(reply?.fields == ["true"]),
        }
    }
}
