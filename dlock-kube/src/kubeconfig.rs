//! [`Kubeconfig`]: one context of the user's kubeconfig. `kubectl` finds, parses and merges the files.

use crate::cluster::{Cluster, NAMESPACE};
use crate::credentials::{Credentials, Login, authorization, denied};
use crate::plugin::Plugin;
use crate::program::kubectl;
use crate::renewal::{Issuer, Renewal};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use dlock_core::input::{TlsOptions, decode, describe, read_file};
use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_http::Proxy;
use dlock_http::http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The output of `kubectl config view --minify`, with absolute paths.
pub(crate) struct Kubeconfig(pub(crate) Value);

/// Reads a user's credentials from the kubeconfig again, because a login command may have replaced them.
pub(crate) struct Reload {
    context: String,
    server: Value,
    has_oidc: bool,
}

/// The fields that name files, for each list of a kubeconfig.
const PATHS: [(&str, &[&str]); 2] = [
    ("clusters", &["/cluster/certificate-authority"]),
    ("users", &["/user/client-certificate", "/user/client-key", "/user/tokenFile", COMMAND]),
];
const COMMAND: &str = "/user/exec/command";
/// The characters that are percent-escaped in the name of a header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
/// `kubectl` replaces an OIDC token only when it has less than ten seconds left.
const OIDC_MARGIN: Duration = Duration::from_secs(5);

/// `None` unless the value is a string with content.
pub(crate) fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

pub(crate) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

