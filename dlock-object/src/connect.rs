//! The driver, and the other ways to connect.

use crate::bucket::{OpenedBucket, create};
use crate::config::{OBJECT_CAPABILITIES, Provider, Settings};
use crate::connector::Connector;
use crate::credentials::{ObjectCredentials, uses_secret_of_environment};
use crate::probe::probe;
use crate::requester::Requester;
use crate::store::{ObjectBackend, ObjectRecordStore, StoreInner};
use crate::urls::TABLE;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, Purger};
use dlock_core::backend::{Capabilities, Driver, LockBackend};
use dlock_core::{Clock, Error, ErrorKind, Result, StoreUrl};
use futures_util::FutureExt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::OnceCell;

/// The driver for `s3:`, `gs:` and `az:` URLs.
///
/// Without `endpoint`, S3 follows `AWS_ENDPOINT_URL`, `AWS_ENDPOINT_URL_S3`, `AWS_USE_FIPS_ENDPOINT` and
/// `AWS_USE_DUALSTACK_ENDPOINT`, and with `aws-credentials` also the profile. Google Cloud Storage follows
/// `STORAGE_EMULATOR_HOST`.
///
/// # Authentication
///
/// | store | login | needs the feature | tested against |
/// |---|---|---|---|
/// | S3 | `s3://KEY:SECRET@bucket`, or `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN` | | MinIO (the URL), a mock |
/// | S3 | a web identity, or the role of a container or an instance | | mocks of their services, with `aws-credentials` |
/// | S3 | a profile with keys or `credential_process`, `aws login`, `aws sso login` | `aws-credentials` | files, a script, and a mock of the SSO portal |
/// | Google | the key of a service account in `GOOGLE_APPLICATION_CREDENTIALS` | | a mock |
/// | Google | the service account of the machine, or GKE's workload identity | | a mock of the metadata server |
/// | Google | `gcloud auth application-default login` | | a mock of the token service, with `google-credentials` |
/// | Google | workload identity federation, impersonation | `google-credentials` | mocks of the token service and IAM |
/// | Azure | `az://ACCOUNT:KEY@container`, `AZURE_STORAGE_KEY` or `AZURE_STORAGE_SAS_TOKEN` | | Azurite (the URL) |
/// | Azure | `AZURE_STORAGE_CONNECTION_STRING`, unless it names another account | | a mock |
/// | Azure | `AZURE_TENANT_ID` and `AZURE_CLIENT_ID`, with a secret or a workload identity | | a mock of Entra ID |
/// | Azure | a managed identity | | mocks of its services, with `azure-credentials` |
/// | Azure | `az login`, `azd auth login` | `azure-credentials`, or `AZURE_USE_AZURE_CLI=true` for `az` | scripts |
/// | all | the program's own: `driver_with` | | mocks |
///
/// The client renews credentials in the background, and follows `HTTPS_PROXY` and `NO_PROXY`. The crate
/// `dlock-credentials` describes both. It also names the Azure logins that are not supported.
///
/// # Permissions
///
/// | store | to lock | to list and show locks | for `dlock init`, also |
/// |---|---|---|---|
/// | S3 | `s3:GetObject`, `s3:PutObject` and `s3:ListBucket` | `s3:GetObject` and `s3:ListBucket` | `s3:CreateBucket` |
/// | S3 with a KMS key | also `kms:GenerateDataKey` and `kms:Decrypt` | also `kms:Decrypt` | |
/// | Google | `roles/storage.objectUser` | `roles/storage.objectViewer` | `storage.buckets.create` |
/// | Azure | `Storage Blob Data Contributor` | `Storage Blob Data Reader` | the same role on the account |
///
/// You can limit these permissions to the folder. With `prefix=billing` in the URL or the `Config`, the client uses
/// only objects whose names begin with `folder/billing%2F`. `purge_after` also needs `s3:DeleteObject`, or in a SAS the
/// permission to delete.
pub fn driver() -> Driver {
    driver_for(None)
}

/// Like [`driver`], but with the program's own credentials. They don't apply to a URL with a key, or of another cloud,
/// so a move can lead to another account.
pub fn driver_with(credentials: ObjectCredentials) -> Driver {
    driver_for(Some(credentials))
}

fn fitting(url: &StoreUrl, own: Option<ObjectCredentials>) -> Option<ObjectCredentials> {
    own.filter(|own| own.scheme() == url.scheme() && url.password().is_none())
}

fn driver_for(own: Option<ObjectCredentials>) -> Driver {
    let for_init = own.clone();
    let provided_scheme = own.as_ref().map(ObjectCredentials::scheme);
    Driver::from_table(&TABLE, move |url| {
        let own = own.clone();
        async move {
            let store = ObjectRecordStore::open(&url, fitting(&url, own), url.flag("create")?).await?.0;
            Ok(Arc::new(ObjectBackend::with_store(store)) as Arc<dyn LockBackend>)
        }
        .boxed()
    })
    .with_own_thread(true)
    .with_init(move |url| {
        let own = for_init.clone();
        async move { ObjectRecordStore::init_with(&url, fitting(&url, own)).await }.boxed()
    })
    .with_changing_credentials(move |url| provided_scheme == Some(url.scheme()) || !uses_secret_of_environment(url))
    .with_tls_aliases()
}

