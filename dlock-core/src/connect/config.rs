//! [`Config`]: a client's settings as read from a configuration file.

use crate::api::locks::checked_in_flight;
use crate::{LockBackend, Locks, LocksBuilder, Result, StoreUrl};
use std::sync::Arc;
use std::time::Duration;

/// A client's settings as read from a configuration file. Write a plain URL, or a table in which only `url` is
/// required. The other settings override the URL parameters with the same names. Write durations as text, such as
/// `30s`, or as a number of seconds.
///
/// ```
/// # use dlock_core as dlocks;
/// use dlocks::Config;
/// let config: Config = serde_json::from_str(r#"{ "url": "memory:", "prefix": "billing", "ttl": "10s" }"#)?;
/// assert_eq!(config.ttl.unwrap().as_secs(), 10);
/// assert!(serde_json::from_str::<Config>(r#"{ "url": "memory:", "tll": "10s" }"#).is_err());
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The URL of the store.
    pub url: StoreUrl,
    /// See [`LocksBuilder::prefix`].
    pub prefix: Option<String>,
    /// See [`LocksBuilder::ttl`].
    pub ttl: Option<Duration>,
    /// See [`LocksBuilder::op_timeout`].
    pub op_timeout: Option<Duration>,
    /// See [`LocksBuilder::in_flight`].
    pub in_flight: Option<usize>,
    /// See [`LocksBuilder::outage`].
    pub outage: Option<Duration>,
    /// See [`LocksBuilder::wait_through_outages`].
    pub wait_through_outages: Option<bool>,
    /// See [`LocksBuilder::local_window`].
    pub local_window: Option<Duration>,
    /// See [`LocksBuilder::label`].
    pub label: Option<String>,
    /// Whether the client and its connections run on a [thread of their own](Locks#threads). By default, they do if the
    /// store's [driver allows it](crate::backend::Driver::with_own_thread).
    pub own_thread: Option<bool>,
    /// Whether the client connects only when it is first used, so that a service can start while the store is down.
    /// Until it is connected, each call tries to connect, and returns the error if that fails.
    pub lazy: Option<bool>,
    /// Whether the caller has already warned about a slip in `prefix`.
    #[doc(hidden)]
    pub is_prefix_checked: bool,
    /// Whether connecting leaves a store's pause to the calls, as it does for a lazy client.
    #[doc(hidden)]
    pub leaves_pause_to_calls: bool,
}

impl Config {
    /// The parameters that are allowed in every URL.
    pub const PARAMETERS: &[&str] = crate::url::CLIENT_PARAMETERS;

    /// A configuration with only a URL.
    pub fn new(url: StoreUrl) -> Self {
        Self {
            url,
            prefix: None,
            ttl: None,
            op_timeout: None,
            in_flight: None,
            outage: None,
            wait_through_outages: None,
            local_window: None,
            label: None,
            own_thread: None,
            lazy: None,
            is_prefix_checked: false,
            leaves_pause_to_calls: false,
        }
    }

    pub(crate) fn fill_from_url(&mut self) -> Result<()> {
        let url = &self.url;
        self.ttl = self.ttl.or(url.duration("ttl")?);
        self.op_timeout = self.op_timeout.or(url.duration("op_timeout")?);
        let not_a_number = |_| url.bad_param("in_flight", "write a whole number from 1 to 10000");
        let in_flight = url.param("in_flight").map(|text| text.trim().parse().map_err(not_a_number)).transpose()?;
        self.in_flight = self.in_flight.or(in_flight).map(checked_in_flight).transpose()?;
        self.outage = self.outage.or(url.duration("outage")?);
        self.wait_through_outages = self.wait_through_outages.or(Some(url.flag("wait_through_outages")?));
        self.local_window = self.local_window.or(url.duration("local_window")?);
        self.prefix = self.prefix.take().or_else(|| url.param("prefix").map(str::to_owned));
        if url.param("own_thread").is_some() {
            self.own_thread = self.own_thread.or(Some(url.flag("own_thread")?));
        }
        self.lazy = self.lazy.or(Some(url.flag("lazy")?));
        self.label = self.label.take().or_else(|| url.param("label").map(str::to_owned));
        Ok(())
    }

    /// The `op_timeout` parameter of a URL, or the default. The `connect` function of a [`Driver`](crate::backend::Driver) must
    /// return within this time.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) if the value of the URL parameter is invalid.
    pub fn op_timeout_of(url: &StoreUrl) -> Result<Duration> {
        url.op_timeout()
    }

    pub(crate) fn builder(self, backend: Arc<dyn LockBackend>) -> LocksBuilder {
        let mut builder = Locks::builder(backend);
        if let Some(label) = self.label {
            builder = builder.label(label);
        }
        let settings = &mut builder.settings;
        settings.ttl = self.ttl.unwrap_or(settings.ttl);
        settings.op_timeout = self.op_timeout.unwrap_or(settings.op_timeout);
        settings.local_window = self.local_window.unwrap_or(settings.local_window);
        settings.in_flight = self.in_flight;
        settings.outage = self.outage;
        settings.wait_through_outages = self.wait_through_outages == Some(true);
        settings.prefix = self.prefix.unwrap_or_default();
        builder
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ErrorKind, Registry};

    async fn in_flight(json: &str) -> Result<Option<usize>> {
        let config: Config = serde_json::from_str(json).unwrap();
        Ok(Registry::new().connect_with(&config).await?.0.store.settings.in_flight)
    }

    #[tokio::test]
    async fn in_flight_comes_from_the_url_or_from_the_table() {
        for (json, expected) in [
            (r#""memory:""#, None),
            (r#""memory:?in_flight=1""#, Some(1)),
            (r#""memory:?in_flight=10000&lazy""#, Some(10_000)),
            (r#"{ "url": "memory:?in_flight=1", "in_flight": 64 }"#, Some(64)),
            (r#"{ "url": "memory:", "in_flight": "64" }"#, Some(64)),
        ] {
            assert_eq!(in_flight(json).await.unwrap(), expected, "{json}");
        }
    }

    #[tokio::test]
    async fn wrong_in_flight_is_refused_with_its_range() {
        for value in ["0", "10001", "-1", "1.5", "many", ""] {
            let error = in_flight(&format!(r#""memory:?in_flight={value}""#)).await.unwrap_err();
            let text = error.to_string();
            assert!(text.contains("in_flight") && text.contains("1 to 10000"), "{text}");
            assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        }
        assert!(Locks::builder(Arc::new(crate::memory::Memory::new())).in_flight(0).build().is_err());
    }
}
