//! Amazon S3 and compatible stores.

use crate::bucket::{OpenedBucket, no_retries, uri};
use crate::config::Settings;
use crate::connector::Connector;
use crate::credentials::Login;
use crate::deleter::Deleter;
use crate::error::invalid;
use dlock_core::{Error, Result, StoreUrl};
use dlock_credentials::aws::{Endpoint, domain_of};
use http::Method;
use object_store::StaticCredentialProvider;
use object_store::aws::AmazonS3ConfigKey as Key;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential, AwsCredentialProvider, S3ConditionalPut};
use object_store::client::HttpRequest;
use std::sync::Arc;

/// The default region. This region must be left out of a request to create a bucket.
const DEFAULT_REGION: &str = "us-east-1";

pub(crate) async fn open(
    url: &StoreUrl,
    settings: &Settings,
    connector: Connector,
    given: Option<AwsCredentialProvider>,
) -> Result<OpenedBucket> {
    let given = given.map_or_else(|| credentials_of(url), |given| Ok(Some(given)))?;
    let mut builder = AmazonS3Builder::from_env();
    let setting = |key| builder.get_config_value(&key).filter(|value| !value.is_empty());
    // Non-Amazon servers rarely have a region, and the profile's region does not belong to a key in the URL.
    let default = (settings.endpoint.is_some() || url.username().is_some()).then(|| DEFAULT_REGION.to_owned());
    let region = settings.region.clone().or_else(|| setting(Key::Region)).or(default);
    let (region, mut endpoint) = environment(region, settings).await?;
    let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
    endpoint.url = settings.endpoint.clone().or(endpoint.url).or_else(|| dlock_credentials::variable("AWS_ENDPOINT"));
    // The FIPS endpoints need the bucket in the host name.
    let is_virtual = setting(Key::VirtualHostedStyleRequest).is_some_and(|value| crate::config::is_true(&value))
        || (endpoint.is_fips && endpoint.url.is_none());
    let address = address(&endpoint, &region, is_virtual.then_some(&*settings.bucket));
    // `object_store` has other addresses for directory buckets.
    if endpoint.url.is_some() || !setting(Key::S3Express).is_some_and(|value| crate::config::is_true(&value)) {
        builder = builder.with_config(Key::S3Endpoint, &address).with_virtual_hosted_style_request(is_virtual);
    }
    let builder = builder
        .with_bucket_name(&settings.bucket)
        .with_region(&region)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_retry(no_retries())
        .with_http_connector(connector);
    let login = given.map_or_else(|| standard_login(&builder, &region), Login::from_provider);
    let bucket = builder.with_credentials(login.provider.clone()).build().map_err(invalid)?;
    let credential = login.first(settings.op_timeout).await?;
    let address = uri(&if is_virtual { address } else { format!("{address}/{}", settings.bucket) })?;
    let creation = |body: String| {
        let mut request = HttpRequest::new(body.into());
        *request.method_mut() = Method::PUT;
        *request.uri_mut() = address.clone();
        AwsAuthorizer::new(&credential, "s3", &region).try_authorize(&mut request, None).map_err(invalid)?;
        Ok::<_, Error>(request)
    };
    let location = format!(
        "<CreateBucketConfiguration><LocationConstraint>{region}</LocationConstraint></CreateBucketConfiguration>"
    );
    let has_location = region != DEFAULT_REGION;
    let signing_region = region.clone();
    let deleter = Deleter::new(&address.to_string(), login.provider, move |credential, request| {
        AwsAuthorizer::new(credential, "s3", &signing_region).try_authorize(request, None)
    });
    Ok(OpenedBucket {
        bucket: Arc::new(bucket),
        deleter,
        credentials: login.renewable,
        creation: creation(if has_location { location } else { String::new() })?,
        plain_creation: (has_location && endpoint.url.is_some()).then(|| creation(String::new())).transpose()?,
    })
}

