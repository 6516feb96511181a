//! What goes into a [`Writer`](super::Writer), and what comes out. `V` is a record's version, and `E` a store's error.
#![allow(missing_docs)]

use crate::Moment;
use crate::record::{AcquireOutcome, Change, Edit, ExpiryView, Snapshot};
use std::sync::Arc;
use std::time::Duration;

/// What a writer must know of its client. The model checker simulates it.
pub trait Environment<V, E> {
    /// The same during one call of the writer.
    fn now(&self) -> Moment;
    /// The store's time, no earlier than `now`, and the entries that have expired.
    fn view(&mut self, snapshot: &Snapshot<V>) -> Result<ExpiryView, E>;
    /// Whether the client knows the store's time well enough to write a lease with this TTL.
    fn knows_time(&mut self, ttl: Duration) -> bool;
    /// The duration of the client's fastest recent request.
    fn round_trip(&self) -> Duration;
    /// Shortens a pause at random.
    fn jitter(&self, pause: Duration) -> Duration;
    fn is_cancelled(&self, caller: u64) -> bool;
    /// `None` if the store has no inboxes.
    fn inbox<'a>(&self, snapshot: &'a Snapshot<V>) -> Option<&'a [String]>;
    /// Whether the store takes this client's posts.
    fn may_post(&self) -> bool;
    /// A number that no other list of receipts has had.
    fn random_number(&self) -> u64;
}

/// An edit, and how it may be sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Submission {
    pub edit: Edit,
    pub options: SendOptions,
    /// A write through a gate goes alone, because a withdrawal must not use the gate (rule G2).
    pub has_gate: bool,
    /// Whether a writer that knows no record may assume that there is none, which saves a read.
    pub may_guess: bool,
    /// Until when a renewal assumes that the request in flight is only waiting for a slow batch (rule K1).
    pub overtakes_after: Moment,
    /// Whether a request of an earlier edit for the same acquisition may still reach the store.
    pub follows_doubt: bool,
}

impl Submission {
    pub fn new(edit: Edit, answer_by: Moment) -> Self {
        let options = SendOptions {
            answer_by,
            slowest_reply: Duration::MAX,
            batch_hangs_after: Duration::ZERO,
            is_renewal: edit.is_renewal(),
            is_bulk: false,
        };
        Self { edit, options, has_gate: false, may_guess: true, overtakes_after: Moment::MIN, follows_doubt: false }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SendOptions {
    /// The caller's time limit.
    pub answer_by: Moment,
    /// The time limit of each single request.
    pub slowest_reply: Duration,
    /// How old the batch in flight may get before a write overtakes it.
    pub batch_hangs_after: Duration,
    pub is_renewal: bool,
    /// Whether the edit is for one of many locks.
    pub is_bulk: bool,
}

impl SendOptions {
    /// The options of a request that serves both callers.
    pub(super) fn with(self, other: Self) -> Self {
        Self {
            answer_by: self.answer_by.max(other.answer_by),
            slowest_reply: self.slowest_reply.max(other.slowest_reply),
            batch_hangs_after: self.batch_hangs_after.min(other.batch_hangs_after),
            is_renewal: self.is_renewal || other.is_renewal,
            is_bulk: self.is_bulk && other.is_bulk,
        }
    }

    pub(crate) fn reply_by(&self, sent: Moment) -> Moment {
        self.answer_by.min(sent + self.slowest_reply)
    }
}

/// What a caller does next. Unless it has its reply, it then asks again.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "each edit ends in the large variant")]
pub enum Step<V, E> {
    /// Send this request for all its members, and give its reply to the writer.
    Send(Box<StoreCall<V>>),
    /// Wait for the reply to the request that has the caller's edit, but no longer than this.
    AwaitReply(Moment),
    /// Wait until this moment, until the writer's state changes, or until the caller is cancelled.
    Sleep(Moment),
    Reply(Result<Committed<V>, Failure<E>>),
}

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StoreCall<V> {
    pub number: u64,
    /// The callers that it serves.
    pub members: Vec<u64>,
    /// Read before any expiry time was computed (rule E3).
    pub sent: Moment,
    pub options: SendOptions,
    /// Whether it may share a batch with the requests for other records.
    pub may_share: bool,
    /// `None` for a read or a post.
    pub swap: Option<Swap<V>>,
    /// The text to append to the inbox.
    pub post: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Swap<V> {
    pub change: Change<V>,
    /// The text that stays in the inbox.
    pub kept: Option<String>,
    pub view: ExpiryView,
    /// The record that the change replaces.
    pub(crate) basis: Known<V>,
    /// The answer for each member, if the write succeeds.
    pub(super) answers: Vec<AcquireOutcome>,
}

/// A record as the writer knows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Known<V> {
    pub(super) snapshot: Arc<Snapshot<V>>,
    /// The number of the request whose reply had the record. `None` if it is cached, guessed, or the writer's own.
    pub(super) read_in: Option<u64>,
}

impl<V> Known<V> {
    pub(super) fn new(snapshot: Snapshot<V>, read_in: Option<u64>) -> Self {
        Self { snapshot: Arc::new(snapshot), read_in }
    }

    pub(crate) fn is_guess(&self) -> bool {
        self.snapshot.version.is_none() && self.read_in.is_none()
    }
}

/// The store's reply to a [`StoreCall`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoreReply<V, E> {
    Read(Snapshot<V>),
    /// See [`Inboxes::post`](crate::record::Inboxes::post).
    Posted(Option<Snapshot<V>>),
    /// The user may not post, so no copy of the request has an effect.
    PostRefused,
    /// `lag` is how far the time behind the new expiry times has lagged (rule C3).
    Written {
        version: Option<V>,
        lag: Duration,
    },
    Conflict(Option<Snapshot<V>>),
    /// A batch can't tell: the write may have succeeded, and another client may have written since.
    ConflictOrWritten,
    Throttled(E),
    /// Also a lost reply. The error says whether the store may have carried out the request.
    Failed(E),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Committed<V> {
    pub answer: AcquireOutcome,
    /// The record after the edit.
    pub snapshot: Arc<Snapshot<V>>,
    pub view: ExpiryView,
    /// The local time from which a lease counts.
    pub sent: Moment,
    /// Whether an earlier write of this edit may have succeeded.
    pub is_repeated: bool,
    /// Whether another client has written the edit.
    pub is_by_post: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Failure<E> {
    pub cause: Cause<E>,
    /// Whether a write of this edit may have succeeded, whatever the cause says (rule E10).
    pub is_in_doubt: bool,
    /// Whether a post of this edit may still have an effect.
    pub has_posted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Cause<E> {
    Store(E),
    /// The caller's time is over.
    NoAnswer,
    Cancelled,
    /// The writes of other clients have won every conflict.
    Crowded,
    /// The store has reported only conflicts, although no other client has written.
    Unconfirmed,
}
