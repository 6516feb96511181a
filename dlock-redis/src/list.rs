//! Finds the locks among the keys of a database.

use crate::call::{Call, Operation};
use crate::connection::Connection;
use crate::error::{from_redis, is_redirect};
use crate::keys::lock_of_fence;
use crate::link::Link;
use crate::reply::read_lock;
use crate::slot_map::SlotMap;
use dlock_core::{ErrorKind, HolderId, LockInfo, LockKey, Moment, Result};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use futures_util::future::join_all;
use redis::Value;
use std::collections::HashSet;
use std::sync::Arc;

/// A lock can move from a server that the scan has not reached to one that it has passed. So the scan of a cluster is repeated if slots
/// have moved in the meantime, up to this many times.
const MOST_SCANS: u32 = 3;

/// The number of locks that `list` reads at the same time.
const READ_AT_ONCE: usize = 100;

pub(crate) async fn inspect(connection: &Connection, key: &LockKey) -> Result<LockInfo> {
    let call = Call { key: key.clone(), id: HolderId::from_store(""), operation: Operation::Inspect };
    read_lock(key, &connection.call(call, Moment::MAX).await?)
}

pub(crate) fn list(connection: Arc<Connection>, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
    let listing = Listing {
        connection,
        prefix: prefix.to_owned(),
        servers: Vec::new(),
        map: None,
        scans: 0,
        cursor: 0,
        found: Vec::new(),
        known: HashSet::new(),
    };
    let locks = futures_util::stream::unfold(Some(listing), |listing| async {
        let mut listing = listing?;
        while listing.found.is_empty() {
            match listing.scan().await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return Some((vec![Err(error)], None)),
            }
        }
        Some((listing.describe_some().await, Some(listing)))
    });
    locks.flat_map(futures_util::stream::iter).boxed()
}

struct Listing {
    connection: Arc<Connection>,
    prefix: String,
    /// The servers that are left to scan. `cursor` belongs to the last one.
    servers: Vec<Arc<Link>>,
    /// The slot map when the scan of a cluster began.
    map: Option<Arc<SlotMap>>,
    scans: u32,
    cursor: u64,
    found: Vec<(LockKey, Evidence)>,
    /// `SCAN` may return a key more than once.
    known: HashSet<LockKey>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// The key has a lock's value, or a fence key. A lock of a non-dlock client has a fence key only while a dlock client waits for it.
    IsLock,
    /// The value could not be read, because its slot is moving.
    Unread,
}

impl Listing {
    /// Reads the next page of keys. Returns `false` after the last page.
    async fn scan(&mut self) -> Result<bool> {
        let Some(link) = self.servers.last().cloned() else { return self.begin_scan().await };
        let mut scan = redis::cmd("SCAN");
        scan.arg(self.cursor).arg("MATCH").arg(pattern(&self.prefix)).arg(&["COUNT", "500", "TYPE", "string"]);
        let (cursor, keys): (u64, Vec<Vec<u8>>) = scan.query_async(&mut link.connection()).await.map_err(from_redis)?;
        self.cursor = cursor;
        if cursor == 0 {
            self.servers.pop();
        }
        let mut names = Vec::new();
        let mut reads = redis::pipe();
        for key in keys.iter().filter_map(|key| std::str::from_utf8(key).ok()) {
            let fenced = lock_of_fence(key);
            if let Ok(name) = LockKey::new(fenced.unwrap_or(key))
                && name.as_str().starts_with(&self.prefix)
            {
                names.push((name, fenced.is_some()));
                // The first 96 bytes contain a holder's id and two tokens.
                reads.cmd("GETRANGE").arg(key).arg(0).arg(95);
            }
        }
        if names.is_empty() {
            return Ok(true);
        }
        let values = link.connection().send_packed_commands(&reads, 0, names.len()).await.map_err(from_redis)?;
        for ((name, has_fence), value) in names.into_iter().zip(values) {
            match value.extract_error() {
                Ok(Value::BulkString(start)) if has_fence || is_lock(&start) => {
                    self.found.push((name, Evidence::IsLock))
                }
                Err(error) if is_redirect(&error) => self.found.push((name, Evidence::Unread)),
                // The user may not read the key, or the key has just changed its type.
                Err(error) if !matches!(error.code(), Some("NOPERM" | "WRONGTYPE")) => return Err(from_redis(error)),
                _ => {}
            }
        }
        Ok(true)
    }

    /// Returns `false` if no further scan is needed.
    async fn begin_scan(&mut self) -> Result<bool> {
        if self.scans > 0 && (self.map.is_none() || self.scans == MOST_SCANS) {
            return Ok(false);
        }
        let (servers, map) = self.connection.primaries().await?;
        if self.map.as_ref().zip(map.as_ref()).is_some_and(|(before, now)| before.has_same_primaries(now)) {
            return Ok(false);
        }
        self.servers = servers;
        self.map = map;
        self.scans += 1;
        Ok(true)
    }

    /// Reads some of the found locks at the same time, so that their calls share a request.
    async fn describe_some(&mut self) -> Vec<Result<LockInfo>> {
        let mut keys = self.found.split_off(self.found.len().saturating_sub(READ_AT_ONCE));
        keys.retain(|(key, _)| self.known.insert(key.clone()));
        let locks = join_all(keys.iter().map(|(key, evidence)| self.describe(key, *evidence))).await;
        locks.into_iter().flatten().collect()
    }

    /// Returns `None` if the lock is free, or is not a lock.
    async fn describe(&self, key: &LockKey, evidence: Evidence) -> Option<Result<LockInfo>> {
        match inspect(&self.connection, key).await {
            Ok(lock) => {
                let is_waited_for = lock.waiters.as_ref().is_some_and(|waiters| !waiters.is_empty());
                let is_held = lock.holders.iter().any(|holder| evidence == Evidence::IsLock || holder.token.is_some());
                (is_held || is_waited_for).then_some(Ok(lock))
            }
            Err(error) if evidence == Evidence::Unread && error.kind() != ErrorKind::Unavailable => None,
            Err(error) => Some(Err(error.during("list", Some(key)))),
        }
    }
}

/// A pattern that matches at least the locks under `prefix` and their fence keys, which begin with a brace.
fn pattern(prefix: &str) -> String {
    let mut pattern = String::from("*");
    for character in prefix.chars() {
        if "*?[]\\".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern + "*"
}

/// Whether a value begins as the values of `lock.lua` do: `id|token|last token|`, `~mode{`, or `~v3|` for a newer format.
fn is_lock(start: &[u8]) -> bool {
    let consists_of = |part: &[u8], is_allowed: fn(&u8) -> bool| !part.is_empty() && part.iter().all(is_allowed);
    let split = |text: &'_ [u8], separator: u8| text.iter().position(|byte| *byte == separator);
    if let Some(rest) = start.strip_prefix(b"~") {
        let is_mode = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b':';
        return split(rest, b'{').is_some_and(|end| consists_of(&rest[..end], is_mode))
            || rest.starts_with(b"v")
                && split(rest, b'|').is_some_and(|end| consists_of(&rest[1..end], u8::is_ascii_digit));
    }
    let parts: Vec<_> = start.splitn(4, |byte| *byte == b'|').collect();
    matches!(parts[..], [id, token, last, _]
        if consists_of(id, u8::is_ascii_hexdigit) && consists_of(token, u8::is_ascii_digit) && consists_of(last, u8::is_ascii_digit))
}
