//! [`Registry`]: the backends that a program can connect to.

use super::cause::without_doubtful_parts;
use super::config::Config;
use super::{clean, schemes};
use crate::client::lazy::LazyBackend;
use crate::client::runtime::ClientRuntime;
use crate::memory::Memory;
use crate::moving::{self, backend::MovingBackend, offset::OffsetBackend};
use crate::{Error, ErrorKind, LockBackend, Locks, Result, StoreUrl};
use futures_util::FutureExt;
use std::sync::Arc;

pub use super::driver::Driver;

/// The backends that a program can connect to, selected by URL scheme.
#[derive(Clone, Debug)]
pub struct Registry {
    drivers: Vec<Driver>,
    missing: Vec<(&'static [&'static str], &'static str)>,
}

impl Default for Registry {
    fn default() -> Self {
        Self::new()
    }
}

impl Registry {
    /// Creates a registry with only the in-memory backend. All clients in this process with the URL `memory:` share one store. A
    /// URL such as `memory:name` selects a separate store.
    pub fn new() -> Self {
        let memory = Driver::new("memory", &["memory"], &[], |url| {
            let connected = if url.hosts().is_empty() {
                Ok(Arc::new(Memory::named(url.path())) as Arc<dyn LockBackend>)
            } else {
                Err(Error::new(ErrorKind::InvalidConfig, "a memory URL has no host; write memory: or memory:name"))
            };
            std::future::ready(connected).boxed()
        });
        Self { drivers: vec![memory], missing: Vec::new() }
    }

    /// Adds a backend, replacing any earlier backend with the same scheme.
    #[must_use]
    pub fn with(mut self, driver: Driver) -> Self {
        self.drivers.insert(0, driver);
        self
    }

