//! [`Kubeconfig`]: one context of the user's kubeconfig.

use crate::kubeconfig_files::{list, paths, read_context, text};
use crate::login::{Login, authorization, denied};
use crate::program::kubectl;
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use dlock_core::backend::input::{TlsOptions, decode, describe, read_file};
use dlock_core::{Clock, Error, Result};
use dlock_http::http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A kubeconfig with one context, its cluster and its user. Its paths are absolute.
pub(crate) struct Kubeconfig(pub(crate) Value);

/// Reads a user's credentials from the kubeconfig again, because a login command may have replaced them.
pub(crate) struct Reload {
    pub(crate) context: String,
    pub(crate) server: Value,
    pub(crate) has_oidc: bool,
}

/// The characters that are percent-escaped in the name of a header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
impl Kubeconfig {
    /// Reads a context, or else the current one.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn load(context: Option<&str>) -> Result<Self> {
        let context = context.map(str::to_owned);
        let (answer, answered) = tokio::sync::oneshot::channel();
        // A file may be a pipe that nobody writes. A runtime that shuts down would wait for `spawn_blocking`.
        let thread = std::thread::Builder::new().name("dlock-kubeconfig".to_owned());
        let read = move || drop(answer.send(read_context(&paths(), context.as_deref())));
        thread.spawn(read).map_err(unusable)?;
        answered.await.map_err(unusable)?.map(Self).map_err(unusable)
    }

    pub(crate) fn context(&self) -> &str {
        text(&self.0["contexts"][0]["name"]).unwrap_or_default()
    }

    pub(crate) fn cluster(&self) -> &Value {
        &self.0["clusters"][0]["cluster"]
    }

    pub(crate) fn user(&self) -> &Value {
        &self.0["users"][0]["user"]
    }

    /// The name for messages, and the PEM text, of a field such as `client-key-data`.
    pub(crate) fn data(&self, section: &Value, field: &str) -> Result<Option<(String, String)>> {
        let field = format!("{field}-data");
        let Some(data) = text(&section[&field]) else { return Ok(None) };
        let what = format!("{field} of the kubeconfig's context {:?}", self.context());
        let pem = BASE64_STANDARD
            .decode(data.replace(char::is_whitespace, ""))
            .map_err(|_| Error::invalid_config(format!("{what} can't be read")))?;
        Ok(Some((what, decode(&pem))))
    }

    /// The user's certificate. If both it and its key are in files, each connection reads them again.
    pub(crate) fn identity(&self) -> Result<Option<TlsOptions>> {
        let user = self.user();
        let read = |field: &str| match (self.data(user, field)?, text(&user[field])) {
            (None, Some(file)) => Ok(Some((describe(field, file), read_file(field, file)?))),
            (data, _) => Ok::<_, Error>(data),
        };
        if let (Some(cert), Some(key)) = (text(&user["client-certificate"]), text(&user["client-key"])) {
            return TlsOptions::from_files(None, Some(cert), Some(key)).map(Some);
        }
        match (read("client-certificate")?, read("client-key")?) {
            (Some(cert), Some(key)) => {
                TlsOptions::default().with_identity((&cert.0, &cert.1), (&key.0, &key.1)).map(Some)
            }
            (Some((what, _)), None) => {
                Err(Error::invalid_config(format!("{what} has no key; add client-key to the user")))
            }
            (None, _) => Ok(None),
        }
    }

    /// The credentials that the kubeconfig itself contains.
    pub(crate) fn login(&self, clock: &Clock) -> Result<Login> {
        let user = self.user();
        let identity = self.identity()?.map(Arc::new);
        let id_token = text(&user["auth-provider"]["config"]["id-token"]);
        let (header, expires) = match (text(&user["token"]), text(&user["username"]), id_token) {
            (Some(token), ..) => (Some(authorization("Bearer", token)?), None),
            (None, Some(name), _) => {
                let pair = format!("{name}:{}", text(&user["password"]).unwrap_or_default());
                (Some(authorization("Basic", &BASE64_STANDARD.encode(pair))?), None)
            }
            (None, None, Some(token)) => {
                (Some(authorization("Bearer", token)?), time_left(token).map(|left| clock.now() + left))
            }
            (None, None, None) => (None, None),
        };
        Ok(Login { header, identity, expires })
    }

    /// The field `spec.cluster` of an `ExecCredential`.
    pub(crate) fn cluster_for_plugin(&self, tls: &TlsOptions) -> Value {
        let mut cluster = self.cluster().as_object().cloned().unwrap_or_default();
        let extensions = cluster.remove("extensions").unwrap_or_default();
        if let Some(entry) = list(&extensions).find(|entry| entry["name"] == "client.authentication.k8s.io/exec") {
            cluster.insert("config".to_owned(), entry["extension"].clone());
        }
        if let Some((_, pem)) = cluster.remove("certificate-authority").zip(tls.ca_pem()) {
            cluster.insert("certificate-authority-data".to_owned(), json!(BASE64_STANDARD.encode(pem)));
        }
        cluster.into()
    }

    /// The headers with which the user acts as another user.
    pub(crate) fn impersonation(&self) -> Result<HeaderMap> {
        let user = self.user();
        if text(&user["as"]).is_none() {
            return Ok(HeaderMap::new());
        }
        let mut wanted = vec![("user".to_owned(), &user["as"]), ("uid".to_owned(), &user["as-uid"])];
        wanted.extend(list(&user["as-groups"]).map(|group| ("group".to_owned(), group)));
        for (key, values) in user["as-user-extra"].as_object().into_iter().flatten() {
            wanted.extend(list(values).map(|value| (format!("extra-{}", utf8_percent_encode(key, ESCAPED)), value)));
        }
        let header = |(name, value): (String, &str)| {
            let header =
                HeaderName::try_from(format!("impersonate-{name}")).ok().zip(HeaderValue::try_from(value).ok());
            header.ok_or_else(|| {
                Error::invalid_config("a field `as…` of the kubeconfig's user has a control character; remove it")
            })
        };
        wanted.into_iter().filter_map(|(name, value)| Some((name, text(value)?))).map(header).collect()
    }
}

impl Reload {
    pub(crate) async fn run(&self, clock: &Clock) -> Result<Login> {
        let context = Some(self.context.as_str());
        // With any request, `kubectl` replaces an expiring token, and saves the new one.
        let failure = if self.has_oidc { kubectl(&["get", "--raw=/version"], context).await.err() } else { None };
        let kubeconfig = Kubeconfig::load(context).await?;
        if kubeconfig.cluster()["server"] != self.server {
            let context = &self.context;
            return Err(denied(format!(
                "the kubeconfig's context {context:?} now names another server; restart the program"
            )));
        }
        let login = kubeconfig.login(clock)?;
        // Another program may keep the token fresh.
        let is_valid = login.expires.is_some_and(|expires| expires > clock.now());
        failure.filter(|_| !is_valid).map_or(Ok(login), Err)
    }
}

fn unusable(why: impl std::error::Error + Send + Sync + 'static) -> Error {
    let message = "the client found neither a pod's service account nor a usable kubeconfig; check the \
                   file, for example with `kubectl config view --minify`, or add endpoint=https://host:6443 \
                   to the URL";
    Error::invalid_config(message).with_source(why)
}

/// The time until a JSON web token expires.
fn time_left(token: &str) -> Option<Duration> {
    let claims: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    let expires = UNIX_EPOCH.checked_add(Duration::from_secs(claims["exp"].as_u64()?))?;
    Some(expires.duration_since(SystemTime::now()).unwrap_or_default())
}
