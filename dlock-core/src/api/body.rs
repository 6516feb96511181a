//! Runs a body under a lock, and decides what its caller gets.

use crate::client::lingering::Unfinished;
use crate::{Error, ErrorKind, Held, Lock, LockGuard, LostCause, Result};
use futures_util::FutureExt;
use std::panic::{AssertUnwindSafe, resume_unwind};
use tokio_util::task::TaskTracker;

/// What a body gets: the handles of its locks.
pub(crate) trait Handles {
    fn each(&self) -> impl Iterator<Item = &Held>;

    /// See [`Held::lend`].
    fn lend(&self, handles: &TaskTracker) -> Self;
}

impl Handles for Held {
    fn each(&self) -> impl Iterator<Item = &Held> {
        std::iter::once(self)
    }

    fn lend(&self, handles: &TaskTracker) -> Self {
        Held::lend(self, handles)
    }
}

/// The handles of a body. If the body is dropped, fails or panics, the threads and tasks that it has started go on. So
/// the release then waits until they have dropped these handles (rule K9).
struct Loan<H: Handles> {
    held: H,
    handles: TaskTracker,
    /// How the body has ended if this value is dropped now. `None` after a success.
    end: Option<Unfinished>,
}

impl<H: Handles> Drop for Loan<H> {
    fn drop(&mut self) {
        if let Some(end) = self.end
            && !self.handles.is_empty()
        {
            self.held.each().for_each(|held| held.keep_for(&self.handles, end));
        }
    }
}

/// Says whether the output of a body is a failure.
pub(crate) type HasFailed<T> = fn(&T) -> bool;

/// The [`HasFailed`] of plain `run`, for which each return is a success.
pub(crate) fn never<T>(_: &T) -> bool {
    false
}

/// Runs a blocking `body`. Call this before the release.
pub(crate) fn on_this_thread<H: Handles, T>(body: impl FnOnce(H) -> T, held: H, has_failed: HasFailed<T>) -> T {
    let mut loan = Loan { held, handles: TaskTracker::new(), end: Some(Unfinished::Failed) };
    let output = body(loan.held.lend(&loan.handles));
    if !has_failed(&output) {
        loan.end = None;
    }
    output
}

/// Runs `body` until it ends or the lock is lost. Catches a panic, which could end the runtime before a release in the
/// background.
#[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
pub(crate) async fn until_lost<H: Handles, Fut: Future>(
    lost: impl Future<Output = LostCause>,
    body: impl FnOnce(H) -> Fut,
    held: H,
    has_failed: HasFailed<Fut::Output>,
) -> Result<std::thread::Result<Fut::Output>, LostCause> {
    let mut loan = Loan { held, handles: TaskTracker::new(), end: Some(Unfinished::Dropped) };
    let lent = loan.held.lend(&loan.handles);
    let ended = tokio::select! {
        biased;
        cause = lost => Err(cause),
        output = AssertUnwindSafe(async move { body(lent).await }).catch_unwind() => Ok(output),
    };
    loan.end = match &ended {
        Ok(Ok(output)) if !has_failed(output) => None,
        Ok(_) => Some(Unfinished::Failed),
        Err(_) => Some(Unfinished::Dropped),
    };
    ended
}

/// Ends the locks of a body that was dropped at a loss, and returns that loss.
///
/// After `max_hold`, the store still has the lock, and the process may exit before a release in the background. After
/// other losses, the store may be down, so the release must not delay the error.
pub(crate) async fn end_after_loss(loss: Error, release: impl Future<Output = Result<()>> + Send) -> Error {
    if loss.lost_cause() == Some(LostCause::MaxHold) {
        let _same_loss = release.await;
    }
    loss
}

/// The locks of a body that can fail. If it returns an error or panics, they lose their `at_least`, so that another
/// machine tries.
pub(crate) struct Fallible(pub(crate) Vec<Held>);

impl Fallible {
    pub(crate) fn judge<T, E>(self, output: Result<T, E>) -> Result<T, E> {
        output.inspect_err(|_| self.0.iter().for_each(Held::cancel_at_least))
    }
}

impl Drop for Fallible {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.iter().for_each(Held::cancel_at_least);
        }
    }
}

/// A body that has run to its end: see [`LockGuard::run`].
#[derive(Debug)]
#[must_use = "the lock may have been lost"]
#[non_exhaustive]
pub struct Finished<T> {
    /// What the body returned.
    pub output: T,
    /// A [`LeaseLost`](ErrorKind::LeaseLost) error if the lock was lost before the body returned, so that another
    /// holder may have worked at the same time.
    pub loss: Option<Error>,
}

