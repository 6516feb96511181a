//! [`ClientStatus`]: what the retry policy needs to know about a client.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct ClientStatus {
    pub(super) op_timeout: Duration,
    /// The store has carried out a request of this client.
    pub(crate) served: Flag,
    pub(crate) closed: Flag,
    /// The program has dropped the client. Its guards and background tasks may still use the store.
    pub(crate) abandoned: Flag,
}

impl ClientStatus {
    pub(crate) fn new(op_timeout: Duration) -> Self {
        Self { op_timeout, served: Flag::default(), closed: Flag::default(), abandoned: Flag::default() }
    }
}

/// Stays set for ever.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
