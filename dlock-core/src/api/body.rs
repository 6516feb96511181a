//! Bodies that can fail, and bodies whose value matters even after a loss.

use super::lock::until_lost;
use crate::{Error, ErrorKind, Held, Lock, LockGuard, Result};
use std::panic::resume_unwind;

/// A body that has run to its end: see [`LockGuard::run`].
#[derive(Debug)]
#[must_use = "the lock may have been lost"]
#[non_exhaustive]
pub struct Finished<T> {
    /// What the body returned.
    pub output: T,
    /// A [`LeaseLost`](ErrorKind::LeaseLost) error if the lock was lost before the body returned, so that another holder may have
    /// worked at the same time.
    pub loss: Option<Error>,
}

impl<T> Finished<T> {
    /// A release that has failed in another way does not matter, because the lock was held until the body finished.
    pub(crate) fn new(output: T, released: Result<()>) -> Self {
        Self { output, loss: released.err().filter(|error| error.kind() == ErrorKind::LeaseLost) }
    }

    pub(crate) fn unless_lost(self) -> Result<T> {
        self.loss.map_or(Ok(self.output), Err)
    }
}

impl<T, E: From<Error>> Finished<Result<T, E>> {
    /// The body's own error comes first. A loss beside it is logged.
    pub(crate) fn flatten(self) -> Result<T, E> {
        match (self.output, self.loss) {
            (Ok(_), Some(loss)) => Err(loss.into()),
            (output, Some(loss)) => {
                tracing::warn!(error = %loss.chain(), "the lock was lost, and its body has failed");
                output
            }
            (output, None) => output,
        }
    }
}

impl LockGuard {
    /// Runs `body` and releases the lock, as [`Lock::run`] does. If the loss of the lock shows only after `body` has returned, the
    /// caller gets both: the output, such as a receipt, and the loss.
    ///
    /// # Cancel safety
    /// The same as for [`Lock::run`].
    ///
    /// # Errors
    /// [`LeaseLost`](ErrorKind::LeaseLost) if `body` was dropped before its end, because the lock was lost.
    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    pub async fn run<Fut: Future>(self, body: impl FnOnce(Held) -> Fut) -> Result<Finished<Fut::Output>> {
        let output = until_lost(self.lost(), body, self.held()).await;
        let output = output.map_err(|cause| Error::lost(cause).during("keep", Some(self.key())))?;
        let released = self.release().await;
        Ok(Finished::new(output.unwrap_or_else(|panic| resume_unwind(panic)), released))
    }
}

impl Lock {
    /// Like [`run`](Self::run), for a body that can fail. The call returns one `Result` with the program's own error type, which must
    /// convert from dlock's. If the body fails, the store does not keep the lock for [`at_least`](Self::at_least).
    ///
    /// The compiler takes the error type from the body's last call, or from the function that returns this call's result.
    ///
    /// ```
    /// # type AppError = Box<dyn std::error::Error + Send + Sync>;
    /// async fn total(locks: &dlock_core::Locks) -> Result<u32, AppError> {
    ///     locks.lock("invoices/42").run_fallible(async |_| Ok("7".parse::<u32>()? + 1)).await
    /// }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), AppError> {
    /// # assert_eq!(total(&dlock_core::Locks::new(dlock_core::memory::Memory::new())?).await?, 8);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The error of `body`, or else one of [`run`](Self::run).
    pub fn run_fallible<F, Fut, T, E>(&self, body: F) -> impl Future<Output = Result<T, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.acquire();
        async move { run_fallible(acquire.await?, body).await }
    }

    /// Like [`run_fallible`](Self::run_fallible), but returns `None` without running `body` if others hold the lock.
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    ///
    /// # Errors
    /// The error of `body`, or else one of [`try_run`](Self::try_run).
    pub fn try_run_fallible<F, Fut, T, E>(
        &self,
        body: F,
    ) -> impl Future<Output = Result<Option<T>, E>> + use<F, Fut, T, E>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let acquire = self.try_acquire();
        async move {
            let Some(guard) = acquire.await? else { return Ok(None) };
            run_fallible(guard, body).await.map(Some)
        }
    }
}

#[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
async fn run_fallible<Fut, T, E>(guard: LockGuard, body: impl FnOnce(Held) -> Fut) -> Result<T, E>
where
    Fut: Future<Output = Result<T, E>>,
    E: From<Error>,
{
    let body = |held: Held| async move { body(held.clone()).await.inspect_err(|_| held.cancel_at_least()) };
    guard.run(body).await?.flatten()
}
