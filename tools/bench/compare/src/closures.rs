//! Creates [`Subject`]s for the benchmark from closures.

use async_trait::async_trait;
use dlock_bench::{Client, HeldLock, Result, Subject};
use std::sync::Arc;

struct Connect<C>(C);
struct Acquire<A>(A);
struct Release<R>(R);

/// `connect` returns a closure that acquires a lock. This closure returns a future that releases the lock.
pub(crate) fn subject<C, Connecting, A, Acquiring, Releasing>(connect: C) -> impl Subject
where
    C: Fn() -> Connecting + Send + Sync + 'static,
    Connecting: Future<Output = Result<A>> + Send,
    A: Fn(String) -> Acquiring + Send + Sync + 'static,
    Acquiring: Future<Output = Result<Releasing>> + Send,
    Releasing: Future<Output = Result<()>> + Send + 'static,
{
    Connect(connect)
}

#[async_trait]
impl<C, Connecting, A, Acquiring, Releasing> Subject for Connect<C>
where
    C: Fn() -> Connecting + Send + Sync,
    Connecting: Future<Output = Result<A>> + Send,
    A: Fn(String) -> Acquiring + Send + Sync + 'static,
    Acquiring: Future<Output = Result<Releasing>> + Send,
    Releasing: Future<Output = Result<()>> + Send + 'static,
{
    async fn client(&self) -> Result<Arc<dyn Client>> {
        Ok(Arc::new(Acquire((self.0)().await?)))
    }
}

#[async_trait]
impl<A, Acquiring, Releasing> Client for Acquire<A>
where
    A: Fn(String) -> Acquiring + Send + Sync,
    Acquiring: Future<Output = Result<Releasing>> + Send,
    Releasing: Future<Output = Result<()>> + Send + 'static,
{
    async fn acquire(&self, key: &str) -> Result<Box<dyn HeldLock>> {
        Ok(Box::new(Release((self.0)(key.to_owned()).await?)))
    }
}

#[async_trait]
impl<R: Future<Output = Result<()>> + Send> HeldLock for Release<R> {
    async fn release(self: Box<Self>) -> Result<()> {
        self.0.await
    }
}
