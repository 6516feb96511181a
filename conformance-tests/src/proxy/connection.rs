//! [`Connection`]: injects a fault into one connection, and leaves the client's other connections alone.

use dlock_core::backend::Cancel;

/// One connection through a TCP proxy. Clones refer to the same connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connection {
    reset: Cancel,
    silence: Cancel,
}

impl Connection {
    /// Resets the connection. The proxy forwards no more of its data.
    pub(crate) fn reset(&self) {
        self.reset.fire();
    }

    /// Discards all further data and closes neither side, as a gateway does that has forgotten an idle connection.
    pub(crate) fn silence(&self) {
        self.silence.fire();
    }

    pub(super) async fn until_reset(&self) {
        self.reset.fired().await;
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silence.is_fired()
    }
}
