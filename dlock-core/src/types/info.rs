//! [`LockInfo`]: who holds a lock, and who waits for it.

use super::label;
use crate::{FencingToken, HolderId, LockKey, Mode};
use serde::{Serialize, Serializer};
use std::time::{Duration, SystemTime};

/// A snapshot of a lock's state in the store. A field is `None` if the store does not record it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LockInfo {
    /// The lock's key without the client's prefix. A backend returns the whole key, and the client removes the prefix.
    #[serde(serialize_with = "key_as_text")]
    pub key: LockKey,
    /// The holders, oldest first. Empty if the lock is free.
    pub holders: Vec<HolderInfo>,
    /// The waiters in queue order; `None` if the store has no queue.
    pub waiters: Option<Vec<WaiterInfo>>,
    /// The newest fencing token of this key.
    pub last_token: Option<FencingToken>,
}

impl LockInfo {
    /// Creates the state of a free lock without waiters.
    ///
    /// [`waiters`](Self::waiters) is an empty list, which says that nobody waits. A backend without a queue can't know
    /// that, so it must set the field to `None`.
    pub fn free(key: LockKey) -> Self {
        Self { key, holders: Vec::new(), waiters: Some(Vec::new()), last_token: None }
    }

    /// Whether any client holds the lock.
    pub fn is_held(&self) -> bool {
        !self.holders.is_empty()
    }
}

/// One holder of a lock. `label`, `mode` and `token` are `None` if the holder does not use dlock, or
/// [has left](Self::has_left).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HolderInfo {
    /// The holder id.
    pub id: HolderId,
    /// A human-readable label. By default, the label contains the holder's host name, process id and program name.
    pub label: Option<String>,
    /// The mode in which the client holds the lock.
    pub mode: Option<Mode>,
    /// The holder's fencing token.
    pub token: Option<FencingToken>,
    /// The time until the lease expires if it is not renewed. In JSON, the field is `remaining_ms`.
    #[serde(rename = "remaining_ms", serialize_with = "as_millis")]
    pub remaining: Option<Duration>,
    /// When the holder acquired the lock. On etcd, ZooKeeper and Consul, this is the time of the request instead. Use
    /// this time only for display, because it may come from the holder's clock. In JSON, the time is an RFC 3339
    /// timestamp.
    #[serde(serialize_with = "as_rfc3339")]
    pub since: Option<SystemTime>,
    /// Whether this is another program's value without an expiry. Such a value is probably no lock, but data under the
    /// same key: it blocks the lock for good, and breaking the lock deletes it. In JSON, the field appears only if
    /// it is `true`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_foreign_data: bool,
    /// Whether this holder has left before its details could be read, so that only its id is known. That happens on
    /// ZooKeeper if a lock changes hands in less than a round trip. In JSON, the field appears only if it is `true`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// Whether the holder's `dlock` has died, but a process of its command still has the file open that keeps a lock on
    /// `local:`. The lease then has no end. In JSON, the field appears only if it is `true`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_kept_by_command: bool,
    /// When a finished job ends by the wall clock, in a store that has no clock of its own (rule P3).
    #[serde(skip)]
    pub(crate) job_ends: Option<SystemTime>,
}

impl HolderInfo {
    /// Whether the job has ended, and the store keeps the lock only because of [`at_least`](crate::Lock::at_least).
    pub fn is_finished_job(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label.starts_with(label::FINISHED))
    }

    /// Whether the store keeps the lock for a [`Ticket`](crate::Ticket) that nobody has adopted yet.
    pub fn is_ticket(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label.starts_with(label::TICKET))
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.is_finished_job() || self.is_ticket()
    }

    /// The same acquisition, shown as a waiter.
    pub(crate) fn into_waiter(self) -> WaiterInfo {
        WaiterInfo { id: self.id, label: self.label, mode: self.mode, since: self.since }
    }

    /// Creates a holder with this id. All other fields are empty.
    pub fn new(id: HolderId) -> Self {
        Self {
            id,
            label: None,
            mode: None,
            token: None,
            remaining: None,
            since: None,
            is_foreign_data: false,
            has_left: false,
            is_kept_by_command: false,
            job_ends: None,
        }
    }
}

/// One waiter for a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct WaiterInfo {
    /// The holder id.
    pub id: HolderId,
    /// The waiter's human-readable label.
    pub label: Option<String>,
    /// The mode in which the waiter wants to hold the lock.
    pub mode: Option<Mode>,
    /// When the waiter began to wait. Use this time only for display.
    #[serde(serialize_with = "as_rfc3339")]
    pub since: Option<SystemTime>,
}

impl WaiterInfo {
    /// Creates a waiter with this id. All other fields are `None`.
    pub fn new(id: HolderId) -> Self {
        Self { id, label: None, mode: None, since: None }
    }
}

pub(crate) fn key_as_text<S: Serializer>(key: &LockKey, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(key.as_str())
}

#[allow(clippy::ref_option, reason = "serde calls it with this type")]
pub(crate) fn as_millis<S: Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)).serialize(serializer)
}

#[allow(clippy::ref_option, reason = "serde calls it with this type")]
pub(crate) fn as_rfc3339<S: Serializer>(time: &Option<SystemTime>, serializer: S) -> Result<S::Ok, S::Error> {
    /// The start of the year 10000. RFC 3339 only supports four-digit years.
    const END: Duration = Duration::from_secs(253_402_300_800);
    let has_form = |time: &SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).is_ok_and(|since| since < END);
    let text = time.filter(has_form).map(|time| humantime::format_rfc3339_micros(time).to_string());
    text.serialize(serializer)
}
