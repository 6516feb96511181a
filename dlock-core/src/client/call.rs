//! [`Call`]: a call to the store that is completed even if its caller drops it.

use crate::client::{Client, runtime_is_gone};
use crate::{BoxFuture, Effect, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// A future for a call to the store. The call starts when it is first polled, or when [`Call::begin`] is called.
pub(crate) struct Call<T: Send + 'static> {
    client: Arc<Client>,
    future: Option<BoxFuture<Result<T>>>,
    tracker: TaskTracker,
    /// Counts the call as in flight. `None` before the call starts and after it is complete.
    token: Option<TaskTrackerToken>,
    was_polled: bool,
}

impl<T: Send + 'static> Call<T> {
    pub(crate) fn new(client: Arc<Client>, tracker: TaskTracker, future: BoxFuture<Result<T>>) -> Self {
        Self { client, future: Some(future), tracker, token: None, was_polled: false }
    }

    /// Starts the call now, so that it is completed even if the caller never polls it.
    pub(crate) fn begin(mut self) -> Self {
        self.token = Some(self.tracker.token());
        self
    }

    /// Runs the call on the client's runtime. The returned call only waits for the result.
    pub(crate) fn spawn(self) -> Self {
        let client = self.client.clone();
        let task = client.runtime.spawn(self);
        client.call(async move {
            task.await.unwrap_or_else(|error| match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => Err(runtime_is_gone().with_effect(Effect::Unknown)),
            })
        })
    }
}

impl<T: Send + 'static> Future for Call<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        let this = &mut *self;
        // After a panic, the future must not be polled again.
        let mut future = this.future.take().expect("a call is not polled after its end");
        this.token.get_or_insert_with(|| this.tracker.token());
        // After the first poll, the future may contain timers, which panic once their runtime has shut down.
        if std::mem::replace(&mut this.was_polled, true) && this.client.renewals.have_stopped() {
            return Poll::Ready(Err(runtime_is_gone().with_effect(Effect::Unknown)));
        }
        let _runtime = this.client.runtime.enter();
        let polled = future.as_mut().poll(context);
        if polled.is_pending() {
            this.future = Some(future);
        } else {
            this.token = None;
        }
        polled
    }
}

impl<T: Send + 'static> Drop for Call<T> {
    fn drop(&mut self) {
        let (Some(future), Some(token)) = (self.future.take(), self.token.take()) else { return };
        // If the runtime has shut down, `spawn` drops the future. The call's entry in the store then expires after its TTL.
        self.client.runtime.spawn(async move {
            let _token = token;
            if let Err(error) = future.await {
                tracing::debug!(error = %error.chain(), "a release or withdrawal in the background failed");
            }
        });
    }
}

/// Declares a public future that wraps a [`Call`].
macro_rules! public_call {
    ($(#[$docs:meta])* $name:ident -> $output:ty) => {
        $(#[$docs])*
        #[must_use = "await it for its result"]
        pub struct $name(pub(crate) crate::client::call::Call<$output>);

        impl Future for $name {
            type Output = crate::Result<$output>;

            fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut std::task::Context<'_>) -> std::task::Poll<Self::Output> {
                std::pin::Pin::new(&mut self.0).poll(context)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    };
}
pub(crate) use public_call;
