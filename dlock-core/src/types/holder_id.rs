//! [`HolderId`]: the id of an acquisition.

use crate::Error;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// Identifies one holder of a lock or one waiter. An id is never reused.
///
/// dlock creates random ids of 32 hexadecimal digits. Other clients of the store, such as redis-py, use other formats.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HolderId(Arc<str>);

impl HolderId {
    /// A new random id.
    pub fn random() -> Self {
        let mut text = [0; uuid::fmt::Simple::LENGTH];
        // `Uuid::new_v4` would repeat ids in forked workers if any crate of the program enabled uuid's feature
        // `fast-rng`.
        let id = uuid::Builder::from_random_bytes(crate::types::fork::random_bytes()).into_uuid();
        Self((&*id.simple().encode_lower(&mut text)).into())
    }

    /// Creates an id from text that was read from the store.
    pub fn from_store(text: impl Into<Arc<str>>) -> Self {
        Self(text.into())
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HolderId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.is_empty() {
            return Err(Error::invalid_config("the holder id is empty"));
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for HolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for HolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
