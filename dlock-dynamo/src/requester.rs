//! [`Requester`]: sends requests, retries throttled requests, and reads the service's clock.

use crate::config::POLLING;
use crate::connections::Connections;
use crate::error::{
    ServiceError, code, from_sdk, is_rejected_credential, is_server_failure, is_skewed, is_throttled, no_answer,
};
use aws_sdk_dynamodb::config::interceptors::{
    BeforeDeserializationInterceptorContextRef, BeforeTransmitInterceptorContextRef,
};
use aws_sdk_dynamodb::config::{ConfigBag, Credentials, Intercept, RuntimeComponents};
use aws_sdk_dynamodb::error::{BoxError, SdkError};
use aws_sdk_dynamodb::primitives::{DateTime, DateTimeFormat};
use aws_smithy_async::time::TimeSource;
use dlock_core::backend::record::{ClockReading, retry_throttled};
use dlock_core::{Clock, Error, Moment, Result};
use dlock_http::{CredentialCache, Pauses};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

/// The local wall clock, corrected using the time in the service's replies. The service rejects signatures whose
/// timestamp is off by several minutes.
#[derive(Clone, Debug, Default)]
pub(crate) struct SigningClock {
    /// How many seconds the service's clock is ahead of the local clock.
    ahead: Arc<AtomicI64>,
}

/// A pause that the service asks for applies to all requests.
const TABLE: &str = "table";
/// Clock differences of less than this many seconds are ignored.
const SMALLEST_CORRECTION: i64 = 60;

impl SigningClock {
    /// `date` is the time in a reply's `Date` header, in seconds since 1970.
    fn correct(&self, date: i64) {
        let here = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let ahead = date - i64::try_from(here.as_secs()).unwrap_or(i64::MAX);
        self.ahead.store(if ahead.abs() < SMALLEST_CORRECTION { 0 } else { ahead }, Ordering::Relaxed);
    }

    fn ahead(&self) -> i64 {
        self.ahead.load(Ordering::Relaxed)
    }
}

impl TimeSource for SigningClock {
    fn now(&self) -> SystemTime {
        let now = SystemTime::now();
        let by = Duration::from_secs(self.ahead().unsigned_abs());
        let corrected = if self.ahead() < 0 { now.checked_sub(by) } else { now.checked_add(by) };
        corrected.unwrap_or(now)
    }
}

/// Records when and where a request was sent, and reads the `Date` header of the reply.
#[derive(Clone, Debug)]
pub(crate) struct Timing(Arc<TimingState>);

#[derive(Debug)]
struct TimingState {
    requester: Requester,
    sent: OnceLock<Moment>,
    uri: OnceLock<String>,
    reading: OnceLock<ClockReading>,
}

impl Timing {
    /// Adds the address to which the request went.
    fn locate(&self, error: Error) -> Error {
        match self.0.uri.get().and_then(|uri| uri.parse().ok()) {
            Some(uri) => error.with_address(dlock_http::address_of(&uri)),
            None => error,
        }
    }
}

