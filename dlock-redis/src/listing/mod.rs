//! [`Lister`]: lists the locks and the notes of a database.

pub(crate) mod catalog;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod survey;

use crate::connection::Connection;
use crate::protocol::call::{Call, Operation};
use crate::protocol::reply::read_lock;
use catalog::Catalog;
use dlock_core::__private::in_groups;
use dlock_core::{ErrorKind, LockInfo, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use scan::{Found, Kind, Scan};
use std::collections::HashSet;
use std::sync::Arc;

/// The number of locks or notes that a listing reads at the same time, so that they share a round trip.
pub(crate) const READ_AT_ONCE: usize = 200;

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
        let pages = self.pages_of_names(prefix, false).map_ok(move |names| {
            let connection = connection.clone();
            in_groups(names.into_iter().map(move |found| describe(connection.clone(), found)), READ_AT_ONCE)
        });
        pages.try_flatten().filter_map(|found| std::future::ready(found.transpose())).boxed()
    }

    /// Returns each name once, and ends at the first error.
    pub(crate) fn pages_of_names(&self, prefix: &str, of_notes: bool) -> BoxStream<'static, Result<Vec<Found>>> {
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
            page
        });
        pages.boxed()
    }
}

/// Returns `None` if the lock is free, or is not a lock.
async fn describe(connection: Arc<Connection>, (key, kind): Found) -> Result<Option<LockInfo>> {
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
