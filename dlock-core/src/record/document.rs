//! [`Record`]: the JSON document that a store keeps for one lock.

use super::StoreTime;
use crate::{Error, ErrorKind, HolderId, Mode, Request};
use serde::{Deserialize, Deserializer, Serialize};
use std::time::Duration;

/// The state of one lock. See the [module documentation](crate::backend::record) for an example.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// The largest fencing token of all holders so far.
    pub last_token: u64,
    /// The largest fencing token of all exclusive holders so far, or zero if it is unknown.
    pub last_exclusive: u64,
    /// The holders of the lock, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<Holder>,
    /// The waiters, in the order in which they will get the lock.
    #[serde(default, deserialize_with = "read_queue", skip_serializing_if = "Vec::is_empty")]
    pub queue: Vec<Waiter>,
}

/// The data that a record stores for each holder and each waiter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// The id of the acquisition.
    pub id: HolderId,
    /// The mode in which the client holds the lock or wants to hold it.
    pub mode: Mode,
    /// The TTL of the lease, in milliseconds.
    pub ttl_ms: u64,
    /// A human-readable name for the client.
    pub label: String,
    /// When the client started holding or waiting for the lock, in microseconds since the Unix epoch. This time is
    /// used only for display.
    pub since: u64,
    /// How many fencing tokens the lease has: see [`Request::tokens`](crate::Request::tokens).
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub tokens: u32,
    /// The process that wrote the entry: see [`RecordStore::origin`](super::RecordStore::origin).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

fn one() -> u32 {
    1
}

#[allow(clippy::trivially_copy_pass_by_ref)] // The signature that serde needs.
fn is_one(tokens: &u32) -> bool {
    *tokens == 1
}

impl Entry {
    pub(super) fn of(request: &Request, origin: Option<String>) -> Self {
        Self {
            id: request.holder(),
            mode: request.mode(),
            ttl_ms: request.ttl().as_millis(),
            label: request.label().to_owned(),
            since: 0,
            tokens: request.tokens(),
            origin,
        }
    }

    /// The TTL of the lease.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }
}

/// A holder of the lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Holder {
    /// The holder's id, mode, TTL and other data.
    #[serde(flatten)]
    pub entry: Entry,
    /// The lease's fencing token. If the lease has several tokens, this is the first one: see [`Entry::tokens`].
    pub token: u64,
    /// The holder's fence floor: see [`Lease::fence_floor`](crate::Lease::fence_floor).
    pub floor: u64,
    /// When the holder's lease expires.
    pub expires: StoreTime,
}

impl Holder {
    /// The largest fencing token that is reserved for this lease: see [`Entry::tokens`].
    pub fn last_token(&self) -> u64 {
        self.token.saturating_add(u64::from(self.entry.tokens.max(1)) - 1)
    }
}

/// A waiter in the queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Waiter {
    /// The waiter's id, mode, TTL and other data.
    #[serde(flatten)]
    pub entry: Entry,
    // Rule E6.
    /// When the waiter's queue entry expires. If the waiter gets the lock, its lease also expires at this time.
    pub alive_until: StoreTime,
}

/// A stored waiter may have its mode in `own_mode`, and a smaller limit in `mode`.
#[derive(Deserialize)]
struct StoredWaiter {
    #[serde(flatten)]
    waiter: Waiter,
    own_mode: Option<Mode>,
}

fn read_queue<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Waiter>, D::Error> {
    let restore = |StoredWaiter { mut waiter, own_mode }| {
        waiter.entry.mode = own_mode.unwrap_or(waiter.entry.mode);
        waiter
    };
    Ok(Vec::deserialize(deserializer)?.into_iter().map(restore).collect())
}

/// The version of the JSON format.
const FORMAT: u64 = 1;

#[derive(Deserialize)]
struct Format {
    v: u64,
}

#[derive(Serialize)]
struct Document<'a> {
    v: u64,
    #[serde(flatten)]
    record: &'a Record,
}

/// The document as it is read. With `flatten`, serde would first copy all of it, and take several times as long.
#[derive(Deserialize)]
struct ReadDocument {
    v: u64,
    last_token: u64,
    last_exclusive: u64,
    #[serde(default)]
    holders: Vec<ReadEntry>,
    #[serde(default)]
    queue: Vec<ReadEntry>,
}

