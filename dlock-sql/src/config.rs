//! The capabilities of the PostgreSQL and MySQL backends.

use crate::options::{CLOCK_MARGIN, SqlOptions};
use dlock_core::Ttl;
use dlock_core::backend::{Capabilities, InspectFields, Lifetime, TokenSurvives, TtlRange, Wake};
use std::time::Duration;

/// The poll interval of waiters that get no notifications.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Behind a long hold, these waiters slow down to this interval.
pub(crate) const LONGEST_POLL_INTERVAL: Duration = Duration::from_millis(800);

/// How long an expired lease may still block other clients, in addition to the clock margin.
const LATENESS: Duration = Duration::from_millis(100);

/// The default capabilities of the PostgreSQL backend. They assume that there is no transaction pooler.
pub const POSTGRES_CAPABILITIES: Capabilities = Capabilities {
    shared: true,
    permits: true,
    fifo: true,
    wake: Wake::Event,
    ttl: TtlRange { min: Duration::from_millis(500), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
    lifetime: Lifetime::Lease,
    expires_after_ttls: 1,
    lateness: CLOCK_MARGIN.saturating_add(LATENESS),
    death_seen_within: None,
    token_survives: TokenSurvives { restart: true, data_loss: true },
    leases_survive_restart: true,
    fence_floor: true,
    shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
};

/// The default capabilities of the MySQL and MariaDB backend.
pub const MYSQL_CAPABILITIES: Capabilities =
    Capabilities { wake: Wake::Poll(LONGEST_POLL_INTERVAL), ..POSTGRES_CAPABILITIES };

impl SqlOptions {
    pub(crate) fn capabilities(&self, wake: Wake) -> Capabilities {
        Capabilities { wake, lateness: self.clock_margin.saturating_add(LATENESS), ..POSTGRES_CAPABILITIES }
    }
}
