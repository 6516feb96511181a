//! The value types that all modules share.

pub(crate) mod diagnosis;
pub(crate) mod error;
pub(crate) mod fork;
pub(crate) mod holder_id;
pub(crate) mod host;
pub(crate) mod info;
pub(crate) mod key;
pub(crate) mod label;
pub(crate) mod location;
pub(crate) mod lost_cause;
pub(crate) mod mode;
pub(crate) mod mutex;
pub(crate) mod note;
pub(crate) mod op_timeout;
pub(crate) mod refusals;
pub(crate) mod tls_mismatch;
pub(crate) mod ttl;

/// A hash map with a faster hash function than the standard one. Each acquisition uses several such maps.
#[cfg(not(test))]
pub(crate) type FastMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;
/// A seed of the simulation must give the same order of entries each time.
#[cfg(test)]
pub(crate) type FastMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::FixedState>;
