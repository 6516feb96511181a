//! Helpers for tests that look at the objects in a bucket.
#![allow(dead_code, reason = "each test uses only some of the helpers")]
#![allow(clippy::unwrap_used)]

pub(crate) mod proxy;

use dlock_core::StoreUrl;
use object_store::path::Path;
use object_store::{ObjectStore, parse_url_opts};

/// Creates an `object_store` client for the bucket in a dlock URL.
pub(crate) fn raw(url: &StoreUrl) -> Box<dyn ObjectStore> {
    // The HTTP client of `object_store` needs a default cryptography provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let cloud = match url.scheme() {
        "s3" => "AWS_",
        "gs" => "GOOGLE_",
        _ => "AZURE_",
    };
    let environment = std::env::vars().filter(|(name, _)| name.starts_with(cloud));
    let mut options: Vec<_> = environment.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    let mut set =
        |name: &str, value: Option<&str>| options.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    set("allow_http", Some("true"));
    let endpoint = url.param("endpoint");
    match url.scheme() {
        "s3" => {
            set("aws_region", url.param("region"));
            set("aws_endpoint_url_s3", endpoint);
            set("aws_access_key_id", url.username());
            set("aws_secret_access_key", url.password());
        }
        "gs" => {
            // A test server needs no credentials.
            let account = endpoint.map(|endpoint| {
                format!(
                    concat!(
                        r#"{{"gcs_base_url":"{endpoint}","disable_oauth":true,"#,
                        r#""client_email":"","private_key":"","private_key_id":""}}"#,
                    ),
                    endpoint = endpoint,
                )
            });
            set("google_service_account_key", account.as_deref());
        }
        _ => {
            set("azure_storage_account_name", url.param("account").or(url.username()));
            set("azure_storage_account_key", url.password());
            set("azure_storage_endpoint", endpoint);
        }
    }
    let bucket = format!("{}://{}/", url.scheme(), url.hosts()[0].name);
    parse_url_opts(&bucket.parse().unwrap(), options).unwrap().0
}

pub(crate) fn folder(url: &StoreUrl) -> &str {
    Some(url.path().trim_matches('/')).filter(|folder| !folder.is_empty()).unwrap_or("locks")
}

/// Returns the object name for a key. The key must not contain a `+`, a dot or a backslash.
pub(crate) fn object(url: &StoreUrl, key: &dlock_core::LockKey) -> Path {
    let name = key.to_segment();
    // Long names are split into segments of 200 bytes.
    let segments: Vec<_> = name.as_bytes().chunks(200).map(|segment| str::from_utf8(segment).unwrap()).collect();
    Path::parse(format!("{}/{}", folder(url), segments.join("+/"))).unwrap()
}
