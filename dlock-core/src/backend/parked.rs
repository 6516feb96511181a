//! [`Parked`]: a lock that the store keeps although no process renews it.

use crate::{Capabilities, Error, ErrorKind, FencingToken, HolderId, HolderInfo, LockInfo, Result, Ttl};

/// Names a lock that [`Lease::park`](crate::Lease::park) has left in the store. No other parked lock or lease of the
/// key ever has both the same holder id and the same token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Parked {
    /// The holder id that `inspect` shows.
    pub holder: HolderId,
    /// At least as large as each token of the lease that was parked.
    pub token: FencingToken,
}

impl Parked {
    /// Creates the name of a parked lock.
    pub fn new(holder: HolderId, token: FencingToken) -> Self {
        Self { holder, token }
    }

    /// In a store with sessions, an adopter keeps the id, and only the token changes (rule P2).
    pub(crate) fn holder_in(&self, lock: LockInfo) -> Option<HolderInfo> {
        lock.holders.into_iter().find(|holder| holder.id == self.holder && holder.token == Some(self.token))
    }

    /// The longer of `least` and the time that `lock` shows for this parked lock. `None` if it has ended or was
    /// adopted.
    pub(crate) fn at_least(&self, least: Ttl, lock: LockInfo, capabilities: &Capabilities) -> Result<Option<Ttl>> {
        let Some(holder) = self.holder_in(lock) else { return Ok(None) };
        let Some(remaining) = holder.remaining else {
            let kind = if capabilities.shows.remaining { ErrorKind::Unavailable } else { ErrorKind::Unsupported };
            return Err(Error::new(kind, "the store has not said how long the ticket lasts"));
        };
        let range = capabilities.ttl;
        // A store that counts the time down may round it down.
        let remaining = if capabilities.shows.remaining { remaining + range.step } else { remaining };
        Ok(Some(Ttl::new(remaining.max(least.get()).min(range.max))?.rounded_up_to(range.step)))
    }
}

pub(crate) fn cannot_park() -> Error {
    let message =
        "this store keeps a lock only while its holder runs, so it has no at_least and no tickets; use another store";
    Error::new(ErrorKind::Unsupported, message)
}
