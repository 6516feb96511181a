//! The driver, which connects to the store that a URL names.

use crate::store::LocalBackend;
use crate::urls::TABLE;
use dlock_core::backend::{Driver, LockBackend};
use std::sync::Arc;

/// The driver for `local:` URLs.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        Box::pin(async move { Ok(Arc::new(LocalBackend::connect(&url).await?) as Arc<dyn LockBackend>) })
    })
    .with_own_thread(true)
}
