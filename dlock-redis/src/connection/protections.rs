//! [`Protections`]: how far a client goes to prevent a second holder.

use dlock_core::__private::Risk;
use dlock_core::{Error, Result, StoreUrl};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Protections {
    /// How many replicas must have a write before it counts. With `None`, the client finds that out (rule D11).
    pub(crate) wait_replicas: Option<u16>,
    pub(crate) accepts_restart: bool,
    pub(crate) accepts_eviction: bool,
    pub(crate) accepts_failover: bool,
    /// Whether `connect` waits for a new server, and refuses one that evicts any key.
    pub(crate) applies_at_connect: bool,
    /// A lazy client connects inside a call, which has its own time limit. So only its grants wait for a new server.
    pub(crate) is_lazy: bool,
}

impl Protections {
    pub(crate) fn of_url(url: &StoreUrl) -> Result<Self> {
        let wait_replicas = url.param("wait_replicas").map(str::parse).transpose().map_err(|_| {
            Error::invalid_config(
                "the parameter wait_replicas is not a number of replicas; write wait_replicas=2, for example",
            )
        })?;
        Ok(Self {
            wait_replicas,
            accepts_restart: Risk::Restart.accepted_by(url)?,
            accepts_eviction: Risk::Eviction.accepted_by(url)?,
            accepts_failover: Risk::Failover.accepted_by(url)?,
            applies_at_connect: !url.is_read_only() && !Risk::is_waived_at_connect(url),
            is_lazy: url.flag("lazy")?,
        })
    }

    /// For a client without a URL. It gets what the environment says for a URL without parameters.
    pub(crate) fn of_environment() -> Result<Self> {
        Self::of_url(&"redis://host".parse()?)
    }

    /// Whether a write needs all replicas, or else a witness.
    pub(crate) fn follows_replicas(&self) -> bool {
        self.wait_replicas.is_none() && !self.accepts_failover
    }
}