impl Kubeconfig {
    /// Reads a context, or else the current one.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn load(context: Option<&str>) -> Result<Self> {
        let view = kubectl(&["config", "view", "--minify", "--raw", "--output=json"], context).await;
        let mut view = view.map_err(|error| {
            let message = "the client found neither a pod's service account nor a usable kubeconfig; check \
                           `kubectl config view --minify`, or add endpoint=https://host:6443 to the URL";
            Error::invalid_config(message).with_source(error)
        })?;
        for (section, fields) in PATHS {
            let Some(entry) = view.get_mut(section).and_then(|entries| entries.get_mut(0)) else { continue };
            let mut folder = None;
            for field in fields {
                let Some(path) = entry.pointer(field).and_then(text).map(PathBuf::from) else { continue };
                // A command without a folder is looked up in the `PATH`.
                if path.is_absolute() || (*field == COMMAND && path.components().count() == 1) {
                    continue;
                }
                if folder.is_none() {
                    folder = folder_of(section, &entry["name"]).await;
                }
                if let Some((value, folder)) = entry.pointer_mut(field).zip(folder.as_ref()) {
                    *value = folder.join(path).to_string_lossy().into();
                }
            }
        }
        Ok(Self(view))
    }

    pub(crate) fn to_cluster(&self, clock: &Clock) -> Result<Cluster> {
        let cluster = self.cluster();
        let server = text(&cluster["server"]).ok_or_else(|| {
            Error::invalid_config(format!("the kubeconfig has no API server for the context {:?}", self.context()))
        })?;
        let mut tls = match (self.data(cluster, "certificate-authority")?, text(&cluster["certificate-authority"])) {
            (Some((what, pem)), _) => TlsOptions::default().with_ca(&what, &pem)?,
            (None, file) => TlsOptions::from_files(file, None, None)?,
        };
        // Without a scheme, `kubectl` uses neither TLS nor credentials.
        let (address, credentials) = match server.contains("://") {
            true => (server.to_owned(), self.credentials(&tls, clock)?),
            false => (format!("http://{server}"), Credentials::NoToken),
        };
        if let Some(domain) = text(&cluster["tls-server-name"]) {
            tls = tls.with_domain(domain)?;
        }
        if let Some(identity) = self.identity()? {
            tls = tls.with_identity_of(&identity);
        }
        // `kubectl` refuses an authority next to this setting, so the safer of the two applies.
        let is_unverified = cluster["insecure-skip-tls-verify"] == true && tls.ca_pem().is_none();
        if is_unverified {
            tls = tls.trusting_any_server();
        }
        Ok(Cluster {
            tls: address.starts_with("https:").then_some(tls),
            address: address.split(['?', '#']).next().unwrap_or_default().trim_end_matches('/').to_owned(),
            is_unverified,
            proxy: match text(&cluster["proxy-url"]) {
                Some(url) => Proxy::from_url("the kubeconfig's proxy-url", url)?,
                None => Proxy::from_env_except_loopback(),
            },
            credentials,
            impersonation: self.impersonation()?,
            namespace: text(&self.0["contexts"][0]["context"]["namespace"]).unwrap_or(NAMESPACE).to_owned(),
        })
    }

    fn context(&self) -> &str {
        text(&self.0["contexts"][0]["name"]).unwrap_or_default()
    }

    fn cluster(&self) -> &Value {
        &self.0["clusters"][0]["cluster"]
    }

    fn user(&self) -> &Value {
        &self.0["users"][0]["user"]
    }

    /// The name for messages, and the PEM text, of a field such as `client-key-data`.
    fn data(&self, section: &Value, field: &str) -> Result<Option<(String, String)>> {
        let field = format!("{field}-data");
        let Some(data) = text(&section[&field]) else { return Ok(None) };
        let what = format!("{field} of the kubeconfig's context {:?}", self.context());
        let pem = BASE64_STANDARD.decode(data).map_err(|_| Error::invalid_config(format!("{what} can't be read")))?;
        Ok(Some((what, decode(&pem))))
    }

    /// The user's certificate. If both it and its key are in files, each connection reads them again.
    fn identity(&self) -> Result<Option<TlsOptions>> {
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
    fn login(&self, clock: &Clock) -> Result<Login> {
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

    /// As in `kubectl`, a token, a password or a certificate takes precedence over a plugin.
    fn credentials(&self, tls: &TlsOptions, clock: &Clock) -> Result<Credentials> {
        let user = self.user();
        let login = self.login(clock)?;
        if let Some(file) = text(&user["tokenFile"]) {
            return Ok(Credentials::token_file(file.into(), login.header));
        }
        if user["exec"].is_object() && login.header.is_none() && login.identity.is_none() {
            let plugin = Plugin::new(user["exec"].clone(), self.cluster_for_plugin(tls));
            return Ok(Credentials::Renewed(Renewal::new(Issuer::Plugin(plugin), None, clock)));
        }
        let provider = &user["auth-provider"];
        let has_oidc = provider["name"] == "oidc" && provider["config"].is_object();
        if provider.is_object() && !has_oidc && login.header.is_none() {
            let message = "the kubeconfig has an auth-provider that dlock does not support; use the provider's credential plugin, or \
                           run `kubectl proxy`, and add endpoint=http://127.0.0.1:8001 to the URL";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let has_expired = login.expires.is_some_and(|expires| expires.since(clock.now()) < OIDC_MARGIN);
        let needs_token = has_oidc && (login.header.is_none() || has_expired);
        let reload = Reload { context: self.context().to_owned(), server: self.cluster()["server"].clone(), has_oidc };
        Ok(Credentials::Renewed(Renewal::new(Issuer::Kubeconfig(reload), (!needs_token).then_some(login), clock)))
    }

    /// The field `spec.cluster` of an `ExecCredential`.
    fn cluster_for_plugin(&self, tls: &TlsOptions) -> Value {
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
    fn impersonation(&self) -> Result<HeaderMap> {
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
        if self.has_oidc {
            // With any request, `kubectl` replaces an expiring token, and saves the new one.
            kubectl(&["get", "--raw=/version"], context).await?;
        }
        let kubeconfig = Kubeconfig::load(context).await?;
        if kubeconfig.cluster()["server"] != self.server {
            let context = &self.context;
            return Err(denied(format!(
                "the kubeconfig's context {context:?} now names another server; restart the program"
            )));
        }
        kubeconfig.login(clock)
    }
}

/// The time until a JSON web token expires.
fn time_left(token: &str) -> Option<Duration> {
    let claims: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    let expires = UNIX_EPOCH.checked_add(Duration::from_secs(claims["exp"].as_u64()?))?;
    Some(expires.duration_since(SystemTime::now()).unwrap_or_default())
}

/// The folder of the first file that defines this cluster or user. Relative paths start there, and `kubectl` prints them as they are.
async fn folder_of(section: &str, name: &Value) -> Option<PathBuf> {
    let folder = |file: &Path| Some(std::path::absolute(file).ok()?.parent()?.to_owned());
    let Some(files) = std::env::var_os("KUBECONFIG").filter(|files| !files.is_empty()) else {
        return Some(std::env::home_dir()?.join(".kube"));
    };
    let files: Vec<_> = std::env::split_paths(&files).filter(|file| file.is_file()).collect();
    let (last, others) = files.split_last()?;
    for file in others {
        let view =
            kubectl(&["config", "view", "--output=json", &format!("--kubeconfig={}", file.display())], None).await;
        if list(&view.unwrap_or_default()[section]).any(|entry| entry["name"] == *name) {
            return folder(file);
        }
    }
    folder(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the `Authorization` header for a kubeconfig user.
    async fn header(user: &Value) -> Result<Option<String>> {
        let config = json!({ "clusters": [{ "cluster": { "server": "https://h" } }], "users": [{ "user": user }] });
        let clock = Clock::system();
        let cluster = Kubeconfig(config).to_cluster(&clock)?;
        assert!(!format!("{cluster:?}").contains("secret"));
        let login = cluster.credentials.get(&clock, clock.now() + std::time::Duration::from_secs(10)).await?;
        Ok(login.header.as_ref().map(|header| header.to_str().unwrap().to_owned()))
    }

    #[tokio::test]
    async fn credentials_of_the_kubeconfig_are_used() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        std::fs::write(&file, "secret1\n").unwrap();
        let print = r#"echo "{\"status\": {\"token\": \"secret$N\"}}"; echo "$KUBERNETES_EXEC_INFO" > "$0""#;
        let info = folder.path().join("info");
        let plugin = json!({
            "apiVersion": "client.authentication.k8s.io/v1",
            "command": "sh",
            "args": ["-c", print, info],
            "env": [{ "name": "N", "value": "3" }],
            "provideClusterInfo": true,
        });
        for (user, expected) in [
            (json!({}), None),
            (json!({ "tokenFile": file, "token": "secret2" }), Some("Bearer secret1")),
            (json!({ "token": "secret2" }), Some("Bearer secret2")),
            (json!({ "tokenFile": "/no/such/file", "token": "secret2" }), Some("Bearer secret2")),
            (json!({ "token": "secret2", "exec": { "command": "false" } }), Some("Bearer secret2")),
            (json!({ "username": "me", "password": "secret" }), Some("Basic bWU6c2VjcmV0")),
            (json!({ "exec": plugin }), Some("Bearer secret3")),
        ] {
            assert_eq!(header(&user).await.unwrap().as_deref(), expected);
        }
        let info: Value = serde_json::from_str(&std::fs::read_to_string(info).unwrap()).unwrap();
        assert_eq!(
            (&info["kind"], &info["spec"]["cluster"]["server"]),
            (&json!("ExecCredential"), &json!("https://h"))
        );
    }

    #[tokio::test]
    async fn unusable_credentials_are_reported_with_what_to_do() {
        for (user, kind, word) in [
            (json!({ "auth-provider": { "name": "oidc" } }), ErrorKind::Unsupported, "kubectl proxy"),
            (json!({ "client-certificate-data": "%" }), ErrorKind::InvalidConfig, "certificate"),
            (json!({ "tokenFile": "/no/such/file" }), ErrorKind::Unauthorized, "/no/such/file"),
            (json!({ "exec": { "command": "/no/such/program" } }), ErrorKind::Unauthorized, "/no/such/program"),
            (
                json!({ "exec": { "command": "/no/such", "installHint": "run\n  brew" } }),
                ErrorKind::Unauthorized,
                "run brew",
            ),
            (json!({ "token": "secret", "as": "a\nb" }), ErrorKind::InvalidConfig, "control character"),
            (json!({ "tokenFile": "/dev/null" }), ErrorKind::Unauthorized, "is empty"),
            (json!({ "exec": { "command": "false" } }), ErrorKind::Unauthorized, "`false` failed"),
            (json!({ "exec": { "command": "echo", "args": ["secret"] } }), ErrorKind::Unauthorized, "not JSON"),
            (json!({ "exec": { "command": "echo", "args": ["{}"] } }), ErrorKind::Unauthorized, "no token"),
        ] {
            let error = header(&user).await.unwrap_err();
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains(word) && !error.chain().contains("secret"), "{}", error.chain());
        }
    }
}
