//! Creates the AWS client for DynamoDB, with its credentials, region and endpoint.

use crate::config::Settings;
use crate::requester::{Requester, SigningClock};
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, future};
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::config::retry::RetryConfig;
use aws_sdk_dynamodb::config::timeout::TimeoutConfig;
use aws_sdk_dynamodb::config::{
    BehaviorVersion, Builder, Credentials, IdentityCache, Region, SharedCredentialsProvider,
    StalledStreamProtectionConfig,
};
use dlock_core::{Error, ErrorKind, Result, StoreUrl};
use dlock_credentials::aws::{self, Endpoint};
use dlock_http::CredentialCache;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The fallback region for signing requests. It applies if there is an endpoint and no region is configured.
const DEFAULT_REGION: &str = "us-east-1";
const SERVICE: &str = "DynamoDB";

/// What the environment says about the service.
struct Environment {
    builder: Builder,
    region: Option<String>,
    endpoint: Endpoint,
}

/// Gives the SDK the credentials that [`Requester`] has just waited for.
#[derive(Debug)]
struct Latest(Arc<CredentialCache<Credentials>>);

impl ProvideCredentials for Latest {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::ready(self.0.latest().ok_or_else(CredentialsError::not_loaded_no_source))
    }
}

/// Creates a client from the URL and the environment. `provider` replaces their credentials.
pub(crate) async fn client(
    url: &StoreUrl,
    settings: &Settings,
    provider: Option<SharedCredentialsProvider>,
) -> Result<(Client, Requester)> {
    let provider = provider.map_or_else(|| credentials_of(url), |provider| Ok(Some(provider)))?;
    let Environment { mut builder, region, mut endpoint } = environment(settings).await?;
    endpoint.url = settings.endpoint.clone().or(endpoint.url);
    if endpoint.url.as_ref().is_some_and(|url| !url.starts_with("http://") && !url.starts_with("https://")) {
        let message = "AWS_ENDPOINT_URL, or the profile's endpoint_url, must begin with http:// or https://";
        return Err(Error::invalid_config(message));
    }
    let region = settings.region.clone().or(region);
    let region = region.or_else(|| endpoint.url.as_ref().map(|_| DEFAULT_REGION.to_owned())).ok_or_else(|| {
        Error::invalid_config("the AWS region is missing; add region=eu-central-1 to the URL, or set AWS_REGION")
    })?;
    let credentials =
        Arc::new(provider.map_or_else(|| standard_credentials(&region), |provider| Ok(aws::cache(provider)))?);
    let is_plain = endpoint.url.as_ref().is_some_and(|url| url.starts_with("http://"));
    // The SDK refuses these two settings together with an endpoint.
    builder.set_use_fips(Some(endpoint.is_fips && endpoint.url.is_none()));
    builder.set_use_dual_stack(Some(endpoint.is_dual_stack && endpoint.url.is_none()));
    builder.set_endpoint_url(endpoint.url);
    let builder = builder
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(region))
        .credentials_provider(Latest(credentials.clone()))
        .identity_cache(IdentityCache::no_cache())
        .http_client(aws::http_client(!is_plain)?);
    let (client, mut requester) = for_locks(builder, settings);
    credentials.get(requester.clock.now() + settings.op_timeout).await?;
    requester.credentials = Some(credentials);
    Ok((client, requester))
}

/// Creates a client like the program's own, but for the URL's region and endpoint.
pub(crate) fn copy_of(own: &Client, settings: &Settings) -> (Client, Requester) {
    let mut builder = own.config().to_builder();
    if let Some(region) = &settings.region {
        builder = builder.region(Region::new(region.clone()));
    }
    if let Some(endpoint) = &settings.endpoint {
        builder = builder.endpoint_url(endpoint);
    }
    for_locks(builder, settings)
}

/// Creates a client without retries. If a write succeeded but its reply was lost, a retry would fail, and the lock
/// would seem lost.
pub(crate) fn for_locks(builder: Builder, settings: &Settings) -> (Client, Requester) {
    let signing_clock = SigningClock::default();
    let timeouts = TimeoutConfig::builder().connect_timeout(CONNECT_TIMEOUT.min(settings.op_timeout)).build();
    let config = builder
        .time_source(signing_clock.clone())
        // The SDK would add its own correction to that of the signing clock.
        .disable_clock_skew_correction(true)
        .retry_config(RetryConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
        .timeout_config(timeouts);
    (Client::from_conf(config.build()), Requester::new(signing_clock))
}

pub(crate) fn credentials_of(url: &StoreUrl) -> Result<Option<SharedCredentialsProvider>> {
    let Some(key) = url.username() else { return Ok(None) };
    let secret = url.password().ok_or_else(|| {
        Error::invalid_config(
            "the DynamoDB URL has an access key without its secret; write dynamodb://KEY:SECRET@table",
        )
    })?;
    Ok(Some(SharedCredentialsProvider::new(Credentials::new(key, secret, None, None, "store URL"))))
}

/// Keys in the environment take precedence over profiles and roles.
pub(crate) fn standard_credentials_can_change() -> bool {
    cfg!(feature = "aws-config") && !aws::has_key_in_environment()
}

#[cfg(not(feature = "aws-config"))]
fn standard_credentials(_: &str) -> Result<CredentialCache<Credentials>> {
    use dlock_credentials::variable;
    let (key, secret) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")).ok_or_else(|| {
        Error::new(
            ErrorKind::Unauthorized,
            "there are no AWS credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or build with the feature \
             aws-credentials for profiles, SSO, containers and instances",
        )
    })?;
    let credentials = Credentials::new(key, secret, variable("AWS_SESSION_TOKEN"), None, "environment");
    Ok(aws::cache(SharedCredentialsProvider::new(credentials)))
}

#[cfg(feature = "aws-config")]
fn standard_credentials(region: &str) -> Result<CredentialCache<Credentials>> {
    Ok(aws::standard_cache(region))
}

#[cfg(not(feature = "aws-config"))]
#[allow(clippy::unused_async, reason = "the function below awaits")]
async fn environment(_: &Settings) -> Result<Environment> {
    use dlock_credentials::variable;
    let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
    Ok(Environment { builder: Builder::new(), region, endpoint: Endpoint::from_env(SERVICE) })
}

#[cfg(feature = "aws-config")]
async fn environment(settings: &Settings) -> Result<Environment> {
    let clock = dlock_core::Clock::system();
    let load = async {
        let mut region = settings.region.clone();
        let endpoint = settings.endpoint.clone().or(Endpoint::from_env(SERVICE).url);
        // A server without TLS is not in AWS, so the region of this instance doesn't matter.
        if region.is_none() && endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
            region = Some(aws::configured_region().await.unwrap_or_else(|| DEFAULT_REGION.to_owned()));
        }
        aws::load(region).await
    };
    let config = clock.timeout_at(clock.now() + settings.op_timeout, Box::pin(load)).await.ok_or_else(|| {
        Error::new(ErrorKind::Unavailable, "the AWS configuration could not be loaded in time; add region= to the URL")
    })??;
    let region = config.region().map(Region::to_string);
    Ok(Environment { builder: Builder::from(&config), region, endpoint: Endpoint::from_config(SERVICE, &config) })
}
