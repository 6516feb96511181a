//! [`Location`]: where a store is, for the message of an outage.

use std::sync::Arc;

/// What a store's URL says about its servers.
#[derive(Clone, Debug, Default)]
pub(crate) enum Location {
    /// The client has no URL, or the URL has no host. Only the backend can report an address.
    #[default]
    Unknown,
    /// The URL looks mistyped, so any address may be a piece of a password.
    Doubtful,
    /// The hosts with their ports, separated by commas.
    Hosts(Arc<str>),
}
