//! [`Requester`]: sends requests with a time limit and valid credentials, and repeats them where that is safe.

use crate::config::Provider;
use crate::connector::{Connector, Outcome};
use crate::credentials::Renewable;
use crate::error::{Refusal, from_store, no_answer};
use dlock_core::backend::record::{ClockReading, retry_throttled};
use dlock_core::{Clock, Moment, Result};
use object_store::Extensions;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Debug)]
pub(crate) struct Reply<T> {
    pub(crate) result: object_store::Result<T>,
    outcome: Arc<Outcome>,
    provider: Provider,
}

impl<T> Reply<T> {
    pub(crate) fn reading(&self) -> Option<ClockReading> {
        self.outcome.reading.get().copied()
    }

    /// Whether the service has answered, and has not failed itself.
    fn is_answer(&self) -> bool {
        self.result.is_ok() || self.refusal().is_some_and(|refusal| refusal.status < 500 || refusal.is_throttled())
    }

    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        self.outcome.refusal.get()
    }

    /// The error message begins with `bucket_description`, such as "the bucket jobs of Amazon S3".
    pub(crate) fn into_output(self, bucket_description: &str) -> Result<T> {
        let was_sent = self.outcome.was_sent.load(Ordering::Relaxed);
        self.result
            .map_err(|error| from_store(error, self.outcome.refusal.get(), was_sent, bucket_description, self.provider))
            .map_err(|error| self.outcome.locate(error))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(crate) clock: Clock,
    pub(crate) connector: Connector,
    pub(crate) credentials: Arc<dyn Renewable>,
    pub(crate) provider: Provider,
}

impl Requester {
    /// Like [`Requester::send`], but repeats the request once if the connection was closed or the service has failed.
    /// Use this function only for requests that are safe to repeat.
    ///
    /// A server may close an idle connection just as the client starts to use it.
    pub(crate) async fn send_twice<T: Send, F>(
        &self,
        answer_by: Moment,
        send: impl Fn(Extensions) -> F + Send + Sync,
    ) -> Result<Reply<T>>
    where
        F: Future<Output = object_store::Result<T>> + Send,
    {
        let reply = self.send(answer_by, &send).await?;
        if reply.is_answer() { Ok(reply) } else { self.send(answer_by, &send).await }
    }

    /// Sends a request. A throttled request is [retried](retry_throttled) until `answer_by`. `send` must add the
    /// extensions it receives to the request.
    ///
    /// # Cancel safety
    /// If the future is dropped or times out, the service may still carry out the request.
    pub(crate) async fn send<T: Send, F>(
        &self,
        answer_by: Moment,
        send: impl Fn(Extensions) -> F + Send + Sync,
    ) -> Result<Reply<T>>
    where
        F: Future<Output = object_store::Result<T>> + Send,
    {
        let is_throttled = |reply: &Result<Reply<T>>| {
            reply.as_ref().is_ok_and(|reply| reply.refusal().is_some_and(Refusal::is_worth_repeating))
                && self.connector.pauses.end_in_time(answer_by)
        };
        retry_throttled(&self.clock, answer_by, is_throttled, || self.send_authorized(answer_by, &send)).await
    }

    /// Like [`Requester::send`], but does not repeat a throttled request. If the service rejects the credentials, the
    /// request is sent once more with new ones.
    pub(crate) async fn send_authorized<T: Send, F>(
        &self,
        answer_by: Moment,
        send: impl Fn(Extensions) -> F + Send + Sync,
    ) -> Result<Reply<T>>
    where
        F: Future<Output = object_store::Result<T>> + Send,
    {
        let send_once = || async {
            let outcome = Arc::new(Outcome::new(answer_by));
            let mut extensions = Extensions::new();
            extensions.insert(outcome.clone());
            // Box the `object_store` future, because it is large and would bloat this one.
            let result = self.clock.timeout_at(answer_by, Box::pin(send(extensions))).await;
            let result = result.ok_or_else(|| outcome.locate(no_answer(outcome.was_sent.load(Ordering::Relaxed))))?;
            Ok::<_, dlock_core::Error>(Reply { result, outcome, provider: self.provider })
        };
        self.credentials.wait(answer_by).await?;
        let sent = self.clock.now();
        let reply = send_once().await?;
        if !reply.refusal().is_some_and(Refusal::is_rejected_credential) {
            return Ok(reply);
        }
        self.credentials.replace(sent, answer_by).await?;
        send_once().await
    }
}
