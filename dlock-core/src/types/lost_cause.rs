//! [`LostCause`]: why a lock was lost.

use serde::Serialize;
use std::fmt;

/// Why a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LostCause {
    /// The lease expired before it was renewed, because the store was unreachable or this process was paused.
    Expired,
    /// Another client broke the lock or took it over, or the store lost it, for example in a restart or a failover.
    Revoked,
    /// The lease's session has ended.
    SessionEnded,
    /// The lock reached its `max_hold` time limit.
    MaxHold,
    /// The holder released the lock, or the client was closed.
    Released,
    /// The guard is a copy in a forked process. The lock belongs to the parent.
    Forked,
}

impl LostCause {
    /// The cause as one word, for logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            LostCause::Expired => "expired",
            LostCause::Revoked => "revoked",
            LostCause::SessionEnded => "session_ended",
            LostCause::MaxHold => "max_hold",
            LostCause::Released => "released",
            LostCause::Forked => "forked",
        }
    }
}

impl fmt::Display for LostCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LostCause::Expired => "it could not be renewed before its deadline",
            LostCause::Revoked => "it was broken or taken by another client, or the store lost its data",
            LostCause::SessionEnded => "the store ended its session",
            LostCause::MaxHold => "it was held for as long as max_hold allows",
            LostCause::Released => "it was released, or its client was closed",
            LostCause::Forked => "it belongs to the process from which this one was forked",
        })
    }
}
