//! Google Cloud Storage.

use crate::bucket::{OpenedBucket, no_retries, uri};
use crate::config::Settings;
use crate::connector::Connector;
use crate::credentials::Login;
use crate::deleter::Deleter;
use crate::error::invalid;
use dlock_core::{Error, Result, StoreUrl};
use dlock_credentials::google::{CredentialsFile, METADATA_HOST, metadata_tokens};
use dlock_credentials::variable;
use http::Method;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use object_store::StaticCredentialProvider;
use object_store::client::HttpRequest;
use object_store::gcp::{GcpCredential, GcpCredentialProvider, GoogleCloudStorageBuilder, GoogleConfigKey as Key};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use std::path::Path;
use std::sync::Arc;

const ENDPOINT: &str = "https://storage.googleapis.com";
const ADVICE: &str =
    "run `gcloud auth application-default login`, or set GOOGLE_APPLICATION_CREDENTIALS to the file with them";

pub(crate) async fn open(
    url: &StoreUrl,
    settings: &Settings,
    connector: Connector,
    given: Option<GcpCredentialProvider>,
) -> Result<OpenedBucket> {
    if url.username().is_some() || url.password().is_some() {
        let message = "gs URLs have no user; set GOOGLE_APPLICATION_CREDENTIALS to the file with the credentials";
        return Err(Error::invalid_config(message));
    }
    let emulator = variable("STORAGE_EMULATOR_HOST")
        .map(|host| if host.contains("://") { host } else { format!("http://{host}") });
    let endpoint = settings.endpoint.as_deref().or(emulator.as_deref()).unwrap_or(ENDPOINT).trim_end_matches('/');
    let builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(&settings.bucket)
        .with_base_url(endpoint)
        .with_retry(no_retries())
        .with_http_connector(connector);
    let login = match given {
        Some(given) => Login::from_provider(given),
        // Never send the environment's credentials to a server without TLS.
        None if endpoint.starts_with("http://") => {
            Login::from_provider(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: String::new() })))
        }
        None => standard_login(builder.clone())?,
    };
    let bucket = builder.with_credentials(login.provider.clone()).build().map_err(invalid)?;
    let credential = login.first(settings.op_timeout).await?;
    // Turn off soft delete, because it would keep a copy after each renewal.
    let mut definition = json!({ "name": settings.bucket, "softDeletePolicy": { "retentionDurationSeconds": "0" } });
    if let Some(location) = &settings.location {
        definition["location"] = json!(location);
    }
    let mut creation = HttpRequest::new(definition.to_string().into());
    *creation.method_mut() = Method::POST;
    let project = ["GOOGLE_CLOUD_PROJECT", "CLOUDSDK_CORE_PROJECT"].into_iter().find_map(variable).unwrap_or_default();
    let project = utf8_percent_encode(&project, NON_ALPHANUMERIC).to_string().replace("%2D", "-");
    *creation.uri_mut() = uri(&format!("{endpoint}/storage/v1/b?project={project}"))?;
    creation.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    authorize(&credential, &mut creation);
    let deleter = Deleter::new(&format!("{endpoint}/{}", settings.bucket), login.provider, |credential, request| {
        authorize(credential, request);
        Ok(())
    });
    Ok(OpenedBucket { bucket: Arc::new(bucket), deleter, credentials: login.renewable, creation, plain_creation: None })
}

fn authorize(credential: &GcpCredential, request: &mut HttpRequest) {
    if let Ok(token) = HeaderValue::from_str(&format!("Bearer {}", credential.bearer))
        && !credential.bearer.is_empty()
    {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
}

/// Looks at the variables of `object_store`, and then for Google's application default credentials.
fn standard_login(mut builder: GoogleCloudStorageBuilder) -> Result<Login<GcpCredential>> {
    let bearer = |bearer| Arc::new(GcpCredential { bearer });
    if let Some(token) = variable("GOOGLE_BEARER_TOKEN") {
        return Ok(Login::from_provider(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: token }))));
    }
    // Many deployments use `SERVICE_ACCOUNT` for the name of an account.
    let key_file =
        ["GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH", "SERVICE_ACCOUNT"].into_iter().find_map(|name| {
            let path = variable(name)?;
            let is_path =
                Path::new(&path).exists() || (name != "SERVICE_ACCOUNT" && (!path.contains('@') || path.contains('{')));
            is_path.then_some((name, path))
        });
    if let Some(key) = variable("GOOGLE_SERVICE_ACCOUNT_KEY") {
        crate::google_key::check_text("GOOGLE_SERVICE_ACCOUNT_KEY", &key)?;
        builder = builder.with_config(Key::ServiceAccountKey, key);
    } else if let Some((name, path)) = key_file {
        crate::google_key::check_file(&format!("the {name} file"), &path)?;
        builder = builder.with_config(Key::ServiceAccount, path);
    } else if let Some(path) = variable("GOOGLE_APPLICATION_CREDENTIALS").or_else(CredentialsFile::of_gcloud) {
        let file = CredentialsFile::read(&path)?;
        match file.field("type") {
            "service_account" => {
                crate::google_key::check_text(&format!("the credentials file {path}"), &file.to_json())?;
                return Ok(Login::from_providers(ADVICE, move || {
                    Ok(builder.clone().with_service_account_key(file.reread().to_json()).build()?.credentials().clone())
                }));
            }
            "authorized_user" if !cfg!(feature = "google-credentials") => {
                builder = builder.with_application_credentials(path)
            }
            _ => return Ok(Login::new(file.into_tokens()?, bearer)),
        }
    } else {
        let host = ["GCE_METADATA_HOST", "GCE_METADATA_ROOT"].into_iter().find_map(variable);
        let address = variable("GCE_METADATA_IP").or_else(|| host.is_none().then(|| "169.254.169.254".to_owned()));
        return Ok(Login::new(metadata_tokens(host.unwrap_or_else(|| METADATA_HOST.to_owned()), address)?, bearer));
    }
    Ok(Login::from_providers(ADVICE, move || Ok(builder.clone().build()?.credentials().clone())))
}