    /// Registers an error message for the `schemes` of a backend that was not compiled in. The message asks the user to
    /// enable the cargo feature `feature`.
    #[must_use]
    pub fn with_missing(mut self, schemes: &'static [&'static str], feature: &'static str) -> Self {
        self.missing.push((schemes, feature));
        self
    }

    /// Creates a client from a URL.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Registry::connect_with`].
    pub async fn connect(&self, url: &str) -> Result<Locks> {
        self.connect_with(&Config::new(url.parse()?)).await
    }

    /// Creates a client from a configuration.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidConfig`]: a setting is invalid or unknown.
    /// - [`ErrorKind::Unsupported`]: no backend supports the URL's scheme.
    /// - [`ErrorKind::Unavailable`], [`ErrorKind::Unauthorized`]: the store can't be reached or denies access.
    pub async fn connect_with(&self, config: &Config) -> Result<Locks> {
        self.connect_on(None, config).await
    }

    /// `own_thread` is the client's runtime, if the caller has already started one for it.
    pub(crate) async fn connect_on(&self, own_thread: Option<ClientRuntime>, config: &Config) -> Result<Locks> {
        let mut settings = config.clone();
        settings.fill_from_url().map_err(|error| without_doubtful_parts(error, &config.url))?;
        if let Some(op_timeout) = settings.op_timeout {
            settings.url.set_param("op_timeout", humantime::format_duration(op_timeout).to_string());
        }
        // These stores test their rights while they connect, and a policy may limit the rights to the prefix.
        let tests_rights =
            ["dynamodb", "s3", "gs", "az"].contains(&super::schemes::canonical(settings.url.scheme()).as_str());
        if let Some(prefix) = settings.prefix.clone().filter(|_| tests_rights) {
            settings.url.set_param("prefix", prefix);
        }
        let runtime = match own_thread {
            Some(runtime) => runtime,
            None if settings.own_thread == Some(true) => ClientRuntime::own_thread()?,
            None => ClientRuntime::current()?,
        };
        let connect = {
            let (registry, url, runtime) = (self.clone(), settings.url.clone(), runtime.clone());
            move || {
                let (registry, url) = (registry.clone(), url.clone());
                runtime.run(async move { registry.connect_backend(&url).await }).boxed()
            }
        };
        let mut lazy = None;
        let backend: Arc<dyn LockBackend> = if settings.lazy == Some(true) {
            Arc::new(lazy.insert(LazyBackend::new(self.name_of(&settings.url)?, connect)).clone())
        } else if settings.own_thread == Some(true) {
            connect().await?
        } else {
            self.connect_backend(&settings.url).await?
        };
        settings.builder(backend).build_on(runtime, lazy).map_err(|error| without_doubtful_parts(error, &config.url))
    }

    /// The drivers, in the order in which they are asked for a URL.
    pub fn drivers(&self) -> &[Driver] {
        &self.drivers
    }

    /// Connects to a store without creating a client.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Registry::connect_with`].
    pub async fn connect_backend(&self, url: &StoreUrl) -> Result<Arc<dyn LockBackend>> {
        match url.stores_of_move() {
            Some(stores) => Ok(Arc::new(Box::pin(MovingBackend::connect(self, url, stores)).await?)),
            None => self.connect_store(url).await,
        }
    }

    /// Connects to a single store.
    pub(crate) async fn connect_store(&self, url: &StoreUrl) -> Result<Arc<dyn LockBackend>> {
        let offset = url.token_offset()?;
        let (driver, url) = self.resolve(url)?;
        let backend = driver.explain("connect", &url, (driver.connect)(url.clone())).await?;
        Ok(OffsetBackend::wrap(backend, offset))
    }

    /// Checks a URL without connecting, and returns the name of its backend.
    fn name_of(&self, url: &StoreUrl) -> Result<&'static str> {
        match url.stores_of_move() {
            Some([old, new]) => self.name_of(&old).and(self.name_of(&new)).map(|_| moving::backend::NAME),
            None => url.token_offset().and(self.resolve(url)).map(|(driver, _)| driver.name()),
        }
    }

    /// Prepares a store as `dlock init` does, for example by creating a table. Returns a message describing what was done, or
    /// `None` if the store needs no preparation.
    ///
    /// # Cancel safety
    /// If the future is dropped, the setup of the store may be incomplete. Call `init` again.
    ///
    /// # Errors
    /// The same errors as [`Registry::connect_with`].
    pub async fn init(&self, url: &StoreUrl) -> Result<Option<String>> {
        let Some([old, new]) = url.stores_of_move() else { return self.init_store(url).await };
        let old = self.init_store(&old).await.map_err(|error| error.in_store("old"))?;
        let new = self.init_store(&new).await.map_err(|error| error.in_store("new"))?;
        Ok(old.into_iter().chain(new).reduce(|old, new| format!("{old}\n{new}")))
    }

    async fn init_store(&self, url: &StoreUrl) -> Result<Option<String>> {
        let (driver, url) = self.resolve(url)?;
        let Some(init) = &driver.init else { return Ok(None) };
        driver.explain("init", &url, init(url.clone())).await.map(Some)
    }

    /// Finds the driver for a URL, and translates the URL for it. Fails if the URL has an unknown scheme or parameter.
    fn resolve(&self, url: &StoreUrl) -> Result<(&Driver, StoreUrl)> {
        let url = &url.without_token_offset();
        let find = |scheme: &str| self.drivers.iter().find(|driver| driver.schemes.contains(&scheme));
        let driver = find(url.scheme()).or_else(|| find(&schemes::canonical(url.scheme())));
        let driver = driver.ok_or_else(|| Error::new(ErrorKind::Unsupported, self.why_no_driver(url)))?;
        let translated = driver.translate_for_registry(url).and_then(|translated| {
            driver.check_parameters(url, &translated)?;
            Ok(translated)
        });
        let translated = translated.map_err(|error| without_doubtful_parts(error, url))?;
        translated.check_folder()?;
        Ok((driver, translated))
    }

    fn why_no_driver(&self, url: &StoreUrl) -> String {
        let scheme = url.scheme();
        let family = schemes::family(scheme);
        let is_missing = |schemes: &[&str]| schemes.contains(&scheme) || schemes.contains(&family.as_str());
        if let Some((_, feature)) = self.missing.iter().find(|(schemes, _)| is_missing(schemes)) {
            return format!("{scheme} URLs need the cargo feature {feature:?}; enable it and build the program again");
        }
        if let Some(advice) = schemes::advice(scheme) {
            return format!("no backend is known for {scheme} URLs; {advice}");
        }
        let known = self.drivers.iter().flat_map(|driver| driver.schemes).copied();
        let list = known.clone().collect::<Vec<_>>().join(", ");
        if url.spelling.has_authority || url.path().is_empty() || schemes::mistyped(scheme, known.clone()).is_some() {
            let hint = schemes::nearest(scheme, known);
            let hint = hint.map_or(String::new(), |name| format!("write {name}: if you mean that, or "));
            return format!("no backend is known for {scheme} URLs; {hint}use one of {list}");
        }
        // The text before the colon may be a host, a user or a token.
        let port = url.path().split(['/', ',']).next().unwrap_or_default();
        if port.parse::<u16>().is_ok() {
            clean::missing_scheme(port)
        } else if url.path().contains("@tcp(") || url.path().contains("@unix(") {
            "the store URL is in the notation of Go's MySQL driver; write mysql://user:password@host:port/database"
                .to_owned()
        } else {
            format!("the store URL does not begin with a known scheme; use one of {list}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::BoxFuture;

    fn fail<T: Send + 'static>(_: StoreUrl) -> BoxFuture<'static, Result<T>> {
        std::future::ready(Err(Error::new(ErrorKind::Unavailable, "the server db is down"))).boxed()
    }

    #[tokio::test]
    async fn failed_connect_and_init_name_the_hosts_but_not_the_credentials() {
        let registry = Registry::new().with(Driver::new("test", &["test"], &[], fail).with_init(fail));
        for (url, operation) in [
            ("test://app:hunter2@a:1,b:2/path", "connect to a:1,b:2"),
            ("test://serve", "connect to serve"),
            ("test://db", "connect"),
            ("test:path", "connect"),
            ("test://app:123/hunter2@a", "connect"),
        ] {
            let error = registry.connect(url).await.unwrap_err();
            assert_eq!(error.to_string(), format!("test: could not {operation}: the server db is down"));
        }
        let error = registry.init(&"test://app:hunter2@a:1".parse().unwrap()).await.unwrap_err();
        assert_eq!(error.to_string(), "test: could not init on a:1: the server db is down");
    }
}
