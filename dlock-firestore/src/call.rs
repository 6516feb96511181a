//! [`Service`]: calls the methods of Firestore's HTTP API.

use crate::config::Settings;
use crate::error::{Refusal, unexpected_reply};
use dlock_core::backend::record::{ClockReading, StoreTime, retry_throttled};
use dlock_core::{Clock, Error, Moment, Result};
use dlock_http::http::header::{AUTHORIZATION, CONTENT_TYPE};
use dlock_http::http::{HeaderMap, Request};
use dlock_http::{CredentialCache, HttpClient, Pauses, Proxy, Tls};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Debug)]
pub(crate) struct Service {
    http: HttpClient,
    pub(crate) clock: Clock,
    pub(crate) tokens: CredentialCache<String>,
    pub(crate) pauses: Pauses,
    /// The URL of the database's documents.
    address: String,
}

#[derive(Debug)]
pub(crate) struct Answer<T> {
    pub(crate) value: T,
    sent: Moment,
    received: Moment,
}

impl<T> Answer<T> {
    /// Reads the service's clock from a timestamp in the reply. `age` is the maximum age of the timestamp.
    pub(crate) fn read_clock(&self, time: &str, age: Duration) -> Option<ClockReading> {
        clock_reading(time, age, self.sent, self.received)
    }
}

/// Reads the service's clock from a timestamp that the service took between `sent` and `received`, or up to `age`
/// before.
pub(crate) fn clock_reading(time: &str, age: Duration, sent: Moment, received: Moment) -> Option<ClockReading> {
    let since_1970 = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let micros = u64::try_from(since_1970.as_micros()).ok()?;
    let granularity = Duration::from_micros(1) + age;
    Some(ClockReading { at: StoreTime(micros), granularity, unix_micros: micros, sent, received })
}

impl Service {
    /// Without `tokens`, the service uses the credentials of the URL or the environment.
    pub(crate) fn new(settings: &Settings, tokens: Option<CredentialCache<String>>) -> Result<Self> {
        let (tokens, quota_project) =
            tokens.map_or_else(|| crate::credentials::find(settings), |tokens| Ok((tokens, None)))?;
        let mut headers = HeaderMap::new();
        if let Some(project) = quota_project {
            let wrong = |_| Error::invalid_config("the quota project is not valid; check GOOGLE_CLOUD_QUOTA_PROJECT");
            headers.insert("x-goog-user-project", project.parse().map_err(wrong)?);
        }
        let http = HttpClient::new(settings.endpoint.starts_with("https:").then(Tls::default).as_ref())?;
        let http = http.with_proxy(Proxy::from_env()).with_headers(headers);
        let address = format!("{}/v1/{}", settings.endpoint, settings.root());
        Ok(Self { http, clock: Clock::system(), tokens, pauses: Pauses::default(), address })
    }

    /// Calls an API method. Throttled calls are retried until `answer_by`.
    ///
    /// # Cancel safety
    /// If the future is dropped or fails, the service may still carry out the call.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        body: &Value,
        answer_by: Moment,
    ) -> Result<Result<Answer<T>, Refusal>> {
        let is_throttled = |answer: &Result<Result<Answer<T>, Refusal>>| {
            matches!(answer, Ok(Err(refusal)) if refusal.is_throttled()) && self.pauses.end_in_time(answer_by)
        };
        retry_throttled(&self.clock, answer_by, is_throttled, || self.call_once(method, body, answer_by)).await
    }

    /// Like [`Service::call`], but does not retry a throttled call. If the service rejects the token, the call is
    /// retried once with a new token.
    pub(crate) async fn call_once<T: DeserializeOwned>(
        &self,
        method: &str,
        body: &Value,
        answer_by: Moment,
    ) -> Result<Result<Answer<T>, Refusal>> {
        self.pauses.wait(document_of(body), answer_by).await;
        let token = self.tokens.get(answer_by).await?;
        let sent = self.clock.now();
        let answer = self.send(method, body, &token, answer_by).await?;
        if !answer.as_ref().is_err_and(Refusal::is_unauthenticated) {
            return Ok(answer);
        }
        let token = self.tokens.replace(sent, answer_by).await?;
        self.send(method, body, &token, answer_by).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: &str,
        body: &Value,
        token: &str,
        answer_by: Moment,
    ) -> Result<Result<Answer<T>, Refusal>> {
        let request = Request::post(format!("{}:{method}", self.address))
            .header(AUTHORIZATION, format!("Bearer {token}"))
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string().into())
            .map_err(unexpected_reply)?;
        let reply = self.http.send(request, answer_by).await?;
        if !reply.status.is_success() {
            let refusal = Refusal::new(&reply);
            self.pauses.note_headers(document_of(body), |name| reply.header(name));
            if let Some(pause) = refusal.pause {
                self.pauses.note(document_of(body), pause);
            }
            return Ok(Err(refusal));
        }
        let value = serde_json::from_slice(&reply.body).map_err(unexpected_reply)?;
        Ok(Ok(Answer { value, sent: reply.sent, received: reply.received }))
    }
}

/// The name of the document that a request reads or writes. Empty for a query.
fn document_of(body: &Value) -> &str {
    body["documents"][0].as_str().or(body["writes"][0]["update"]["name"].as_str()).unwrap_or_default()
}
