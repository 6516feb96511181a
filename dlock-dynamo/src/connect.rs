//! The driver, and the other ways to connect.

use crate::client::{client, copy_of, credentials_of, standard_credentials_can_change};
use crate::config::{DYNAMO_CAPABILITIES, Settings};
use crate::store::{DynamoBackend, DynamoStore};
use crate::table::prepare;
use crate::urls::TABLE;
use async_trait::async_trait;
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::config::{ProvideCredentials, SharedCredentialsProvider};
use dlock_core::__private::Risk;
use dlock_core::backend::record::{Connect, Purger};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::{Result, StoreUrl};
use futures_util::FutureExt;
use std::sync::Arc;

/// The driver for `dynamodb:` URLs.
///
/// For a table of another account, write `dynamodb://arn:aws:dynamodb:REGION:ACCOUNT:table/NAME`.
///
/// Like the AWS SDK, the client follows `AWS_ENDPOINT_URL`, `AWS_ENDPOINT_URL_DYNAMODB`, `AWS_USE_FIPS_ENDPOINT` and
/// `AWS_USE_DUALSTACK_ENDPOINT`. With `aws-credentials`, a profile can select the endpoint too. A compatible server
/// must send the `Date` header.
///
/// # Authentication
///
/// | login | needs the feature | tested against |
/// |---|---|---|
/// | `dynamodb://KEY:SECRET@table` | | the emulator |
/// | `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN` | | a mock |
/// | a profile with keys or `credential_process` | `aws-credentials` | files and a script |
/// | `aws login`, `aws sso login` | `aws-credentials` | their cache files, and a mock of the SSO portal |
/// | a web identity (EKS, GitHub Actions) | `aws-credentials` | a mock of STS |
/// | the role of a container (ECS, EKS Pod Identity) or an instance | `aws-credentials` | mocks of their services |
/// | the program's own: `driver_with_credentials`, `driver_with` | | the emulator |
///
/// The client renews credentials in the background, and follows `HTTPS_PROXY` and `NO_PROXY`. The crate
/// `dlock-credentials` describes both.
///
/// A table with your own KMS key needs `kms:Decrypt`. To limit a role to `prefix=billing`, allow `billing/*` in
/// `dynamodb:LeadingKeys`, and put the prefix into the URL or the `Config`. Such a role can't list locks or jobs, and
/// can't purge.
pub fn driver() -> Driver {
    driver_for(None)
}

/// Like [`driver`], but with the program's own client: see [`DynamoStore::connect_with_client`]. A URL with a key keeps
/// that key, so a move can lead to another account.
///
/// The client's connections may depend on your runtime, so `own_thread` does not protect the locks while that runtime
/// is blocked.
pub fn driver_with(client: Client) -> Driver {
    driver_for(Some(Own::Client(client)))
}

/// Like [`driver`], but with the program's own credentials: see [`DynamoStore::connect_with_credentials`]. A URL with a
/// key keeps that key.
pub fn driver_with_credentials(provider: impl ProvideCredentials + 'static) -> Driver {
    driver_for(Some(Own::Credentials(SharedCredentialsProvider::new(provider))))
}

/// What the program brings.
#[derive(Clone)]
enum Own {
    Client(Client),
    Credentials(SharedCredentialsProvider),
}

fn with_key_of(url: &StoreUrl, own: Option<Own>) -> Result<Option<Own>> {
    let Some(key) = credentials_of(url)? else { return Ok(own) };
    let Some(Own::Client(own)) = own else { return Ok(None) };
    Ok(Some(Own::Client(Client::from_conf(own.config().to_builder().credentials_provider(key).build()))))
}

fn driver_for(own: Option<Own>) -> Driver {
    let for_init = own.clone();
    let has_provider = own.is_some();
    let has_own_connections = !matches!(own, Some(Own::Client(_)));
    Driver::from_table(&TABLE, move |url| {
        let own = own.clone();
        async move {
            let store = DynamoStore::open(&url, with_key_of(&url, own)?, false).await?.0;
            Ok(Arc::new(DynamoBackend::with_store(store)) as Arc<dyn LockBackend>)
        }
        .boxed()
    })
    .with_own_thread(has_own_connections)
    .with_init(move |url| {
        let own = for_init.clone();
        async move { DynamoStore::init_with(&url, with_key_of(&url, own)?).await }.boxed()
    })
    .with_changing_credentials(move |_| has_provider || standard_credentials_can_change())
}

impl DynamoStore {
    /// Connects to the table named in a `dynamodb://` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the table does not exist. Also fails if the service rejects the credentials or
    /// does not reply within `op_timeout`. With `create=true`, `connect` creates the table if it is missing, and
    /// waits up to a minute for it to become ready.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, None, false).await?.0)
    }

    /// Like [`DynamoStore::connect`], but with the program's own credentials. A background task asks `provider` five
    /// minutes before they expire, and after the service has rejected them.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`].
    pub async fn connect_with_credentials(url: &StoreUrl, provider: impl ProvideCredentials + 'static) -> Result<Self> {
        Ok(Self::open(url, Some(Own::Credentials(SharedCredentialsProvider::new(provider))), false).await?.0)
    }

    /// Like [`DynamoStore::connect`], but with the configuration of the program's own client, except for its retries
    /// and timeouts. The URL's `region` and `endpoint` override the client's.
    ///
    /// The SDK fetches such a client's credentials inside a request. If they expire, prefer
    /// [`DynamoStore::connect_with_credentials`], because a slow fetch can cost a holder its lock.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`].
    pub async fn connect_with_client(url: &StoreUrl, client: &Client) -> Result<Self> {
        Ok(Self::open(url, Some(Own::Client(client.clone())), false).await?.0)
    }

    /// Creates the table named in a `dynamodb://` URL, unless it already exists. Returns the message that `dlock init`
    /// prints. With `allow_two_holders=regions`, also makes the URL's region the region of the table's locks.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the service may still create the table.
    ///
    /// # Errors
    /// The same errors as [`DynamoStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        Self::init_with(&url.with_prefix_handled(), None).await
    }

    async fn init_with(url: &StoreUrl, own: Option<Own>) -> Result<String> {
        let (store, is_new) = Self::open(url, own, true).await?;
        let done = if is_new { "created" } else { "found" };
        let done = format!("{done} the table {}", store.inner.settings.table);
        if !Risk::Regions.accepted_by(url)? {
            return Ok(done);
        }
        store.store_region(store.default_answer_by()).await?;
        Ok(format!("{done}, whose locks are now in the region {}", store.region()))
    }

    /// Returns the store, and whether the table is new.
    async fn open(url: &StoreUrl, own: Option<Own>, is_init: bool) -> Result<(Self, bool)> {
        let url = &driver().translate(url)?;
        let mut settings = Settings::new(url)?;
        settings.create |= is_init;
        let (client, requester) = match own {
            None => client(url, &settings, None).await?,
            Some(Own::Credentials(provider)) => client(url, &settings, Some(provider)).await?,
            Some(Own::Client(own)) => copy_of(&own, &settings),
        };
        let prepared = prepare(&client, &requester, &settings).await?;
        let store = Self::new(client, requester, settings);
        store.check_region(prepared.region.as_ref(), store.default_answer_by()).await?;
        Ok((Self { inner: store.inner.clone(), purger: Purger::for_url(store, url)? }, prepared.is_new))
    }
}

#[async_trait]
impl Connect for DynamoStore {
    const CAPABILITIES: Capabilities = DYNAMO_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
