//! [`Scan`]: finds the names of locks and notes among the keys of a database, and leaves the eviction order of other
//! keys alone.

use super::snapshot::{is_lock, server_time};
use crate::connection::Connection;
use crate::connection::link::Link;
use crate::error::{from_redis, is_redirect, not_understood};
use crate::protocol::keys::{FENCE, NOTE, lock_of_helper};
use crate::topology::slot_map::SlotMap;
use dlock_core::{LockKey, Result, Ttl};
use redis::{Cmd, Value};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A lock can move from a server that the scan has not reached to one that it has passed. So the scan of a cluster is
/// repeated if slots have moved in the meantime, up to this many times.
const MOST_PASSES: u32 = 3;
/// The server needs about a millisecond for a page of this many keys.
const PAGE: usize = 1_000;
/// The server's time for receiving a request and sending the reply.
const TRANSPORT: Duration = Duration::from_micros(60);
/// Only dlock's own locks, whose names begin with this text, are kept for longer than the longest TTL.
const OWN_LOCKS: &str = "dlock";

/// What a key says about a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// The name has a lock's value, or a fence key. A lock of a non-dlock client has a fence key only while a dlock
    /// client waits for it.
    Lock,
    /// The name may be a lock's. A found key has this kind if its slot is moving.
    Unread,
    Note,
}

pub(crate) type Found = (LockKey, Kind);

pub(crate) struct Scan {
    prefix: String,
    pattern: String,
    /// The servers that are left to scan. `cursor` belongs to the last one.
    servers: Vec<Arc<Link>>,
    cursor: u64,
    /// Whether that server accepts `CLIENT NO-TOUCH`. `None` until the scan needs to know.
    has_no_touch: Option<bool>,
    /// The slot map when the pass over a cluster began.
    map: Option<Arc<SlotMap>>,
    passes: u32,
    /// How long the servers have worked for this scan.
    pub(crate) cost: Duration,
}

impl Scan {
    /// Fence keys begin with a brace, so the pattern allows text in front of the prefix.
    pub(crate) fn for_all(prefix: &str) -> Self {
        Self::new(prefix, if prefix.is_empty() { "*".to_owned() } else { format!("*{}*", escape(prefix)) })
    }

    pub(crate) fn for_notes(prefix: &str) -> Self {
        Self::new(prefix, format!("{}*{NOTE}", escape(prefix)))
    }

    fn new(prefix: &str, pattern: String) -> Self {
        let prefix = prefix.to_owned();
        Self {
            prefix,
            pattern,
            servers: Vec::new(),
            cursor: 0,
            has_no_touch: None,
            map: None,
            passes: 0,
            cost: Duration::ZERO,
        }
    }

    /// Goes on after a pause, on the current connections. A server that has restarted orders its keys differently, so
    /// this scan may miss some of them.
    pub(crate) async fn resume(&mut self, connection: &Connection) -> Result<()> {
        let (primaries, _) = connection.primaries().await?;
        let current = |old: &Arc<Link>| primaries.iter().find(|new| new.address == old.address).cloned();
        match self.servers.iter().map(current).collect() {
            Some(servers) => self.servers = servers,
            None => *self = Self::new(&self.prefix, self.pattern.clone()),
        }
        self.has_no_touch = None;
        Ok(())
    }

    /// Returns the names on the next page, or `None` after the last page. A name may appear more than once.
    ///
    /// # Cancel safety
    /// Cancel-safe: the next call reads the same page.
    pub(crate) async fn next_page(&mut self, connection: &Connection) -> Result<Option<Vec<Found>>> {
        let Some(link) = self.servers.last().cloned() else {
            return Ok(self.begin_pass(connection).await?.then(Vec::new));
        };
        let mut scan = redis::cmd("SCAN");
        scan.arg(self.cursor).arg("MATCH").arg(&self.pattern).arg("COUNT").arg(PAGE).arg("TYPE").arg("string");
        let reply = self.ask(&link, vec![scan]).await?.remove(0).extract_error().map_err(from_redis)?;
        let (cursor, keys): (u64, Vec<Vec<u8>>) =
            redis::from_redis_value(reply).map_err(|_| not_understood("page of keys"))?;
        let keys = keys.iter().filter_map(|key| self.classify(std::str::from_utf8(key).ok()?)).collect();
        let found = self.read(&link, keys).await?;
        self.cursor = cursor;
        if cursor == 0 {
            self.servers.pop();
            self.has_no_touch = None;
        }
        Ok(Some(found))
    }

    /// Returns `false` if no further pass is needed.
    async fn begin_pass(&mut self, connection: &Connection) -> Result<bool> {
        if self.passes > 0 && (self.map.is_none() || self.passes == MOST_PASSES) {
            return Ok(false);
        }
        let (servers, map) = connection.primaries().await?;
        if self.map.as_ref().zip(map.as_ref()).is_some_and(|(before, now)| before.has_same_primaries(now)) {
            return Ok(false);
        }
        self.servers = servers;
        self.map = map;
        self.passes += 1;
        Ok(true)
    }

