//! [`Config`]: a client's settings as read from a configuration file.

use crate::{LockBackend, Locks, LocksBuilder, Result, StoreUrl};
use std::sync::Arc;
use std::time::Duration;

/// A client's settings as read from a configuration file. Write a plain URL, or a table in which only `url` is required. The other
/// settings override the URL parameters with the same names. Write durations as text, such as `30s`, or as a number of seconds.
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
    /// See [`LocksBuilder::outage`].
    pub outage: Option<Duration>,
    /// See [`LocksBuilder::wait_through_outages`].
    pub wait_through_outages: Option<bool>,
    /// See [`LocksBuilder::local_window`].
    pub local_window: Option<Duration>,
    /// See [`LocksBuilder::label`].
    pub label: Option<String>,
    /// Whether the client and its connections run on a thread of their own: see [`LocksBuilder::own_thread`].
    pub own_thread: Option<bool>,
    /// Whether the client connects only when it is first used, so that a service can start while the store is down. Until it is
    /// connected, each call tries to connect, and returns the error if that fails.
    pub lazy: Option<bool>,
    /// Has no effect.
    #[doc(hidden)]
    pub local_queue: Option<bool>,
    /// Whether the caller has already warned about a slip in `prefix`.
    #[doc(hidden)]
    pub is_prefix_checked: bool,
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
            outage: None,
            wait_through_outages: None,
            local_window: None,
            label: None,
            own_thread: None,
            lazy: None,
            local_queue: None,
            is_prefix_checked: false,
        }
    }

    pub(crate) fn fill_from_url(&mut self) -> Result<()> {
        let url = &self.url;
        self.ttl = self.ttl.or(url.duration("ttl")?);
        self.op_timeout = self.op_timeout.or(url.duration("op_timeout")?);
        self.outage = self.outage.or(url.duration("outage")?);
        self.wait_through_outages = self.wait_through_outages.or(Some(url.flag("wait_through_outages")?));
        self.local_window = self.local_window.or(url.duration("local_window")?);
        self.prefix = self.prefix.take().or_else(|| url.param("prefix").map(str::to_owned));
        self.own_thread = self.own_thread.or(Some(url.flag("own_thread")?));
        self.lazy = self.lazy.or(Some(url.flag("lazy")?));
        self.label = self.label.take().or_else(|| url.param("label").map(str::to_owned));
        Ok(())
    }

    /// The `op_timeout` parameter of a URL, or the default. The `connect` function of a [`Driver`](crate::Driver) must return
    /// within this time.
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
        settings.outage = self.outage;
        settings.wait_through_outages = self.wait_through_outages == Some(true);
        settings.prefix = self.prefix.unwrap_or_default();
        builder
    }
}
