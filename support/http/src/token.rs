//! [`AccessToken`]: what a token server issues.

use crate::{Fetched, Reply};
use dlock_core::{Error, ErrorKind, Result};
use http::StatusCode;
use serde::Deserialize;
use std::fmt;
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