impl<T> Finished<T> {
    /// A release that has failed in another way does not matter, because the lock was held until the body finished.
    pub(crate) fn new(output: T, released: Result<()>) -> Self {
        Self { output, loss: released.err().filter(|error| error.kind() == ErrorKind::LeaseLost) }
    }

    /// Continues the panic that [`until_lost`] has caught.
    pub(crate) fn caught(output: std::thread::Result<T>, released: Result<()>) -> Self {
        Self::new(output.unwrap_or_else(|panic| resume_unwind(panic)), released)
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
    /// Runs `body` and releases the lock, as [`Lock::run`] does. If the loss of the lock shows only after `body` has
    /// returned, the caller gets both: the output, such as a receipt, and the loss.
    ///
    /// # Cancel safety
    /// The same as for [`Lock::run`].
    ///
    /// # Errors
    /// [`LeaseLost`](ErrorKind::LeaseLost) if `body` was dropped before its end, because the lock was lost.
    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    pub async fn run<Fut: Future>(self, body: impl FnOnce(Held) -> Fut) -> Result<Finished<Fut::Output>> {
        self.run_body(body, never).await
    }

    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    async fn run_body<Fut: Future>(
        self,
        body: impl FnOnce(Held) -> Fut,
        has_failed: HasFailed<Fut::Output>,
    ) -> Result<Finished<Fut::Output>> {
        match until_lost(self.lost(), body, self.held(), has_failed).await {
            Ok(output) => Ok(Finished::caught(output, self.release().await)),
            Err(cause) => Err(end_after_loss(self.loss(cause), self.release()).await),
        }
    }

    #[allow(clippy::future_not_send, reason = "it is `Send` if the body is")]
    pub(crate) async fn run_fallible<Fut, T, E>(self, body: impl FnOnce(Held) -> Fut) -> Result<T, E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.run_body(async |held| Fallible(vec![held.clone()]).judge(body(held).await), Result::is_err)
            .await?
            .flatten()
    }
}

impl Lock {
    /// Like [`run`](Self::run), for a body that can fail. The call returns one `Result` with the program's own error
    /// type, which must convert from dlock's. If the body fails or panics, the store does not keep the lock for
    /// [`at_least`](Self::at_least).
    ///
    /// The compiler takes the error type from the body's last call, or from the function that returns this call's
    /// result. If the body ends in `Ok(…)` and you apply `?` to the call, write `Ok::<_, AppError>(…)`.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # type AppError = Box<dyn std::error::Error + Send + Sync>;
    /// async fn total(locks: &dlocks::Locks) -> Result<u32, AppError> {
    ///     locks.lock("invoices/42").run_fallible(async |_| Ok("7".parse::<u32>()? + 1)).await
    /// }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), AppError> {
    /// # assert_eq!(total(&dlock_core::Locks::new(dlock_core::memory::Memory::new())?).await?, 8);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A thread or a task that `body` has started goes on after `body` has failed, panicked or been cancelled, so give
    /// that work `held`. In these cases, `held` turns invalid immediately. But nobody else gets the lock until `held`
    /// and its clones are dropped, or until the lease ends, which is no longer renewed. That includes a clone in shared
    /// state or in the error. A success releases the lock at once.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// fn render(held: dlocks::Held) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     for page in 0..10 {
    ///         held.check()?;
    ///         render_page(page);
    ///     }
    ///     Ok(())
    /// }
    /// locks.lock("invoices/42").run_fallible(async |held| tokio::task::spawn_blocking(|| render(held)).await?).await
    /// # }
    /// # fn render_page(_: u32) {}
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
        async move { acquire.await?.run_fallible(body).await }
    }

    /// Like [`run_fallible`](Self::run_fallible), but returns `None` without running `body` if others hold the lock.
    ///
    /// A replica that calls just after the release runs `body` again. For work that must happen only once, use a
    /// [job](crate::Locks::job).
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// match locks.lock("invoices/42").try_run_fallible(add_line).await? {
    ///     Some(total) => println!("the new total is {total}"),
    ///     None => println!("somebody else is editing the invoice; try again later"),
    /// }
    /// # Ok(())
    /// # }
    /// # async fn add_line(_: dlocks::Held) -> dlocks::Result<u32> { Ok(7) }
    /// ```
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
            guard.run_fallible(body).await.map(Some)
        }
    }
}
