//! The settings in a `cosmos:` URL.

use dlock_core::backend::Capabilities;
use dlock_core::backend::record::{Polling, Purger};
use dlock_core::{Config, Error, ErrorKind, Result, StoreUrl};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) account: String,
    pub(crate) database: String,
    pub(crate) container: String,
    /// The address of the service, without a path.
    pub(crate) endpoint: String,
    pub(crate) polling: Polling,
    pub(crate) op_timeout: Duration,
}

/// How waiters poll by default. Azure bills each poll as a read. The gateway's `Date` header may be a second old.
pub(crate) const POLLING: Polling = Polling {
    interval: Duration::from_millis(500),
    clock_margin: Duration::from_secs(2),
    granularity: Duration::from_millis(2_500),
};

/// The capabilities of this backend with the default settings.
pub const COSMOS_CAPABILITIES: Capabilities = POLLING.capabilities();

impl Settings {
    pub(crate) fn new(url: &StoreUrl) -> Result<Self> {
        Purger::after_of(url)?;
        let wrong = |message: &str| Err(Error::new(ErrorKind::InvalidConfig, message.to_owned()));
        let [account] = url.hosts() else {
            return wrong("a Cosmos DB URL must name one account; write cosmos://account/database/container");
        };
        if account.port.is_some() || account.name.contains('.') {
            return wrong(
                "a Cosmos DB URL must name an account and not a host; add your own server as endpoint=http://host:port",
            );
        }
        let is_name =
            |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
        let names = url.path().trim_matches('/').split_once('/');
        let Some((database, container)) = names.filter(|(database, container)| is_name(database) && is_name(container))
        else {
            return wrong(
                "a Cosmos DB URL must name one database and one container, with letters, digits, underscores, dots \
                 and hyphens; write cosmos://account/database/container",
            );
        };
        let connection = crate::credentials::connection_string(url, dlock_credentials::variable).ok().flatten();
        let endpoint = url.param("endpoint").or_else(|| connection.as_ref()?.get("AccountEndpoint"));
        // A connection string may name the dedicated gateway, whose cache is not wanted. So use its address only for
        // other clouds.
        let endpoint = endpoint.filter(|endpoint| url.param("endpoint").is_some() || !endpoint.contains(".azure.com"));
        let endpoint = endpoint.map(|endpoint| endpoint.trim_end_matches('/').to_owned());
        let endpoint = endpoint.unwrap_or_else(|| format!("https://{}.documents.azure.com", account.name));
        if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
            return wrong("the parameter endpoint must begin with http:// or https://");
        }
        if endpoint.to_ascii_lowercase().contains(".sqlx.cosmos.") {
            return wrong(
                "the parameter endpoint names the dedicated gateway, whose cache would return outdated locks; remove \
                 the parameter",
            );
        }
        Ok(Self {
            account: account.name.clone(),
            database: database.to_owned(),
            container: container.to_owned(),
            endpoint,
            polling: POLLING.with_url(url)?,
            op_timeout: Config::op_timeout_of(url)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_that_lags_by_a_second_is_not_a_clock_jump() {
        let now = dlock_core::Clock::system().now();
        let reading = POLLING.reading(std::time::UNIX_EPOCH + Duration::from_secs(10), now, now).unwrap();
        // The gateway may send the date 10 s until its clock reaches 12 s.
        assert!(Duration::from_micros(reading.at.0) + reading.granularity >= Duration::from_secs(12));
    }

    #[test]
    fn wrong_settings_are_reported() {
        for (url, word) in [
            ("cosmos:locks", "name one account"),
            ("cosmos://a,b/jobs/locks", "name one account"),
            ("cosmos://shop:8081/jobs/locks", "endpoint="),
            ("cosmos://shop.documents.azure.com/jobs/locks", "endpoint="),
            ("cosmos://shop/locks", "one database and one container"),
            ("cosmos://shop/jobs/", "one database and one container"),
            ("cosmos://shop/jobs/locks/other", "one database and one container"),
            ("cosmos://shop/jobs/locks?endpoint=https://shop.sqlx.cosmos.azure.com/", "dedicated gateway"),
            ("cosmos://shop/jobs/locks?endpoint=localhost:8081", "must begin with http"),
            ("cosmos://shop/jobs/locks?clock_margin=1s", "2s to 1h"),
        ] {
            let error = Settings::new(&url.parse().unwrap()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(error.to_string().contains(word), "{url}: {error}");
        }
    }
}
