//! The driver, and the other ways to connect.

use crate::config::COSMOS_CAPABILITIES;
use crate::container::Container;
use crate::credentials::Credentials;
use crate::setup::{check_once, prepare, until_ready};
use crate::store::{CosmosBackend, CosmosStore};
use crate::urls::TABLE;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, Purger};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::{Clock, ErrorKind, Result, StoreUrl};
use dlock_http::{AccessToken, CredentialCache};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use std::sync::Arc;

/// The driver for `cosmos:` URLs.
///
/// # Authentication
///
/// The client uses the first of these:
///
/// | login | needs the feature | tested against |
/// |---|---|---|
/// | an account key: `cosmos://:KEY@account/…` (percent-encoded), or `AZURE_COSMOS_KEY` | | the emulator |
/// | an application: `AZURE_TENANT_ID`, `AZURE_CLIENT_ID` and `AZURE_CLIENT_SECRET` | | a mock of Entra ID |
/// | `AZURE_COSMOS_CONNECTION_STRING` or `AZURE_COSMOS_CONNECTIONSTRING`, if it names the URL's account | | the emulator |
/// | a workload identity (AKS): `AZURE_FEDERATED_TOKEN_FILE` | `azure-credentials` | a mock of Entra ID |
/// | a managed identity (virtual machine, App Service, Container Apps); `AZURE_CLIENT_ID` selects one of several | `azure-credentials` | mocks of their services |
/// | `az login`, `azd auth login` | `azure-credentials` | scripts |
///
/// The client renews credentials in the background, and follows `HTTPS_PROXY` and `NO_PROXY`. The crate
/// `dlock-credentials` describes both. It also names the Azure logins that are not supported.
///
/// To list and show locks, the role `Cosmos DB Built-in Data Reader` is enough.
pub fn driver() -> Driver {
    driver_for(None)
}

/// Like [`driver`], but with the program's own tokens: see [`CosmosStore::connect_with_tokens`]. A URL with a key keeps
/// that key, so a move can lead to another account.
pub fn driver_with<F>(fetch: impl Fn() -> F + Send + Sync + 'static) -> Driver
where
    F: Future<Output = Result<AccessToken>> + Send + 'static,
{
    driver_for(Some(Arc::new(move || fetch().boxed())))
}

type Fetch = Arc<dyn Fn() -> BoxFuture<'static, Result<AccessToken>> + Send + Sync>;

fn unless_in(url: &StoreUrl, own: Option<Fetch>) -> Option<Fetch> {
    own.filter(|_| url.password().is_none())
}

fn driver_for(own: Option<Fetch>) -> Driver {
    let for_init = own.clone();
    let has_provider = own.is_some();
    Driver::from_table(&TABLE, move |url| {
        let own = own.clone();
        async move {
            let store = CosmosStore::open(&url, unless_in(&url, own), url.flag("create")?).await?.0;
            Ok(Arc::new(CosmosBackend::with_store(store)) as Arc<dyn LockBackend>)
        }
        .boxed()
    })
    .with_own_thread(true)
    .with_init(move |url| {
        let own = for_init.clone();
        async move { CosmosStore::init_with(&url, unless_in(&url, own)).await }.boxed()
    })
    .with_changing_credentials(move |url| has_provider || Credentials::come_from_identity(url))
}

impl CosmosStore {
    /// Connects to the container of a `cosmos://` URL. Checks that the service supports conditional writes. Also checks
    /// that the account has a single write region and uses session consistency or stronger.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the container.
    ///
    /// # Errors
    /// Fails if the URL is invalid, the service does not reply within `op_timeout`, the credentials are rejected, or
    /// the container does not exist. With `create=true`, `connect` creates a missing database and container, and
    /// waits up to a minute for the container to become ready.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, None, url.flag("create")?).await?.0)
    }

    /// Like [`CosmosStore::connect`], but with the program's own access tokens for the scope
    /// `https://cosmos.azure.com/.default`. A background task calls `fetch` before the last token expires, and after
    /// the service has rejected it. `fetch` must not block, and reports a transient failure as
    /// [`Unavailable`](dlock_core::ErrorKind::Unavailable).
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`CosmosStore::connect`] and of `fetch`.
    pub async fn connect_with_tokens<F>(url: &StoreUrl, fetch: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<AccessToken>> + Send + 'static,
    {
        Ok(Self::open(url, Some(Arc::new(move || fetch().boxed())), url.flag("create")?).await?.0)
    }

    /// Creates the database and the container named in a `cosmos://` URL if they don't exist yet. Returns the message
    /// that `dlock init` prints.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the container.
    ///
    /// # Errors
    /// The same errors as [`CosmosStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        Self::init_with(&url.with_prefix_handled(), None).await
    }

    async fn init_with(url: &StoreUrl, own: Option<Fetch>) -> Result<String> {
        let (store, is_new) = Self::open(url, own, true).await?;
        let done = if is_new { "created" } else { "found" };
        Ok(format!("{done} the container {}", store.inner.settings.container))
    }

    /// Returns the store, and whether the container is new.
    async fn open(url: &StoreUrl, own: Option<Fetch>, may_create: bool) -> Result<(Self, bool)> {
        let url = &driver().translate(url)?;
        let tokens = own.map(|fetch| CredentialCache::new(Clock::system(), move |_| fetch().ok_into()));
        let container = Container::new(url, tokens.map(Credentials::Application))?;
        let is_new = prepare(&container, may_create).await?;
        let check = || check_once(&container, container.default_answer_by());
        if !url.is_read_only() {
            match if may_create { until_ready(&container, check).await } else { check().await } {
                // A client that may only read can list locks. Each of its writes tries the check again.
                Err(error) if !may_create && error.kind() == ErrorKind::Unauthorized => {}
                checked => checked?,
            }
        }
        let store = Self { inner: Arc::new(container), purger: Purger::default() };
        Ok((Self { inner: store.inner.clone(), purger: Purger::for_url(store, url)? }, is_new))
    }
}

#[async_trait]
impl Connect for CosmosStore {
    const CAPABILITIES: Capabilities = COSMOS_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
