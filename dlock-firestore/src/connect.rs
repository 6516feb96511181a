//! The driver, and the other ways to connect.

use crate::call::Service;
use crate::config::{FIRESTORE_CAPABILITIES, Settings};
use crate::store::{FirestoreBackend, FirestoreStore, StoreInner};
use crate::urls::TABLE;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, Purger};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::{Clock, ErrorKind, Result, StoreUrl};
use dlock_http::{AccessToken, CredentialCache};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The driver for `firestore:` URLs.
///
/// # Authentication
///
/// The client reads the file in the parameter `credentials` or in `GOOGLE_APPLICATION_CREDENTIALS`, and then that of
/// `gcloud`. Without a file, it asks Google Cloud's metadata server.
///
/// | login | needs the feature | tested against |
/// |---|---|---|
/// | the key file of a service account | | a check of the signature |
/// | the service account of the machine, or GKE's workload identity | | a mock of the metadata server |
/// | workload identity federation (`external_account`) | `google-credentials` | a mock of the token service |
/// | impersonation (`impersonated_service_account`) | `google-credentials` | a mock of IAM |
/// | `gcloud auth application-default login` | `google-credentials` | its file, and a mock of the token service |
/// | the program's own tokens: `driver_with` | | the simulated server |
///
/// The client renews credentials in the background, and follows `HTTPS_PROXY` and `NO_PROXY`. The crate
/// `dlock-credentials` describes both.
pub fn driver() -> Driver {
    driver_for(None)
}

/// Like [`driver`], but with the program's own tokens: see [`FirestoreStore::connect_with_tokens`]. A URL with
/// `credentials` keeps those, so a move can lead to another account.
pub fn driver_with<F>(fetch: impl Fn() -> F + Send + Sync + 'static) -> Driver
where
    F: Future<Output = Result<AccessToken>> + Send + 'static,
{
    driver_for(Some(Arc::new(move || fetch().boxed())))
}

type Fetch = Arc<dyn Fn() -> BoxFuture<'static, Result<AccessToken>> + Send + Sync>;

fn unless_in(url: &StoreUrl, own: Option<Fetch>) -> Option<Fetch> {
    own.filter(|_| url.param("credentials").is_none())
}

fn driver_for(own: Option<Fetch>) -> Driver {
    let for_init = own.clone();
    Driver::from_table(&TABLE, move |url| {
        let own = own.clone();
        async move {
            let store = FirestoreStore::open(&url, unless_in(&url, own)).await?;
            Ok(Arc::new(FirestoreBackend::with_store(store)) as Arc<dyn LockBackend>)
        }
        .boxed()
    })
    .with_own_thread(true)
    .with_init(move |url| {
        let own = for_init.clone();
        async move { FirestoreStore::init_with(&url, unless_in(&url, own)).await }.boxed()
    })
    .with_changing_credentials(|_| true)
}

impl FirestoreStore {
    /// Connects to the collection named in a `firestore://` URL, and checks that the service supports conditional
    /// writes.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the database does not exist. Also fails if the service rejects the credentials or
    /// does not reply within `op_timeout`.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::open(url, None).await
    }

    /// Like [`FirestoreStore::connect`], but with the program's own OAuth 2.0 access tokens. A background task calls
    /// `fetch` before the last token expires, and after the service has rejected it. `fetch` must not block, and
    /// reports a transient failure as [`ErrorKind::Unavailable`].
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`FirestoreStore::connect`] and of `fetch`.
    pub async fn connect_with_tokens<F>(url: &StoreUrl, fetch: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<AccessToken>> + Send + 'static,
    {
        Self::open(url, Some(Arc::new(move || fetch().boxed()))).await
    }

    async fn open(url: &StoreUrl, own: Option<Fetch>) -> Result<Self> {
        let url = &driver().translate(url)?;
        let tokens = own.map(|fetch| CredentialCache::new(Clock::system(), move |_| fetch().ok_into()));
        let settings = Settings::new(url)?;
        let service = Service::new(&settings, tokens)?;
        let store = Self {
            inner: Arc::new(StoreInner { service, settings, is_checked: AtomicBool::new(false) }),
            purger: Purger::default(),
        };
        store.inner.service.tokens.get(store.default_answer_by()).await?;
        let answer_by = store.default_answer_by();
        // This read fails if the database is missing. Writes return the same error for a missing database and a missing
        // document.
        let name = store.probe_name();
        store.inner.service.pauses.repeat(answer_by, || store.get(&name, answer_by)).await?;
        if url.is_read_only() {
            return Ok(store);
        }
        match store.check_once(answer_by).await {
            // A client that may only read can list locks. Each of its writes tries the check again.
            Err(error) if error.kind() != ErrorKind::Unauthorized => Err(error),
            _ => Ok(Self { inner: store.inner.clone(), purger: Purger::for_url(store, url)? }),
        }
    }

    /// Checks that the collection named in a `firestore://` URL can store locks. Returns a message for `dlock init`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The errors of [`FirestoreStore::connect`].
    pub async fn init(url: &StoreUrl) -> Result<String> {
        Self::init_with(&url.with_prefix_handled(), None).await
    }

    async fn init_with(url: &StoreUrl, own: Option<Fetch>) -> Result<String> {
        let store = Self::open(url, own).await?;
        store.check_once(store.default_answer_by()).await?;
        let Settings { collection, project, .. } = &store.inner.settings;
        Ok(format!("found the collection {collection} of the project {project}"))
    }
}

#[async_trait]
impl Connect for FirestoreStore {
    const CAPABILITIES: Capabilities = FIRESTORE_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