fn credentials_of(url: &StoreUrl) -> Result<Option<AwsCredentialProvider>> {
    let Some(key_id) = url.username() else { return Ok(None) };
    let secret_key = url.password().ok_or_else(|| {
        Error::invalid_config("the URL has an access key without its secret; write s3://KEY:SECRET@bucket/folder")
    })?;
    let credential = AwsCredential { key_id: key_id.to_owned(), secret_key: secret_key.to_owned(), token: None };
    Ok(Some(Arc::new(StaticCredentialProvider::new(credential))))
}

/// The address of the service. With `bucket`, the address of that bucket.
fn address(endpoint: &Endpoint, region: &str, bucket: Option<&str>) -> String {
    if let Some(url) = &endpoint.url {
        return url.trim_end_matches('/').to_owned();
    }
    let bucket = bucket.map(|bucket| format!("{bucket}.")).unwrap_or_default();
    let service = if endpoint.is_fips { "s3-fips" } else { "s3" };
    let stack = if endpoint.is_dual_stack { ".dualstack" } else { "" };
    format!("https://{bucket}{service}{stack}.{region}.{}", domain_of(region))
}

/// Returns the region and the endpoint of the environment and the profile.
#[cfg(feature = "aws-config")]
async fn environment(region: Option<String>, settings: &Settings) -> Result<(Option<String>, Endpoint)> {
    let loading = dlock_credentials::aws::load(region);
    let clock = dlock_core::Clock::system();
    let config = clock.timeout_at(clock.now() + settings.op_timeout, Box::pin(loading)).await.ok_or_else(|| {
        let message = "the AWS configuration could not be loaded in time; add region= to the URL";
        Error::new(dlock_core::ErrorKind::Unavailable, message)
    })??;
    Ok((config.region().map(ToString::to_string), Endpoint::from_config("S3", &config)))
}

#[cfg(not(feature = "aws-config"))]
#[allow(clippy::unused_async, reason = "the function above awaits")]
async fn environment(region: Option<String>, _: &Settings) -> Result<(Option<String>, Endpoint)> {
    Ok((region, Endpoint::from_env("S3")))
}

#[cfg(feature = "aws-config")]
fn standard_login(_: &AmazonS3Builder, region: &str) -> Login<AwsCredential> {
    Login::new(dlock_credentials::aws::standard_cache(region), |found| {
        Arc::new(AwsCredential {
            key_id: found.access_key_id().to_owned(),
            secret_key: found.secret_access_key().to_owned(),
            token: found.session_token().map(str::to_owned),
        })
    })
}

#[cfg(not(feature = "aws-config"))]
fn standard_login(builder: &AmazonS3Builder, region: &str) -> Login<AwsCredential> {
    let mut builder = builder.clone();
    if builder.get_config_value(&Key::StsEndpoint).is_none() {
        builder = builder.with_config(Key::StsEndpoint, format!("https://sts.{region}.{}", domain_of(region)));
    }
    let advice = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or build with the feature aws-credentials for \
                  profiles and SSO";
    Login::from_providers(advice, move || Ok(builder.clone().build()?.credentials().clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_follows_the_region_and_the_kind_of_endpoint() {
        for (region, is_fips, is_dual_stack, expected) in [
            ("eu-central-1", false, false, "https://s3.eu-central-1.amazonaws.com"),
            ("cn-north-1", false, false, "https://s3.cn-north-1.amazonaws.com.cn"),
            ("eusc-de-east-1", false, false, "https://s3.eusc-de-east-1.amazonaws.eu"),
            ("us-isob-east-1", false, false, "https://s3.us-isob-east-1.sc2s.sgov.gov"),
            ("eu-west-1", false, true, "https://s3.dualstack.eu-west-1.amazonaws.com"),
            ("us-gov-west-1", true, false, "https://jobs.s3-fips.us-gov-west-1.amazonaws.com"),
        ] {
            let mut endpoint = Endpoint::default();
            endpoint.is_fips = is_fips;
            endpoint.is_dual_stack = is_dual_stack;
            assert_eq!(address(&endpoint, region, is_fips.then_some("jobs")), expected);
        }
    }
}
