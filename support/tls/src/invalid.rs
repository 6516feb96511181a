//! [`Invalid`]: the error of this crate.

use std::fmt;

pub(crate) type Result<T, E = Invalid> = std::result::Result<T, E>;

/// Says why a setting can't be used, and what to do. The message shows nothing of a certificate or a key.
#[derive(Debug)]
pub struct Invalid(pub(crate) String);

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Invalid {}
