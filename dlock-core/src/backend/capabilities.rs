//! [`Capabilities`]: what a backend supports.

use serde::Serialize;
use std::time::Duration;

/// What a backend supports beyond the requirements of [`LockBackend`](crate::LockBackend) and [`Lease`](crate::Lease).
/// The conformance suite checks these values. Calls that need an unsupported feature fail with
/// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Capabilities {
    /// Whether the backend supports shared locks.
    pub shared: bool,
    /// Whether the backend supports permit locks.
    pub permits: bool,
    /// Whether waiters get the lock in order of arrival (FIFO).
    pub fifo: bool,
    /// How a waiter learns that it has been granted the lock.
    pub wake: Wake,
    /// The range of TTLs that the store supports.
    pub ttl: TtlRange,
    /// Whether each lease expires on its own, or together with the client's session.
    pub lifetime: Lifetime,
    /// The store ends a lease after this many TTLs without a renewal. The value is 1 for most stores and 2 for Consul.
    pub expires_after_ttls: u32,
    /// The maximum time that a running store takes to free a lock after its lease expires.
    pub lateness: Duration,
    /// How soon the store frees the locks of a dead process. `None` if the store frees the locks only when their TTL
    /// expires.
    pub death_seen_within: Option<Duration>,
    /// Whether a key's fencing tokens keep increasing after a restart or data loss.
    pub token_survives: TokenSurvives,
    /// Whether leases survive a restart of the server. `false` promises nothing.
    pub leases_survive_restart: bool,
    /// Whether shared leases and permits have a [fence floor](crate::Lease::fence_floor).
    pub fence_floor: bool,
    /// Which fields `inspect` and `list` report.
    pub shows: InspectFields,
}

impl Capabilities {
    /// The least that a backend can offer: exclusive locks that expire on their own, and waiters that poll once a
    /// second. Override only the fields in which your store does better:
    ///
    /// ```
    /// use dlock_core::backend::Capabilities;
    /// const CAPABILITIES: Capabilities = Capabilities { shared: true, fifo: true, ..Capabilities::BASE };
    /// ```
    pub const BASE: Self = Self {
        shared: false,
        permits: false,
        fifo: false,
        wake: Wake::Poll(Duration::from_secs(1)),
        ttl: TtlRange { min: Duration::from_secs(1), step: Duration::from_millis(1), max: crate::Ttl::MAX_DURATION },
        lifetime: Lifetime::Lease,
        expires_after_ttls: 1,
        lateness: Duration::from_secs(1),
        death_seen_within: None,
        token_survives: TokenSurvives { restart: false, data_loss: false },
        leases_survive_restart: false,
        fence_floor: false,
        shows: InspectFields { label: false, remaining: false, since: false, waiters: false },
    };

    /// Returns how long a lock with this TTL can stay held after its last renewal.
    pub fn expires_within(&self, ttl: Duration) -> Duration {
        ttl * self.expires_after_ttls + self.lateness
    }
}

/// How a waiter learns that it has been granted the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Wake {
    /// The store notifies the waiter.
    Event,
    /// The waiter polls the store. The pause between two polls is at most this long.
    Poll(Duration),
}

/// The range of TTLs that a store supports: from `min` to `max`, in steps of `step`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TtlRange {
    /// The shortest TTL. If a lock's TTL is shorter than `min`, the TTL is raised to `min`.
    pub min: Duration,
    /// Every TTL is rounded up to a multiple of this duration.
    pub step: Duration,
    /// The longest TTL. A lock whose TTL is longer than `max` can't be acquired.
    pub max: Duration,
}

/// Whether each lease expires on its own, or together with the client's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Lifetime {
    /// The lease ends when its own TTL expires.
    Lease,
    /// The lease ends together with the client's session. Locks with similar TTLs share a session, so they expire
    /// together.
    Session,
}

/// Whether a key's fencing tokens keep increasing after a restart or data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TokenSurvives {
    /// Whether a key's tokens keep increasing after the server has restarted.
    pub restart: bool,
    /// Whether a key's tokens keep increasing after a total data loss. This assumes that the store's clock was not set
    /// back.
    pub data_loss: bool,
}

/// The fields that `inspect` and `list` report. The holders that `try_acquire` returns for a held lock have them too:
/// see [`Attempt::Held`](crate::Attempt::Held) and [`TryEnqueue::Held`](crate::session::TryEnqueue::Held).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct InspectFields {
    /// The holder's label and mode.
    pub label: bool,
    /// How long the holder's lease lasts if it is not renewed again.
    pub remaining: bool,
    /// When the holder acquired the lock. Stores with sessions instead report when the holder requested the lock.
    pub since: bool,
    /// The clients that are waiting for the lock. If this is `false`, set
    /// [`LockInfo::waiters`](crate::LockInfo::waiters) to `None`.
    pub waiters: bool,
}
