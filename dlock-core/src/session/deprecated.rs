//! Older names that programs may still use.

use super::{SessionBackend, SessionStore};

/// Gives the backend of a store whose sessions have numbers the function `session_ids`.
pub trait HasSessionIds: SessionStore {
    /// The session's number.
    fn session_id(session: &Self::Session) -> i64;
}

impl<S: HasSessionIds> SessionBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "the backend's `Debug` output shows its sessions")]
    pub fn session_ids(&self) -> Vec<i64> {
        self.0.all().iter().map(|session| S::session_id(&session.handle)).collect()
    }
}
