//! [`Client`]: a process that acquires and releases the lock.

use crate::{Fault, Operation, Setup};
use dlock_core::__private::{AcquireKind, ExpiryTracker};
use dlock_core::backend::record::{Entry, Record};
use dlock_core::{HolderId, Moment};
use std::time::Duration;

/// A process that acquires and releases the lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Client {
    pub(crate) index: usize,
    /// The sequence number of the client's current acquisition. The holder id includes this number.
    pub(crate) acquisition: u8,
    /// How many acquisitions the client has started.
    pub(crate) started: u8,
    pub(crate) stage: Stage,
    /// The operation whose reply the client is waiting for.
    pub(crate) pending: Option<Operation>,
    pub(crate) expiry: ExpiryTracker,
    /// The record that the client has cached, with its version.
    pub(crate) cached: Option<(u8, Record)>,
}

/// The stage of an acquisition.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The client neither holds the lock nor tries to acquire it.
    Idle,
    /// The client tries to acquire the lock.
    Acquiring {
        /// The client's next acquire request.
        kind: AcquireKind,
        /// Whether an earlier request of this acquisition may still take effect.
        in_doubt: bool,
        /// When the client sent the most recent request that got a `Queued` reply. [`Moment::MIN`] if there is no such
        /// request.
        refreshed: Moment,
        /// When the last request was sent.
        sent: Moment,
    },
    /// The client was granted the lock.
    Holding {
        /// The fencing token.
        token: u64,
        /// The time until which the client considers its lease valid.
        valid_until: Moment,
        /// Whether an earlier request of this acquisition may still take effect.
        in_doubt: bool,
        /// Whether the lease has expired at any time since the client got the lock.
        was_lost: bool,
    },
    /// The client releases the lock.
    Releasing {
        /// Whether an earlier request of this acquisition may still take effect.
        in_doubt: bool,
    },
    /// The client cancels its acquisition.
    Withdrawing {
        /// Whether an earlier request of this acquisition may still take effect.
        in_doubt: bool,
    },
}

impl Client {
    pub(crate) fn new(index: usize, acquisition: u8, started: u8) -> Self {
        let expiry = ExpiryTracker::new(Duration::ZERO);
        Self { index, acquisition, started, stage: Stage::Idle, pending: None, expiry, cached: None }
    }

    pub(crate) fn id(&self) -> HolderId {
        HolderId::from_store(format!("{}.{}", self.index, self.acquisition))
    }

    pub(crate) fn entry(&self, setup: &Setup) -> Entry {
        Entry {
            id: self.id(),
            mode: setup.modes[self.index],
            ttl_ms: u64::try_from(setup.ttl.as_millis()).expect("a short TTL"),
            label: String::new(),
            since: 0,
            tokens: (setup.tokens * u32::try_from(self.index + 1).expect("few clients")).max(1),
            origin: None,
        }
    }

    /// The fencing token, or `None` if the client does not have a valid lease.
    pub(crate) fn valid_token(&self, now: Moment) -> Option<u64> {
        match self.stage {
            Stage::Holding { token, valid_until, .. } if now < valid_until => Some(token),
            _ => None,
        }
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        match self.stage {
            Stage::Idle => false,
            Stage::Acquiring { in_doubt, .. }
            | Stage::Holding { in_doubt, .. }
            | Stage::Releasing { in_doubt }
            | Stage::Withdrawing { in_doubt } => in_doubt,
        }
    }

    /// Ends the acquisition. The client's next acquisition gets a new holder id.
    pub(crate) fn finish(&mut self) {
        self.acquisition += 1;
        self.stage = Stage::Idle;
    }

    /// The operations that the client may start now.
    pub(crate) fn operations(&self, setup: &Setup, now: Moment) -> Vec<Operation> {
        if let (Stage::Holding { .. }, Some(Operation::Renew)) = (&self.stage, self.pending) {
            // A release does not wait for a renewal that is in flight (rule K3).
            return if setup.keeps_lock { Vec::new() } else { vec![Operation::Release] };
        }
        if self.pending.is_some() {
            return Vec::new();
        }
        match &self.stage {
            Stage::Idle if self.started < setup.acquisitions => {
                let mut operations = vec![Operation::Acquire(AcquireKind::Enqueue)];
                if setup.tries {
                    operations.push(Operation::Acquire(AcquireKind::Try));
                }
                operations
            }
            Stage::Idle => Vec::new(),
            Stage::Acquiring { kind, .. } => vec![Operation::Acquire(*kind)],
            Stage::Holding { valid_until, .. } if now < *valid_until && setup.keeps_lock => vec![Operation::Renew],
            Stage::Holding { valid_until, .. } if now < *valid_until => vec![Operation::Renew, Operation::Release],
            Stage::Holding { .. } | Stage::Releasing { .. } => vec![Operation::Release],
            Stage::Withdrawing { in_doubt } => {
                let mut operations = vec![Operation::Withdraw { always_write: *in_doubt }];
                if setup.has(Fault::AcquiresAfterWithdrawing) {
                    operations.push(Operation::Acquire(AcquireKind::Enqueue));
                }
                operations
            }
        }
    }
}