impl ObjectRecordStore {
    /// Connects to the bucket named in an `s3://`, `gs://` or `az://` URL, and checks that the store supports
    /// conditional writes.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is wrong, if there are no credentials, if the store does not reply within `op_timeout`, or if
    /// the bucket does not exist. If the store does not support conditional writes, the error is
    /// [`ErrorKind::Unsupported`].
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Ok(Self::open(url, None, url.flag("create")?).await?.0)
    }

    /// Like [`ObjectRecordStore::connect`], but with the program's own credentials.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`ObjectRecordStore::connect`]. Also fails if `credentials` are for another cloud than the
    /// URL.
    pub async fn connect_with_credentials(url: &StoreUrl, credentials: ObjectCredentials) -> Result<Self> {
        Ok(Self::open(url, Some(credentials), url.flag("create")?).await?.0)
    }

    /// Creates the bucket named in the URL if it does not exist. Returns a message for `dlock init`.
    ///
    /// # Cancel safety
    /// Cancel-safe. If the future is dropped, the bucket may or may not have been created.
    ///
    /// # Errors
    /// The same errors as [`ObjectRecordStore::connect`] with `create=true`.
    pub async fn init(url: &StoreUrl) -> Result<String> {
        Self::init_with(&url.with_prefix_handled(), None).await
    }

    async fn init_with(url: &StoreUrl, own: Option<ObjectCredentials>) -> Result<String> {
        let (store, is_new) = Self::open(url, own, true).await?;
        store.check_once(store.default_answer_by()).await?;
        let done = if is_new { "created" } else { "found" };
        Ok(format!("{done} {}, which honours conditional writes", store.inner.bucket_description))
    }

    /// Returns the store, and whether the bucket is new.
    async fn open(url: &StoreUrl, given: Option<ObjectCredentials>, may_create: bool) -> Result<(Self, bool)> {
        let url = &driver().translate(url)?;
        let settings = Settings::new(url)?;
        let connector = Connector::new(&settings)?;
        let opened = Box::pin(open(url, &settings, connector.clone(), given)).await?;
        let credentials = opened.credentials.clone();
        let requester = Requester { clock: Clock::default(), connector, credentials, provider: settings.provider };
        let mut is_new = false;
        let is_checked = match probe(&*opened.bucket, &requester, &settings).await {
            Err(error) if may_create && error.kind() == ErrorKind::InvalidConfig => {
                is_new = create(&opened, &settings, &requester).await?;
                probe(&*opened.bucket, &requester, &settings).await?
            }
            result => result?,
        };
        let is_checked = AtomicBool::new(is_checked);
        let bucket_description = settings.bucket_description();
        let has_slow_writes = url.flag("slow_writes")? || opened.creation.uri().host().is_some_and(has_slow_writes);
        let shared = StoreInner {
            bucket: opened.bucket,
            requester,
            settings,
            bucket_description,
            has_slow_writes,
            is_checked,
            deleter: opened.deleter,
            checks_deletions: OnceCell::new(),
        };
        let store = Self { inner: Arc::new(shared), purger: Purger::default() };
        Ok((Self { inner: store.inner.clone(), purger: Purger::for_url(store, url)? }, is_new))
    }
}

#[async_trait]
impl Connect for ObjectRecordStore {
    const CAPABILITIES: Capabilities = OBJECT_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}

fn has_slow_writes(host: &str) -> bool {
    host.ends_with(".googleapis.com") || host.ends_with(".r2.cloudflarestorage.com")
}

/// `given` replaces the credentials of the URL and the environment.
async fn open(
    url: &StoreUrl,
    settings: &Settings,
    connector: Connector,
    given: Option<ObjectCredentials>,
) -> Result<OpenedBucket> {
    #[allow(unreachable_patterns, reason = "a provider's cargo feature may be off")]
    match (settings.provider, given) {
        #[cfg(feature = "s3")]
        (Provider::S3, None) => crate::s3::open(url, settings, connector, None).await,
        #[cfg(feature = "s3")]
        (Provider::S3, Some(ObjectCredentials::S3(given))) => {
            crate::s3::open(url, settings, connector, Some(given)).await
        }
        #[cfg(feature = "gcs")]
        (Provider::Gcs, None) => crate::gcs::open(url, settings, connector, None).await,
        #[cfg(feature = "gcs")]
        (Provider::Gcs, Some(ObjectCredentials::Gcs(given))) => {
            crate::gcs::open(url, settings, connector, Some(given)).await
        }
        #[cfg(feature = "azure")]
        (Provider::Azure, None) => crate::azure::open(url, settings, connector, None).await,
        #[cfg(feature = "azure")]
        (Provider::Azure, Some(ObjectCredentials::Azure(given))) => {
            crate::azure::open(url, settings, connector, Some(given)).await
        }
        (_, Some(_)) => Err(Error::invalid_config(format!(
            "the credentials are for another cloud than {} URLs; pass those of this cloud",
            url.scheme()
        ))),
        (provider, None) => {
            let feature = format!("{provider:?}").to_lowercase();
            let message = format!(
                "{} URLs need the cargo feature {feature:?}; enable it and build the program again",
                url.scheme()
            );
            Err(Error::new(ErrorKind::Unsupported, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_with_slow_writes_are_recognised() {
        for (host, is_slow) in [
            ("storage.googleapis.com", true),
            ("0123.eu.r2.cloudflarestorage.com", true),
            ("s3.eu-central-1.amazonaws.com", false),
            ("127.0.0.1", false),
        ] {
            assert_eq!(has_slow_writes(host), is_slow, "{host}");
        }
    }
}
