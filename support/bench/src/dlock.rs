//! [`Dlock`]: lets the benchmark measure dlock.

use crate::subject::{Client, HeldLock, Result, Subject};
use async_trait::async_trait;
use dlock_core::{LockGuard, Locks};
use futures_util::future::BoxFuture;
use std::sync::Arc;

type Connect = dyn Fn() -> BoxFuture<'static, dlock_core::Result<Locks>> + Send + Sync;

/// Lets the benchmark measure dlock with any store.
#[derive(Clone)]
pub struct Dlock(Arc<Connect>);

impl Dlock {
    /// `connect` creates a client.
    pub fn new(connect: impl Fn() -> BoxFuture<'static, dlock_core::Result<Locks>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(connect))
    }
}

impl std::fmt::Debug for Dlock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dlock").finish_non_exhaustive()
    }
}

#[async_trait]
impl Subject for Dlock {
    async fn client(&self) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(DlockClient((self.0)().await?)))
    }
}

struct DlockClient(Locks);

#[async_trait]
impl Client for DlockClient {
    async fn acquire(&self, key: &str) -> Result<Box<dyn HeldLock>> {
        Ok(Box::new(DlockGuard(self.0.lock(key).acquire().await?)))
    }

    async fn close(&self) -> Result<()> {
        Ok(self.0.close().await?)
    }
}

struct DlockGuard(LockGuard);

#[async_trait]
impl HeldLock for DlockGuard {
    async fn release(self: Box<Self>) -> Result<()> {
        Ok(self.0.release().await?)
    }
}
