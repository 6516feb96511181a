//! [`Credentials`]: how the client authenticates.

use crate::login::{Login, authorization, denied};
use crate::renewal::Renewal;
use dlock_core::backend::input::read_file;
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment, Result};
use dlock_http::http::HeaderValue;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

pub(crate) enum Credentials {
    /// The client has a certificate, or needs no credentials.
    NoToken,
    /// In a pod, Kubernetes writes a new token to the file before the old one expires. While the file is missing or
    /// empty, the last token applies.
    TokenFile { path: PathBuf, last: Mutex<Option<HeaderValue>> },
    /// Credentials that a program issues.
    Renewed(Renewal),
}

impl Credentials {
    /// `fallback` applies until the file can be read.
    pub(crate) fn token_file(path: PathBuf, fallback: Option<HeaderValue>) -> Self {
        // The program may change its working folder later.
        Self::TokenFile { path: std::path::absolute(&path).unwrap_or(path), last: Mutex::new(fallback) }
    }

    /// Waits for the first credentials, which may take a user's login.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn log_in(&self, clock: &Clock, retry_until: Moment) -> Result<()> {
        match self {
            Self::Renewed(renewal) => renewal.log_in(clock, retry_until).await,
            _ => Ok(()),
        }
    }

    /// Returns the current credentials. Waits only if there are none.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn get(&self, clock: &Clock, answer_by: Moment) -> Result<Arc<Login>> {
        match self {
            Self::NoToken => Ok(Arc::default()),
            Self::TokenFile { path, last } => {
                let read = read_file("the token file", path).map_err(|error| denied(error.chain()));
                let header = read.and_then(|token| match token.trim() {
                    "" => Err(denied(format!("the token file {} is empty; write the token into it", path.display()))),
                    token => authorization("Bearer", token),
                });
                let mut last = locked(last);
                *last = Some(header.or_else(|error| last.clone().ok_or(error))?);
                Ok(Arc::new(Login { header: last.clone(), ..Login::default() }))
            }
            Self::Renewed(renewal) => renewal.get(clock, answer_by).await,
        }
    }

    /// Stops using credentials that the API server has rejected, if there may be newer ones.
    pub(crate) fn remove(&self, rejected: &Arc<Login>) {
        if let Self::Renewed(renewal) = self {
            renewal.remove(rejected);
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoToken => "NoToken",
            Self::TokenFile { .. } => "TokenFile",
            Self::Renewed(_) => "Renewed",
        })
    }
}
