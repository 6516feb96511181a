//! Fetches credentials from the providers of the AWS SDK.

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider};
use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_http::{CredentialCache, Fetched};
use std::time::Duration;

/// Credentials without an expiry time are read again after this time, as in the SDK.
const REREAD_AFTER: Duration = Duration::from_secs(900);

/// Keeps the credentials of `provider` fresh.
pub fn cache(provider: SharedCredentialsProvider) -> CredentialCache<Credentials> {
    CredentialCache::new(Clock::system(), move |_| fetch(provider.clone()))
}

async fn fetch(provider: SharedCredentialsProvider) -> Result<Fetched<Credentials>> {
    let credentials = provider.provide_credentials().await.map_err(|error| from_provider(&error))?;
    Ok(match credentials.expiry() {
        Some(expiry) => Fetched::valid_until(credentials, expiry),
        None => Fetched::check_after(credentials, REREAD_AFTER),
    })
}

/// Returns `Unauthorized` if there are no credentials, and `Unavailable` if their source has failed.
pub fn error_kind(error: &CredentialsError) -> ErrorKind {
    match error {
        CredentialsError::CredentialsNotLoaded(_) | CredentialsError::InvalidConfiguration(_) => {
            ErrorKind::Unauthorized
        }
        _ => ErrorKind::Unavailable,
    }
}

fn from_provider(error: &CredentialsError) -> Error {
    let kind = error_kind(error);
    let message = if kind == ErrorKind::Unauthorized {
        "there are no AWS credentials; run `aws login`, set AWS_PROFILE, or set AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY"
    } else {
        "can't fetch the credentials now; try again later, or run `aws login` or `aws sso login` if your session has \
         expired"
    };
    let message = match crate::variable("AWS_PROFILE").filter(|_| kind == ErrorKind::Unauthorized) {
        Some(profile) => format!(
            "the AWS profile {profile:?} does not exist or has no credentials; run `aws login`, or correct AWS_PROFILE"
        ),
        None => message.to_owned(),
    };
    Error::new(kind, message).with_source(crate::text_of(error))
}

/// Loads the settings of the environment and the profile. Without a `region`, the SDK may ask the EC2 metadata service,
/// which is slow outside EC2.
///
/// # Cancel safety
/// Cancel-safe.
///
/// # Errors
/// The errors of [`http_client`](super::http_client).
#[cfg(feature = "aws-config")]
pub async fn load(region: Option<String>) -> Result<aws_config::SdkConfig> {
    let loader = aws_config::defaults(aws_config::BehaviorVersion::latest());
    let mut loader = loader.http_client(super::client::identity_client()?);
    if let Some(region) = region {
        loader = loader.region(aws_config::Region::new(region));
    }
    Ok(Box::pin(loader.load()).await)
}

/// Keeps credentials from the SDK's standard sources fresh: environment, profile, SSO, web identity, container and
/// instance.
#[cfg(feature = "aws-config")]
pub fn standard_cache(region: &str) -> CredentialCache<Credentials> {
    let region = region.to_owned();
    CredentialCache::new(Clock::system(), move |_| {
        // A provider reads the profile's files only once, so each fetch needs a new provider.
        let loading = load(Some(region.clone()));
        async move {
            let provider = loading.await?.credentials_provider();
            fetch(provider.ok_or_else(|| from_provider(&CredentialsError::not_loaded_no_source()))?).await
        }
    })
}

/// The region in the environment or the profile. Unlike [`load`], this function never asks the EC2 metadata service.
///
/// # Cancel safety
/// Cancel-safe.
#[cfg(feature = "aws-config")]
pub async fn configured_region() -> Option<String> {
    use aws_config::environment::EnvironmentVariableRegionProvider;
    use aws_config::meta::region::RegionProviderChain;
    use aws_config::profile::ProfileFileRegionProvider;
    let chain = RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new());
    Some(chain.or_else(ProfileFileRegionProvider::new()).region().await?.to_string())
}