    fn classify<'a>(&self, key: &'a str) -> Option<(&'a str, Found)> {
        let (name, kind) = match (lock_of_helper(key, FENCE), key.strip_suffix(NOTE)) {
            (Some(name), _) => (name, Kind::Lock),
            (_, Some(name)) => (name, Kind::Note),
            _ => (key, Kind::Unread),
        };
        let name = LockKey::new(name).ok().filter(|_| name.starts_with(&self.prefix))?;
        Some((key, (name, kind)))
    }

    /// Leaves out other programs' keys, and the keys that the user may not read.
    async fn read(&mut self, link: &Link, mut keys: Vec<(&str, Found)>) -> Result<Vec<Found>> {
        let no_touch = |state| redis::cmd("CLIENT").arg("NO-TOUCH").arg(state).take();
        if self.has_no_touch.is_none() && keys.iter().any(|(_, (_, kind))| *kind == Kind::Unread) {
            self.has_no_touch = Some(self.ask(link, vec![no_touch("OFF")]).await? == [Value::Okay]);
        }
        let has_no_touch = self.has_no_touch == Some(true);
        if !has_no_touch {
            self.keep_possible_locks(link, &mut keys).await?;
        }
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        // The requests of holders share this connection, and must keep their locks from eviction. So the setting ends
        // with the pipeline.
        let mut reads = Vec::from_iter(has_no_touch.then(|| no_touch("ON")));
        // The first 96 bytes contain a holder's id and two tokens.
        reads.extend(keys.iter().map(|(key, _)| redis::cmd("GETRANGE").arg(key).arg(&["0", "95"]).take()));
        reads.extend(has_no_touch.then(|| no_touch("OFF")));
        let values = self.ask(link, reads).await?.into_iter().skip(has_no_touch.into());
        let mut found = Vec::new();
        for ((_, (name, kind)), value) in keys.into_iter().zip(values) {
            match value.extract_error() {
                Ok(_) if kind != Kind::Unread => found.push((name, kind)),
                Ok(Value::BulkString(start)) if is_lock(&start) => found.push((name, Kind::Lock)),
                Ok(Value::BulkString(start)) if !has_no_touch && !start.is_empty() => advise_prefix(link),
                Err(error) if is_redirect(&error) => found.push((name, kind)),
                // The user may not read the key, or the key has just changed its type.
                Err(error) if !matches!(error.code(), Some("NOPERM" | "WRONGTYPE")) => return Err(from_redis(error)),
                _ => {}
            }
        }
        Ok(found)
    }

    /// Sorts out keys with two commands that don't count as a use. If the server refuses one of them, the key stays.
    async fn keep_possible_locks(&mut self, link: &Link, keys: &mut Vec<(&str, Found)>) -> Result<()> {
        self.sort_out(link, keys, &["PTTL"], |key, reply| {
            // The factor allows for a clock that was set back.
            let is_too_long = |left| Duration::from_millis(left) > 2 * Ttl::MAX_DURATION && !key.starts_with(OWN_LOCKS);
            matches!(reply, Value::Int(left) if *left == -1 || u64::try_from(*left).is_ok_and(is_too_long))
        })
        .await?;
        // Redis 6 and 7 embed only values of up to 44 bytes, and a lock's value has at least 67. Later servers may
        // embed longer ones.
        if ["Redis 6.", "Redis 7.0."].iter().any(|product| link.server.product.starts_with(product)) {
            self.sort_out(
                link,
                keys,
                &["OBJECT", "ENCODING"],
                |_, reply| matches!(reply, Value::BulkString(encoding) if encoding == b"int" || encoding == b"embstr"),
            )
            .await?;
        }
        Ok(())
    }

    async fn sort_out(
        &mut self,
        link: &Link,
        keys: &mut Vec<(&str, Found)>,
        command: &[&str],
        is_foreign: fn(&str, &Value) -> bool,
    ) -> Result<()> {
        let commands: Vec<_> = keys
            .iter()
            .filter(|(_, (_, kind))| *kind == Kind::Unread)
            .map(|(key, _)| Cmd::new().arg(command).arg(key).take())
            .collect();
        let mut replies = self.ask(link, commands).await?.into_iter();
        let mut has_foreign = false;
        keys.retain(|(key, (_, kind))| {
            if *kind != Kind::Unread {
                return true;
            }
            let Some(reply) = replies.next().filter(|reply| is_foreign(key, reply)) else { return true };
            // Beside copies, a key without a TTL may be a ticket, which the scan finds by its fence key.
            has_foreign |= !(link.keeps_copies() && reply == Value::Int(-1));
            false
        });
        if has_foreign {
            advise_prefix(link);
        }
        Ok(())
    }

    /// Sends commands in one pipeline, and adds their time to the cost. Without the right to `TIME`, the whole round
    /// trip counts.
    async fn ask(&mut self, link: &Link, commands: Vec<Cmd>) -> Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let mut pipeline = redis::pipe();
        pipeline.cmd("TIME");
        for command in commands {
            pipeline.add_command(command);
        }
        pipeline.cmd("TIME");
        let clock = &link.context.clock;
        let sent = clock.now();
        let mut replies =
            link.connection().send_packed_commands(&pipeline, 0, pipeline.len()).await.map_err(from_redis)?;
        let round_trip = clock.now().since(sent);
        let end = replies.pop().as_ref().and_then(server_time);
        let measured = server_time(&replies.remove(0)).zip(end).and_then(|(start, end)| end.checked_sub(start));
        self.cost += measured.map_or(round_trip, |measured| round_trip.min(measured + TRANSPORT));
        Ok(replies)
    }
}

fn advise_prefix(link: &Link) {
    if !link.context.has_advised_prefix.swap(true, Ordering::Relaxed) {
        let advice = "without CLIENT NO-TOUCH (Redis 7.2), a listing delays the eviction of those that could be \
                      locks; give the locks a prefix, as in ?prefix=locks, but note that clients without it then use \
                      other locks";
        tracing::warn!(error = advice, "the Redis server has other programs' keys among the locks");
    }
}

pub(crate) fn escape(text: &str) -> String {
    let mut pattern = String::new();
    for character in text.chars() {
        if "*?[]\\".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}
