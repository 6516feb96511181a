//! [`Credentials`]: the user and the password for one connection.

use dlock_core::backend::input::Secret;
use dlock_core::{Error, ErrorKind, Result};
use futures_util::future::BoxFuture;
use redis::RedisConnectionInfo;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

/// The user and the password for one connection. The function that you pass to
/// [`RedisBuilder::credentials`](crate::RedisBuilder::credentials) returns this value. `Debug` hides the password.
#[derive(Clone)]
#[non_exhaustive]
pub struct Credentials {
    username: Option<String>,
    password: String,
}

impl Credentials {
    /// A password or an access token for the user in the URL or in the client's settings.
    pub fn new(password: impl Into<String>) -> Self {
        Self { username: None, password: password.into() }
    }

    /// Logs in as another user.
    #[must_use]
    pub fn with_username(mut self, username: impl Into<String>) -> Self {
        self.username = Some(username.into());
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

pub(crate) type Provider =
    dyn Fn() -> BoxFuture<'static, Result<Credentials, Box<dyn StdError + Send + Sync>>> + Send + Sync;

/// Where the password of a new connection comes from.
#[derive(Clone)]
pub(crate) enum Login {
    /// The connection settings have the password, or the server needs none.
    InSettings,
    Fixed(Credentials),
    Secret(Secret),
    Provider(Arc<Provider>),
}

impl Login {
    /// Whether a later connection may get another password.
    pub(crate) fn can_change(&self) -> bool {
        match self {
            Self::InSettings | Self::Fixed(_) => false,
            Self::Secret(secret) => secret.can_change(),
            Self::Provider(_) => true,
        }
    }

    /// Adds the current credentials to the settings of a connection.
    pub(crate) async fn apply(&self, settings: RedisConnectionInfo) -> Result<RedisConnectionInfo> {
        let Credentials { username, password } = match self {
            Self::InSettings => return Ok(settings),
            Self::Fixed(credentials) => credentials.clone(),
            Self::Secret(secret) => Credentials::new(secret.read()?),
            Self::Provider(provider) => provider().await.map_err(|error| {
                Error::new(ErrorKind::Unavailable, "the program's credentials provider failed").with_source(error)
            })?,
        };
        let settings = settings.set_password(password);
        Ok(match username {
            Some(username) => settings.set_username(username),
            None => settings,
        })
    }
}
