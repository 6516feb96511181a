//! [`ConnectionString`]: reads the settings in one of Azure's connection strings.

use dlock_core::{Error, Result};
use std::fmt;

/// The settings in a connection string, such as `AccountName=shop;AccountKey=…`.
pub struct ConnectionString(Vec<(String, String)>);

impl ConnectionString {
    /// Parses the value of the environment variable `name`.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the text is not a connection string.
    pub fn parse(name: &str, text: &str) -> Result<Self> {
        // `docker --env-file` keeps the quotes around a value.
        let parts = text.trim().trim_matches(['"', '\'']).split(';').filter(|part| !part.trim().is_empty());
        let settings =
            parts.map(|part| part.split_once('=').map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())));
        let wrong =
            || Error::invalid_config(format!("{name} is not a connection string; copy it again from the Azure portal"));
        settings.collect::<Option<_>>().map(Self).ok_or_else(wrong)
    }

    /// The value of a setting. Upper and lower case are the same in `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_empty())
            .map(|(_, value)| &**value)
    }

    /// The first part of the host name in a setting such as `BlobEndpoint=https://shop.blob.core.windows.net`.
    pub fn account_in(&self, name: &str) -> Option<&str> {
        self.get(name)?.split_once("://")?.1.split(['.', ':', '/']).next()
    }
}

impl fmt::Debug for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionString").finish_non_exhaustive()
    }
}