/// A [`Holder`] or a [`Waiter`].
#[derive(Deserialize)]
struct ReadEntry {
    id: HolderId,
    mode: Mode,
    own_mode: Option<Mode>,
    ttl_ms: u64,
    label: String,
    since: u64,
    #[serde(default = "one")]
    tokens: u32,
    origin: Option<String>,
    token: Option<u64>,
    floor: Option<u64>,
    expires: Option<StoreTime>,
    alive_until: Option<StoreTime>,
}

impl ReadEntry {
    fn entry(self) -> Entry {
        let Self { id, mode, own_mode, ttl_ms, label, since, tokens, origin, .. } = self;
        Entry { id, mode: own_mode.unwrap_or(mode), ttl_ms, label, since, tokens, origin }
    }

    fn holder(self) -> Option<Holder> {
        Some(Holder { token: self.token?, floor: self.floor?, expires: self.expires?, entry: self.entry() })
    }

    fn waiter(self) -> Option<Waiter> {
        Some(Waiter { alive_until: self.alive_until?, entry: self.entry() })
    }
}

impl ReadDocument {
    fn record(self) -> Option<Record> {
        let holders = self.holders.into_iter().map(ReadEntry::holder).collect::<Option<_>>()?;
        let queue = self.queue.into_iter().map(ReadEntry::waiter).collect::<Option<_>>()?;
        Some(Record { last_token: self.last_token, last_exclusive: self.last_exclusive, holders, queue })
    }
}

impl Record {
    /// The record as one line of JSON.
    pub fn encode(&self) -> String {
        // Serializing strings, integers and lists never fails.
        serde_json::to_string(&Document { v: FORMAT, record: self }).unwrap_or_default()
    }

    // Rule E8.
    /// Reads a record from the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the bytes are not a record, and [`ErrorKind::Unsupported`] if a newer version of dlock
    /// wrote the record.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        // The parser's own error would quote the data, which may be another program's secret.
        let corrupt = || {
            let message = "the data that the store has under this key is not a lock record; remove the data if it is \
                           not needed, but if it is another library's lock, use another key, and hold both locks for \
                           as long as that library runs";
            Error::new(ErrorKind::Corrupt, message)
        };
        let document = serde_json::from_slice::<ReadDocument>(bytes);
        let v = match &document {
            Ok(document) => document.v,
            Err(_) => serde_json::from_slice::<Format>(bytes).map_err(|_| corrupt())?.v,
        };
        if v > FORMAT {
            let message = format!(
                "a newer version of dlock wrote this lock record, in format {v}; update this client, which reads up \
                 to format {FORMAT}"
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        document.ok().and_then(|document| document.record()).ok_or_else(corrupt)
    }

    /// Whether the lock has no holder and no waiter.
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.queue.is_empty()
    }

    /// The smallest fencing token of the holders, or `last_token` if the lock has no holder.
    pub fn first_token(&self) -> u64 {
        self.holders.iter().map(|holder| holder.token).min().unwrap_or(self.last_token)
    }

    /// The holder with this id.
    pub fn holder(&self, id: &HolderId) -> Option<&Holder> {
        self.holders.iter().find(|holder| holder.entry.id == *id)
    }

    /// The entry directly in front of a waiter: the waiter before it, or the newest holder. `None` if the queue has no
    /// such waiter.
    pub fn in_front_of(&self, waiter: &HolderId) -> Option<&Entry> {
        let position = self.queue.iter().position(|other| other.entry.id == *waiter)?;
        self.entries().take(self.holders.len() + position).last().map(|(entry, _)| entry)
    }

    /// When the lease or the queue entry of this acquisition ends.
    pub(super) fn end_of(&self, id: &HolderId) -> Option<StoreTime> {
        self.entries().find(|(entry, _)| entry.id == *id).map(|(_, end)| end)
    }

    /// All holders and waiters, each with its expiry time.
    pub fn entries(&self) -> impl Iterator<Item = (&Entry, StoreTime)> {
        let holders = self.holders.iter().map(|holder| (&holder.entry, holder.expires));
        holders.chain(self.queue.iter().map(|waiter| (&waiter.entry, waiter.alive_until)))
    }
}
