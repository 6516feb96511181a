//! [`Lister`]: lists the locks and the notes of a database.

use crate::call::{Call, Operation};
use crate::catalog::Catalog;
use crate::connection::Connection;
use crate::reply::read_lock;
use crate::scan::{Found, Kind, Scan};
use crate::snapshot;
use dlock_core::{ErrorKind, LockInfo, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::HashSet;
use std::sync::Arc;

/// The number of locks that `list` reads at the same time, so that their calls share a request.
const READ_AT_ONCE: usize = 100;

pub(crate) async fn inspect(connection: &Connection, key: &LockKey) -> Result<LockInfo> {
    let reply = connection.call(Call::without_id(key, Operation::Inspect), Moment::MAX).await?;
    if connection.context.is_read_only { snapshot::read(key, &reply) } else { read_lock(key, &reply) }
}

#[derive(Clone, Debug)]
pub(crate) struct Lister {
    pub(crate) connection: Arc<Connection>,
    /// The source of names for a [`Survey`](crate::Survey). Otherwise, each listing scans all keys.
    pub(crate) catalog: Option<Arc<Catalog>>,
}

impl Lister {
    pub(crate) fn locks(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let connection = self.connection.clone();
        let described = self
            .names(prefix, false)
            .ready_chunks(READ_AT_ONCE)
            .then(move |names| join_all(names.into_iter().map(|found| describe(connection.clone(), found))));
        described.flat_map(|locks| stream::iter(locks.into_iter().filter_map(Result::transpose))).boxed()
    }

    pub(crate) fn notes(&self, prefix: &str) -> BoxStream<'static, Result<LockKey>> {
        self.names(prefix, true).map_ok(|(name, _)| name).boxed()
    }

    /// Returns each name once, and ends at the first error.
    fn names(&self, prefix: &str, of_notes: bool) -> BoxStream<'static, Result<Found>> {
        let connection = self.connection.clone();
        let pages = if let Some(catalog) = self.catalog.clone() {
            let prefix = prefix.to_owned();
            stream::once(async move { catalog.names(&connection, &prefix, of_notes).await }).boxed()
        } else {
            let scan = if of_notes { Scan::for_notes(prefix) } else { Scan::for_all(prefix) };
            let pages = stream::try_unfold((scan, connection), |(mut scan, connection)| async move {
                Ok(scan.next_page(&connection).await?.map(|page| (page, (scan, connection))))
            });
            pages.boxed()
        };
        let mut known = HashSet::new();
        let pages = pages.map_ok(move |mut page| {
            page.retain(|(name, kind)| (*kind == Kind::Note) == of_notes && known.insert(name.clone()));
            stream::iter(page).map(Ok)
        });
        pages.try_flatten().boxed()
    }
}

/// Returns `None` if the lock is free, or is not a lock.
async fn describe(connection: Arc<Connection>, found: Result<Found>) -> Result<Option<LockInfo>> {
    let (key, kind) = found?;
    match inspect(&connection, &key).await {
        Ok(lock) => {
            let is_waited_for = lock.waiters.as_ref().is_some_and(|waiters| !waiters.is_empty());
            let is_held = lock.holders.iter().any(|holder| kind == Kind::Lock || holder.token.is_some());
            Ok((is_held || is_waited_for).then_some(lock))
        }
        Err(error) if kind == Kind::Unread && error.kind() != ErrorKind::Unavailable => Ok(None),
        Err(error) => Err(error.during("list", Some(&key))),
    }
}
