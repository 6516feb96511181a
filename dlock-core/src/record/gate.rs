//! No API: how `dlock-sql` lets its server order the waiters (rules G1 to G5).
//!
//! A *gate* is a lock of the server in front of a record. Only the record grants the lock, so a gate that opens too
//! early only costs time.

use super::{Change, Entry, Holder, Record, Snapshot, StoreTime, SwapOutcome};
use crate::{LockKey, Moment, Result};
use async_trait::async_trait;
use futures_util::future::join_all;
use std::fmt;
use std::time::Duration;

// Rule G3.
/// How long a client keeps a gate for one hold. Behind a longer hold, the waiters move into the record's queue.
pub const LONGEST_HOLD: Duration = Duration::from_millis(200);

/// On PostgreSQL, each take of a batch needs a place in the server's table of locks, which the application shares.
/// On MySQL, it needs a bit of a signed 64-bit number.
pub const MAX_TAKES: usize = 60;

/// The gates of a store. `V` is the version of a record.
#[async_trait]
pub trait Gates<V: Send + 'static>: Send + Sync {
    /// Sends one request that passes the key's gate, and then carries out `take`. Returns `None` if the request has
    /// changed nothing and has read nothing, for example because the client has no connection to spare.
    ///
    /// # Cancel safety
    /// If the future is dropped, the store may still carry out `take`.
    async fn enter(&self, take: &Take, visit: &Visit) -> Result<Option<Entered<V>>>;

    // Rule G5.
    /// Like [`enter`](Self::enter) without a wait, but only tests each gate, and leaves it open. Returns the replies in
    /// the same order. It may leave a take undone, for example if another transaction has locked the record.
    async fn take_where_open(&self, takes: &[(Take, Visit)]) -> Result<Vec<Result<Option<Entered<V>>>>> {
        let mut requests = Vec::new();
        for (take, visit) in takes {
            requests.push(self.enter(take, visit));
        }
        let open = |entered: Entered<V>| Entered { gate: None, ..entered };
        Ok(join_all(requests).await.into_iter().map(|reply| Ok(reply?.map(open))).collect())
    }

    /// The most takes in one call of [`take_where_open`](Self::take_where_open).
    fn max_takes(&self) -> usize {
        MAX_TAKES
    }
}

/// A gate that this client has passed. It opens for the next waiter after [`LONGEST_HOLD`], or when this value is
/// dropped.
#[async_trait]
pub trait Gate<V>: fmt::Debug + Send + Sync {
    /// Changes the time at which the gate opens.
    fn keep_until(&self, until: Moment);

    // Rule G2.
    /// Like [`RecordStore::swap`](super::RecordStore::swap), but the write does not stop other clients' takes. It
    /// leaves `kept` in the inbox. Returns `None` if nothing was sent, for example because the gate has opened.
    async fn swap(&self, change: &Change<V>, kept: Option<&str>, then: Then) -> Option<Result<SwapOutcome<V>>>;
}

/// What follows a successful [`Gate::swap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Then {
    /// The client keeps the gate.
    Keep,
    /// The gate opens.
    Open,
    // Rule G4.
    /// The gate opens, and a crash of the store may undo the write.
    OpenUnflushed,
}

/// How a client comes to a gate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Visit {
    /// The key of the lock.
    pub key: LockKey,
    /// How long the request may wait for the gate.
    pub wait: Duration,
    /// The store must return before this time.
    pub answer_by: Moment,
    /// Whether the client must be able to renew leases during the wait.
    pub has_leases: bool,
}

/// The reply to [`Gates::enter`].
#[non_exhaustive]
pub struct Entered<V> {
    /// The gate, if this client has it now.
    pub gate: Option<Box<dyn Gate<V>>>,
    /// Whether another client has the gate.
    pub is_closed: bool,
    /// The record after the request. It may be outdated, unless it shows the grant.
    pub snapshot: Snapshot<V>,
}

impl<V: fmt::Debug> fmt::Debug for Entered<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entered")
            .field("has_gate", &self.gate.is_some())
            .field("is_closed", &self.is_closed)
            .field("snapshot", &self.snapshot)
            .finish()
    }
}

impl<V> Entered<V> {
    /// Creates a reply. Without `gate`, another client has it.
    pub fn new(gate: Option<Box<dyn Gate<V>>>, snapshot: Snapshot<V>) -> Self {
        Self { is_closed: gate.is_none(), gate, snapshot }
    }

    /// Creates the reply to a request that has only tested the gate.
    pub fn outside(is_closed: bool, snapshot: Snapshot<V>) -> Self {
        Self { gate: None, is_closed, snapshot }
    }
}

// Rule G1.
/// A request for an exclusive lock that the store completes with a token, so that it needs no version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Take {
    /// The new holder.
    pub entry: Entry,
    /// When its lease expires.
    pub expires: StoreTime,
    /// No later than the time at which the client sent the request.
    pub sent: StoreTime,
}

impl Take {
    /// Creates a request.
    pub fn new(entry: Entry, expires: StoreTime, sent: StoreTime) -> Self {
        Self { entry, expires, sent }
    }

    /// What the store must write at the time `now`, if anything. `changed` is the time of the last write that used no
    /// gate.
    pub fn apply(&self, record: &Record, changed: StoreTime, now: StoreTime) -> Option<Record> {
        let is_free = record.is_idle() && record.last_exclusive == record.last_token && record.last_token < now.0;
        (is_free && changed < self.sent && now < self.expires).then(|| {
            let holder = self.holder(now.0);
            let last_token = holder.last_token();
            Record { last_token, last_exclusive: last_token, holders: vec![holder], queue: Vec::new() }
        })
    }

    /// The text of the holder in front of its time `since`, and between that time and its token.
    pub fn texts(&self) -> [String; 2] {
        let text = serde_json::to_string(&self.holder(0)).unwrap_or_default();
        // Within a string, each quote has a backslash.
        let (before, rest) = text.split_once(r#","since":0"#).unwrap_or_default();
        let (between, _) = rest.split_once(r#","token":0"#).unwrap_or_default();
        [format!(r#"{before},"since":"#), format!(r#"{between},"token":"#)]
    }

    fn holder(&self, token: u64) -> Holder {
        Holder { entry: Entry { since: token, ..self.entry.clone() }, token, floor: token, expires: self.expires }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::transitions::tests::entry;

    #[test]
    fn take_needs_an_idle_record_that_nobody_has_written_since() {
        let take = Take::new(Entry { tokens: 3, ..entry("a") }, StoreTime(900), StoreTime(100));
        let idle = Record { last_token: 50, last_exclusive: 50, ..Record::default() };
        let taken = take.apply(&idle, StoreTime(99), StoreTime(200)).unwrap();
        assert_eq!((taken.holders[0].token, taken.last_token, taken.last_exclusive), (200, 202, 202));
        for (record, changed, now) in [(&taken, 0, 300), (&idle, 100, 200), (&idle, 0, 50), (&idle, 0, 900)] {
            assert_eq!(take.apply(record, StoreTime(changed), StoreTime(now)), None, "{changed}, {now}");
        }
    }

    #[test]
    fn label_stays_text() {
        let label = r#"x","since":0,"token":0 \"#.to_owned();
        let take = Take::new(Entry { label, origin: Some("0b".into()), ..entry("a") }, StoreTime(9), StoreTime(0));
        let [before, between] = take.texts();
        let text = format!(r#"{before}7{between}7,"floor":7,"expires":9}}"#);
        assert_eq!(text, serde_json::to_string(&take.holder(7)).unwrap());
    }
}