impl Intercept for Timing {
    fn name(&self) -> &'static str {
        "dlock"
    }

    fn read_before_transmit(
        &self,
        context: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let _ = self.0.uri.set(context.request().uri().to_owned());
        let _ = self.0.sent.set(self.0.requester.clock.now());
        Ok(())
    }

    fn read_after_transmit(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let received = self.0.requester.clock.now();
        if !context.response().status().is_success() {
            self.0.requester.pauses.note_headers(TABLE, |name| context.response().headers().get(name));
        }
        let date = context.response().headers().get("date");
        let date = date.and_then(|date| DateTime::from_str(date, DateTimeFormat::HttpDate).ok());
        if let (Some(date), Some(sent)) = (date, self.0.sent.get()) {
            self.0.requester.signing_clock.correct(date.secs());
            let date = SystemTime::try_from(date).ok();
            if let Some(reading) = date.and_then(|date| POLLING.reading(date, *sent, received)) {
                let _ = self.0.reading.set(reading);
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Reply<T, E> {
    pub(crate) result: Result<T, SdkError<E>>,
    /// The time on the service's clock, if the reply had a `Date` header.
    pub(crate) reading: Option<ClockReading>,
    was_sent: bool,
    timing: Timing,
}

impl<T, E: ServiceError> Reply<T, E> {
    pub(crate) fn into_output(self, table: &str) -> Result<(T, Option<ClockReading>)> {
        let output = self.result.map_err(|error| self.timing.locate(from_sdk(error, self.was_sent, table)))?;
        Ok((output, self.reading))
    }

    /// Returns whether a request with a condition was carried out.
    pub(crate) fn into_met(self, table: &str) -> Result<bool> {
        if self.code() == "ConditionalCheckFailedException" { Ok(false) } else { self.into_output(table).map(|_| true) }
    }

    pub(crate) fn code(&self) -> &str {
        self.result.as_ref().err().map_or("", code)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(crate) clock: Clock,
    signing_clock: SigningClock,
    pub(crate) pauses: Arc<Pauses>,
    connections: Arc<Connections>,
    /// `None` if the program's own client fetches the credentials.
    pub(crate) credentials: Option<Arc<CredentialCache<Credentials>>>,
}

/// How far the service's clock may be ahead of a client's signing clock.
pub(crate) const CLOCK_DOUBT: Duration = Duration::from_secs(2 * SMALLEST_CORRECTION.unsigned_abs());

impl Requester {
    pub(crate) fn new(signing_clock: SigningClock) -> Self {
        let connections = Arc::new(Connections::new());
        Self { clock: Clock::system(), signing_clock, pauses: Arc::default(), connections, credentials: None }
    }

    /// A time that the service's clock has not reached yet.
    pub(crate) fn latest_time(&self) -> SystemTime {
        self.signing_clock.now() + CLOCK_DOUBT
    }

    /// Like [`Requester::send`], but also repeats the request after a server error. Use it only for requests that are
    /// safe to repeat.
    pub(crate) async fn repeat<T, E, F>(
        &self,
        answer_by: Moment,
        table: &str,
        send: impl Fn(Timing) -> F + Send + Sync,
    ) -> Result<Reply<T, E>>
    where
        T: Send,
        E: ServiceError + Send,
        F: Future<Output = Result<T, SdkError<E>>> + Send,
    {
        let attempt = || async {
            match self.send(answer_by, &send).await? {
                Reply { result: Err(error), was_sent, timing, .. } if was_sent && is_server_failure(&error) => {
                    Err(timing.locate(from_sdk(error, was_sent, table)))
                }
                reply => Ok(reply),
            }
        };
        self.pauses.repeat(answer_by, attempt).await
    }

    /// Sends a request. Throttled requests are [retried](retry_throttled) until `answer_by`.
    ///
    /// # Cancel safety
    /// If the future is dropped or times out, the service may still carry out the request.
    pub(crate) async fn send<T, E, F>(
        &self,
        answer_by: Moment,
        send: impl Fn(Timing) -> F + Send + Sync,
    ) -> Result<Reply<T, E>>
    where
        T: Send,
        E: ServiceError + Send,
        F: Future<Output = Result<T, SdkError<E>>> + Send,
    {
        let is_throttled = |reply: &Result<Reply<T, E>>| {
            reply.as_ref().is_ok_and(|reply| is_throttled(reply.code())) && self.pauses.end_in_time(answer_by)
        };
        let signed = || async {
            self.pauses.wait(TABLE, answer_by).await;
            if let Some(credentials) = &self.credentials {
                credentials.get(answer_by).await?;
            }
            let ahead = self.signing_clock.ahead();
            let sent = self.clock.now();
            let reply = self.send_once(answer_by, &send).await?;
            if let Some(credentials) = self.credentials.as_ref().filter(|_| is_rejected_credential(reply.code())) {
                credentials.replace(sent, answer_by).await?;
                return self.send_once(answer_by, &send).await;
            }
            if is_skewed(reply.code()) && self.signing_clock.ahead() != ahead {
                // The request was signed with the wrong time. The reply contained the correct time, so sign the request
                // again.
                return self.send_once(answer_by, &send).await;
            }
            Ok(reply)
        };
        retry_throttled(&self.clock, answer_by, is_throttled, signed).await
    }

    async fn send_once<T, E, F>(
        &self,
        answer_by: Moment,
        send: impl Fn(Timing) -> F + Send + Sync,
    ) -> Result<Reply<T, E>>
    where
        T: Send,
        E: Send,
        F: Future<Output = Result<T, SdkError<E>>> + Send,
    {
        let _connection = self.connections.wait(&self.clock, answer_by).await;
        let timing = Timing(Arc::new(TimingState {
            requester: self.clone(),
            sent: OnceLock::new(),
            uri: OnceLock::new(),
            reading: OnceLock::new(),
        }));
        // The box keeps this future small, because the AWS client's futures are large.
        let result = self.clock.timeout_at(answer_by, Box::pin(send(timing.clone()))).await;
        let was_sent = timing.0.sent.get().is_some();
        let result = result.ok_or_else(|| timing.locate(no_answer(was_sent)))?;
        Ok(Reply { result, reading: timing.0.reading.get().copied(), was_sent, timing })
    }
}
