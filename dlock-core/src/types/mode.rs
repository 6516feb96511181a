//! [`Mode`]: whether a lock is exclusive, shared or a permit.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::NonZeroU32;

/// Determines how many holders a lock can have at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// A single holder.
    Exclusive,
    /// Any number of shared holders at the same time, but no exclusive holder.
    Shared,
    /// Up to `limit` holders at the same time. All users of the key must use permit mode. If their limits differ, the
    /// smallest one among the holders and the caller counts.
    Permit {
        /// The maximum number of holders at the same time.
        limit: NonZeroU32,
    },
}

impl Mode {
    /// Whether two holders with these modes can hold a lock at the same time. This method ignores the permit limit.
    pub fn is_compatible_with(self, other: Mode) -> bool {
        matches!((self, other), (Mode::Shared, Mode::Shared) | (Mode::Permit { .. }, Mode::Permit { .. }))
    }

    /// Whether a client may request this mode while the lock is in use in mode `other`, on any backend. A permit agrees
    /// only with permits that have the same limit. dlock's own backends also accept other limits; all other
    /// requests fail instead of waiting.
    pub fn agrees_with(self, other: Mode) -> bool {
        match (self, other) {
            (Mode::Permit { limit: a }, Mode::Permit { limit: b }) => a == b,
            (Mode::Permit { .. }, _) | (_, Mode::Permit { .. }) => false,
            _ => true,
        }
    }

    /// Like [`agrees_with`](Self::agrees_with), but the limits of permits may differ.
    pub(crate) fn may_wait_for(self, other: Mode) -> bool {
        self.agrees_with(other) || self.is_compatible_with(other)
    }

    /// The most holders that a permit allows, including itself. Other modes set no number.
    pub(crate) fn permits(self) -> usize {
        match self {
            Mode::Permit { limit } => usize::try_from(limit.get()).unwrap_or(usize::MAX),
            Mode::Exclusive | Mode::Shared => usize::MAX,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mode::Exclusive => f.write_str("exclusive"),
            Mode::Shared => f.write_str("shared"),
            Mode::Permit { limit } => write!(f, "permit of {limit}"),
        }
    }
}
