//! [`Parked`]: a lock that the store keeps although no process renews it.

use crate::{Error, ErrorKind, FencingToken, HolderId};

/// Names a lock that [`Lease::park`](crate::Lease::park) has left in the store. No other parked lock or lease of the key ever has both
/// the same holder id and the same token.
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
}

pub(crate) fn cannot_park() -> Error {
    let message =
        "this store keeps a lock only while its holder runs, so it has no at_least and no tickets; use another store";
    Error::new(ErrorKind::Unsupported, message)
}
