//! [`Setup`]: the settings of a model.

use crate::Fault;
use dlock_core::Mode;
use std::time::Duration;

/// The settings for a model. They describe the clients and the store, and limit failures such as crashes and lost
/// messages.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The mode in which each client acquires the lock. Each entry adds one client.
    pub modes: Vec<Mode>,
    /// Whether clients also try to acquire the lock without waiting for it.
    pub tries: bool,
    /// How many times each client may try to acquire the lock.
    pub acquisitions: u8,
    /// The maximum simulated time, in seconds.
    pub ticks: u8,
    /// The TTL of all leases. Avoid a whole number of seconds, so that a lease does not end exactly on a one-second
    /// tick.
    pub ttl: Duration,
    /// The maximum number of outstanding replies.
    pub pending: usize,
    /// How many messages may be lost or late. A message is late if it arrives after the client has stopped waiting.
    pub lost: u8,
    /// How many requests may arrive twice.
    pub duplicates: u8,
    /// How many clients may crash.
    pub crashes: u8,
    /// The possible jumps in the store's clock, in milliseconds. A negative number sets the clock back.
    pub jumps: Vec<i64>,
    /// How many times the store's clock may jump.
    pub jump_count: u8,
    /// How many times the store may purge the lock's record. After each purge, a client can create the record again.
    pub purges: u8,
    /// Whether the store deletes the record of an unused lock. The store then remembers only the last fencing token.
    pub removes_idle: bool,
    /// How many fencing tokens the first client requests for each lease. The second client requests twice as many, and
    /// so on. With 0, each lease has one token.
    pub tokens: u32,
    /// Whether a purge may remove a record whose last token is still ahead of the clock, a second or more after the
    /// last write.
    pub forgets_tokens: bool,
    /// The maximum error when a client reads the store's clock.
    pub clock_uncertainty: Duration,
    /// Whether write replies include the store's time.
    pub replies_have_time: bool,
    /// Whether the clients can read the store's clock without a request.
    pub machine_clock: bool,
    /// Whether waiters read the record to find out if they got the lock.
    pub waiters_read: bool,
    /// If `true`, holders never release the lock and waiters never give up. This reduces the number of states.
    pub keeps_lock: bool,
    /// Whether the first request of an exclusive acquisition is a take, and all its writes but a withdrawal go through
    /// the gate. The model lets any client pass at any time, because no promise may depend on the gate's order.
    pub has_gate: bool,
    /// How many clients hold the lock or wait for it at the start. This reduces the number of states.
    pub queued: usize,
    /// The rule violation to inject, if any.
    pub fault: Option<Fault>,
    /// Run the slow liveness check on one in this many states, or never if 0. The check verifies that every waiter
    /// gets the lock.
    pub liveness_one_in: u64,
}

impl Setup {
    /// Creates a setup with one client for each entry in `modes`, and no failures.
    pub fn new(modes: &[Mode]) -> Self {
        Self {
            modes: modes.to_vec(),
            tries: false,
            acquisitions: 1,
            ticks: 4,
            ttl: Duration::from_millis(1_500),
            pending: 3,
            lost: 0,
            duplicates: 0,
            crashes: 0,
            jumps: Vec::new(),
            jump_count: 0,
            purges: 0,
            removes_idle: false,
            tokens: 0,
            forgets_tokens: false,
            clock_uncertainty: Duration::ZERO,
            replies_have_time: true,
            machine_clock: false,
            waiters_read: false,
            keeps_lock: false,
            has_gate: false,
            queued: 0,
            fault: None,
            liveness_one_in: 1,
        }
    }

    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}
