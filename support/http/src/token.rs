//! [`AccessToken`] and [`TokenCache`].

use crate::{Fetched, Reply};
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Moment, Result};
use http::StatusCode;
use serde::Deserialize;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

/// A token that authenticates the client to a server.
#[derive(Clone, Deserialize)]
pub struct AccessToken {
    #[serde(rename = "access_token")]
    text: String,
    /// In seconds.
    #[serde(rename = "expires_in", deserialize_with = "seconds")]
    lifetime: u64,
}

/// Some token servers send the number as a string.
fn seconds<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).ok_or_else(|| serde::de::Error::custom("not a number"))
}

impl From<AccessToken> for Fetched<String> {
    fn from(token: AccessToken) -> Self {
        Self::valid_for(token.text, Duration::from_secs(token.lifetime))
    }
}

/// Stores an access token until it expires. A request fetches the next token;
/// [`CredentialCache`](crate::CredentialCache) does so in the background instead.
#[derive(Debug, Default)]
pub struct TokenCache(Mutex<Option<Cached>>);

#[derive(Debug)]
struct Cached {
    token: AccessToken,
    expires: Moment,
    /// When to fetch a new token.
    fetch_at: Moment,
}

/// The client fetches a new token this long before the old one expires.
const RENEW_BEFORE: Duration = Duration::from_secs(300);
/// The minimum interval between attempts to replace a token that is still valid.
const PAUSE: Duration = Duration::from_secs(10);

impl AccessToken {
    /// A token that the client has created itself.
    pub fn new(text: String, lifetime: Duration) -> Self {
        Self { text, lifetime: lifetime.as_secs() }
    }

    /// Reads the reply of an OAuth 2.0 token server.
    ///
    /// # Errors
    /// [`ErrorKind::Unauthorized`] if the server refused to issue a token, and [`ErrorKind::Unavailable`] if the
    /// failure is temporary.
    pub fn from_reply(reply: &Reply) -> Result<Self> {
        let is_temporary = reply.status.is_server_error()
            || matches!(reply.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT);
        let (kind, message) = if is_temporary {
            (ErrorKind::Unavailable, "the token server can't answer now")
        } else {
            (ErrorKind::Unauthorized, "the token server rejected the credentials")
        };
        if !reply.status.is_success() {
            let answer = String::from_utf8_lossy(&reply.body).into_owned();
            return Err(Error::new(kind, message).with_source(format!("{}: {answer}", reply.status)));
        }
        // An error from `serde_json` could reveal the token.
        serde_json::from_slice(&reply.body).map_err(|_| Error::new(kind, "the token server's answer has no token"))
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessToken").field("lifetime", &self.lifetime).finish_non_exhaustive()
    }
}

impl TokenCache {
    /// Returns the stored token. If the token is missing or expires soon, this method first fetches and stores a new
    /// one.
    ///
    /// If `fetch` fails or takes too long, this method falls back to the stored token, provided that it is still valid.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Returns the error from `fetch` if there is no valid stored token.
    pub async fn get(
        &self,
        clock: &Clock,
        answer_by: Moment,
        fetch: impl Future<Output = Result<AccessToken>>,
    ) -> Result<String> {
        let now = clock.now();
        let present = {
            let mut cached = locked(&self.0);
            match cached.as_mut().filter(|cached| now < cached.expires) {
                Some(cached) if now < cached.fetch_at => return Ok(cached.token.text.clone()),
                Some(cached) => {
                    // Schedule the next attempt now, because the caller may drop this future before it completes.
                    cached.fetch_at = now + PAUSE;
                    Some(cached.token.text.clone())
                }
                None => None,
            }
        };
        let token = match present {
            None => fetch.await?,
            Some(text) => match clock.timeout_at(now + answer_by.since(now) / 4, fetch).await {
                Some(Ok(token)) => token,
                _ => return Ok(text),
            },
        };
        let text = token.text.clone();
        let lifetime = Duration::from_secs(token.lifetime);
        let fetch_at = now + lifetime.saturating_sub(RENEW_BEFORE).max(PAUSE);
        *locked(&self.0) = Some(Cached { token, expires: now + lifetime, fetch_at });
        Ok(text)
    }

    /// Removes a token that a server has rejected. The next call to [`get`](Self::get) fetches a new token.
    pub fn remove(&self, rejected: &str) {
        locked(&self.0).take_if(|cached| cached.token.text == rejected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_is_fetched_again_before_it_expires() {
        let clock = Clock::manual();
        let cache = TokenCache::default();
        let fetch = async |text: Option<&str>| {
            let text = text.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the token server is down"))?;
            Ok(AccessToken::new(text.to_owned(), Duration::from_secs(1_000)))
        };
        for (pause, next, expected) in [
            (0, Some("a"), Some("a")),
            (690, Some("b"), Some("a")),
            (20, None, Some("a")),
            (9, Some("b"), Some("a")),
            (1, Some("b"), Some("b")),
            (1_001, None, None),
        ] {
            clock.advance(Duration::from_secs(pause));
            assert_eq!(cache.get(&clock, Moment::MAX, fetch(next)).await.ok().as_deref(), expected);
        }
        assert!(!format!("{cache:?}").contains("\"b\""));
    }

    #[tokio::test]
    async fn silent_token_server_delays_only_one_request_by_a_quarter_of_its_time() {
        let clock = Clock::manual();
        let cache = TokenCache::default();
        let token = AccessToken::new("a".to_owned(), Duration::from_secs(1_000));
        cache.get(&clock, Moment::MAX, async { Ok(token) }).await.unwrap();
        clock.advance(Duration::from_secs(800));
        let get = || cache.get(&clock, clock.now() + Duration::from_secs(4), std::future::pending());
        let (text, ()) = futures_util::join!(get(), async { clock.advance(Duration::from_secs(1)) });
        assert_eq!(text.unwrap(), "a");
        assert_eq!(get().await.unwrap(), "a");
    }

    #[tokio::test]
    async fn rejected_token_is_replaced() {
        let clock = Clock::manual();
        let cache = TokenCache::default();
        for (rejected, expected) in [("", "a"), ("other", "a"), ("a", "b")] {
            cache.remove(rejected);
            let token = AccessToken::new(expected.to_owned(), Duration::from_secs(1_000));
            assert_eq!(cache.get(&clock, Moment::MAX, async { Ok(token) }).await.unwrap(), expected);
        }
    }
}
