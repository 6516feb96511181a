//! [`Connect`]: opens a record store from a URL.

use super::{RecordBackend, RecordStore};
use crate::{Capabilities, Result, StoreUrl};
use async_trait::async_trait;

/// A [`RecordStore`] that a URL can specify. Its backend gets [`RecordBackend::connect`] and
/// [`RecordBackend::CAPABILITIES`], like the backend of a [`SessionStore`](crate::session::SessionStore).
#[async_trait]
pub trait Connect: RecordStore + Sized {
    /// The store's capabilities with the default settings.
    const CAPABILITIES: Capabilities;

    /// Connects to the store that a URL specifies. The call must be cancel-safe, and must have a timeout.
    async fn connect(url: &StoreUrl) -> Result<Self>;
}

impl<S: Connect> RecordBackend<S> {
    /// The store's capabilities with the default settings.
    pub const CAPABILITIES: Capabilities = S::CAPABILITIES;

    /// Connects to the store that a URL specifies.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is invalid, if the store does not respond or rejects the user, or if `dlock init` has not
    /// prepared the store.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        S::connect(url).await.map(Self::with_store)
    }
}
