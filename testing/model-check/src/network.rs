//! [`Message`]: a request or a reply in flight.

use dlock_core::__private::gate::Take;
use dlock_core::__private::{AcquireKind, AcquireOutcome};
use dlock_core::backend::record::{Holder, Record, StoreTime};
use dlock_core::{HolderId, Moment};

/// An operation that a client carries out on the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Acquire the lock, or refresh the queue entry.
    Acquire(AcquireKind),
    /// Extend the lease.
    Renew,
    /// Release the lock.
    Release,
    /// Remove an acquisition.
    Withdraw {
        /// Write the record even if there is nothing to remove (rule R3).
        always_write: bool,
    },
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The result of [`Operation::Acquire`].
    Acquire(AcquireOutcome),
    /// The result of [`Operation::Renew`]. `None` if the record no longer contains the lease.
    Renew(Option<Holder>),
    /// The result of [`Operation::Release`] and [`Operation::Withdraw`].
    Remove,
}

/// The version of a record. `None` if there is no record.
pub(crate) type Version = Option<u8>;

/// A request or a reply in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// A request to the store to replace the record.
    Swap {
        /// The index of the client that sent it.
        client: usize,
        /// Whether the client is still waiting for the reply.
        is_awaited: bool,
        /// The version that the record must have when the request arrives.
        expected: Version,
        /// Whether the write goes through the gate, and so stops no take.
        is_at_gate: bool,
        /// The record to write.
        next: Record,
        /// The waiters to which this write grants the lock.
        granted: Vec<HolderId>,
        /// The operation for which the client sent the request.
        operation: Operation,
        /// The result of the operation if the write succeeds.
        answer: Answer,
        /// When the request was sent.
        sent: Moment,
    },
    /// A request that waits at the gate for any time, and then takes the record if it may (rule G1).
    Take {
        /// The index of the client that sent it.
        client: usize,
        /// Whether the client is still waiting for the reply.
        is_awaited: bool,
        /// What the store compares and writes.
        take: Take,
        /// Whether a write without the gate has reached the store since the request was sent (rule G2).
        is_stopped: bool,
        /// When the request was sent.
        sent: Moment,
    },
    /// A reply to a client: the record was written.
    Written {
        /// The index of the client that receives the reply.
        client: usize,
        /// The new version of the record.
        version: Version,
        /// The record that was written.
        record: Record,
        /// The operation for which the client sent the request.
        operation: Operation,
        /// The result of the operation.
        answer: Answer,
        /// When the request was sent.
        sent: Moment,
        /// The time on the store's clock when the store replied.
        store_time: Option<StoreTime>,
    },
    /// A reply to a client: the record did not have the expected version, so it was not written.
    Conflict {
        /// The index of the client that receives the reply.
        client: usize,
        /// The operation for which the client sent the request.
        operation: Operation,
        /// The current version.
        version: Version,
        /// The current record.
        record: Record,
        /// When the request was sent.
        sent: Moment,
        /// The time on the store's clock when the store replied.
        store_time: StoreTime,
    },
    /// A reply to a read: the waiter has been granted the lock.
    Granted {
        /// The index of the client that receives the reply.
        client: usize,
        /// The record's new entry, which says that this client holds the lock.
        holder: Holder,
    },
}

impl Message {
    pub(crate) fn client(&self) -> usize {
        match self {
            Self::Swap { client, .. }
            | Self::Take { client, .. }
            | Self::Written { client, .. }
            | Self::Conflict { client, .. }
            | Self::Granted { client, .. } => *client,
        }
    }

    /// Whether the client is still waiting for a reply. This message can be either the request or the reply.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            Self::Swap { is_awaited, .. } | Self::Take { is_awaited, .. } => *is_awaited,
            Self::Written { .. } | Self::Conflict { .. } => true,
            Self::Granted { .. } => false,
        }
    }
}
