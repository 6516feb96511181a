//! [`Cancel`]: signals that the result of a call is no longer needed.

use tokio_util::sync::CancellationToken;

/// Cancels a running call to [`acquire`](crate::LockBackend::acquire). All clones share one signal.
#[derive(Clone, Debug, Default)]
pub struct Cancel(CancellationToken);

impl Cancel {
    /// Creates a signal that has not fired.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a signal that also fires with this one.
    pub(crate) fn child(&self) -> Self {
        Self(self.0.child_token())
    }

    /// Fires the signal. A signal that has fired can't be reset.
    pub fn fire(&self) {
        self.0.cancel();
    }

    /// Whether the signal has fired.
    pub fn is_fired(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Resolves once the signal has fired.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn fired(&self) {
        self.0.cancelled().await;
    }
}
