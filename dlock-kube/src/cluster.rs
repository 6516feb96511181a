//! [`Cluster`]: where the API server is, and how the client connects to it.

use crate::config::{Settings, Source};
use crate::credentials::Credentials;
use crate::kubeconfig::{Kubeconfig, Reload};
use crate::kubeconfig_files::text;
use crate::plugin::Plugin;
use crate::renewal::{Issuer, Renewal};
use dlock_core::backend::Host;
use dlock_core::backend::input::{TlsOptions, read_file};
use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_http::http::HeaderMap;
use dlock_http::{HttpClient, Proxy};
use std::path::Path;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Cluster {
    /// The URL of the API server, such as `https://10.0.0.1:443`.
    pub(crate) address: String,
    pub(crate) tls: Option<TlsOptions>,
    /// Whether the kubeconfig has turned off the check of the server's certificate.
    pub(crate) is_unverified: bool,
    pub(crate) proxy: Proxy,
    pub(crate) credentials: Credentials,
    /// The headers with which the client acts as another user.
    pub(crate) impersonation: HeaderMap,
    /// The default namespace for Leases. The `kube:` URL can override it.
    pub(crate) namespace: String,
}

/// The folder in which each pod finds the credentials of its service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const NAMESPACE: &str = "default";

impl Cluster {
    pub(crate) fn new(address: String, tls: Option<TlsOptions>, credentials: Credentials) -> Self {
        let impersonation = HeaderMap::new();
        Self {
            address,
            tls,
            is_unverified: false,
            proxy: Proxy::from_env_except_loopback(),
            credentials,
            impersonation,
            namespace: NAMESPACE.to_owned(),
        }
    }

    /// Finds the cluster that a URL specifies.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn find(settings: &Settings, clock: &Clock) -> Result<Self> {
        match &settings.source {
            Source::Endpoint { address, token_file } => {
                let tls = address.starts_with("https:").then(|| settings.tls.clone());
                let credentials =
                    token_file.clone().map_or(Credentials::NoToken, |file| Credentials::token_file(file, None));
                Ok(Self::new(address.clone(), tls, credentials))
            }
            Source::Context(context) => Kubeconfig::load(Some(context)).await?.to_cluster(clock),
            Source::Default => {
                let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
                match Self::of_pod(variable, Path::new(SERVICE_ACCOUNT))? {
                    Some(cluster) => Ok(cluster),
                    None => Kubeconfig::load(None).await?.to_cluster(clock),
                }
            }
        }
    }

    /// Creates an HTTP client for the API server. `identity` replaces the cluster's client certificate.
    pub(crate) fn client(&self, identity: Option<&TlsOptions>) -> Result<HttpClient> {
        let tls = self.tls.clone().map(|tls| match identity {
            Some(identity) => tls.with_identity_of(identity),
            None => tls,
        });
        Ok(HttpClient::with_options(tls.as_ref())?.with_proxy(self.proxy.clone()))
    }

    /// Returns the cluster in which this process runs. Returns `None` unless the process runs in a pod with a service
    /// account. Also returns `None` if the `KUBECONFIG` variable is set.
    fn of_pod(variable: impl Fn(&str) -> Option<String>, folder: &Path) -> Result<Option<Self>> {
        let token = folder.join("token");
        let Some(name) = variable("KUBERNETES_SERVICE_HOST") else { return Ok(None) };
        if variable("KUBECONFIG").is_some() || !token.exists() {
            return Ok(None);
        }
        let port = variable("KUBERNETES_SERVICE_PORT").and_then(|port| port.parse().ok());
        let tls = TlsOptions::from_files(folder.join("ca.crt").to_str(), None, None)?;
        let namespace = read_file("the service account's file", folder.join("namespace"))?.trim().to_owned();
        let address = format!("https://{}", Host { name, port });
        Ok(Some(Self { namespace, ..Self::new(address, Some(tls), Credentials::token_file(token, None)) }))
    }
}

/// `kubectl` replaces an OIDC token only when it has less than ten seconds left.
const OIDC_MARGIN: Duration = Duration::from_secs(5);

impl Kubeconfig {
    fn to_cluster(&self, clock: &Clock) -> Result<Cluster> {
        let cluster = self.cluster();
        let server = text(&cluster["server"]).ok_or_else(|| {
            Error::invalid_config(format!("the kubeconfig has no API server for the context {:?}", self.context()))
        })?;
        let mut tls = match (self.data(cluster, "certificate-authority")?, text(&cluster["certificate-authority"])) {
            (Some((what, pem)), _) => TlsOptions::default().with_ca(&what, &pem)?,
            (None, file) => TlsOptions::from_files(file, None, None)?,
        };
        let address = if server.contains("://") { server.to_owned() } else { format!("http://{server}") };
        // As in `kubectl`, credentials are never sent in clear text.
        let has_tls = address.starts_with("https:");
        let credentials = if has_tls { self.credentials(&tls, clock)? } else { Credentials::NoToken };
        if !has_tls && self.user().as_object().is_some_and(|fields| !fields.is_empty()) {
            let context = self.context();
            tracing::warn!(context, "the kubeconfig's server has no TLS, so it gets no credentials; write https://");
        }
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
            tls: has_tls.then_some(tls),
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
            let message = "the kubeconfig has an auth-provider that dlock does not support; use the provider's \
                           credential plugin, or run `kubectl proxy`, and add \
                           endpoint=http://127.0.0.1:8001 to the URL";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let has_expired = login.expires.is_some_and(|expires| expires.since(clock.now()) < OIDC_MARGIN);
        let needs_token = has_oidc && (login.header.is_none() || has_expired);
        let reload = Reload { context: self.context().to_owned(), server: self.cluster()["server"].clone(), has_oidc };
        Ok(Credentials::Renewed(Renewal::new(Issuer::Kubeconfig(reload), (!needs_token).then_some(login), clock)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_fixtures::Certificate;
    use serde_json::{Value, json};

    #[test]
    fn pod_uses_its_own_cluster_unless_the_environment_names_another_one() {
        let folder = tempfile::tempdir().unwrap();
        let write_authority = || {
            std::fs::rename(Certificate::make(folder.path()).certificate, folder.path().join("ca.crt")).unwrap();
            std::fs::read_to_string(folder.path().join("ca.crt")).unwrap()
        };
        let authority = write_authority();
        std::fs::write(folder.path().join("namespace"), "jobs\n").unwrap();
        let find = |variables: &[(&str, &str)]| {
            let variable = |name: &str| Some(variables.iter().find(|(known, _)| *known == name)?.1.to_owned());
            Cluster::of_pod(variable, folder.path()).unwrap()
        };
        let pod = [("KUBERNETES_SERVICE_HOST", "fd00::1"), ("KUBERNETES_SERVICE_PORT", "443")];
        assert!(find(&pod).is_none(), "this pod has no service account");
        std::fs::write(folder.path().join("token"), "secret").unwrap();
        let cluster = find(&pod).unwrap();
        assert_eq!((&*cluster.address, &*cluster.namespace), ("https://[fd00::1]:443", "jobs"));
        let tls = cluster.tls.unwrap();
        assert_eq!(tls.ca_pem(), Some(authority));
        std::fs::remove_file(folder.path().join("server.key")).unwrap();
        let next = write_authority();
        assert_eq!(tls.current().ca_pem(), Some(next), "the client follows a new authority");
        assert!(find(&[pod[0], ("KUBECONFIG", "/home/me/config")]).is_none());
        assert!(find(&[]).is_none());
    }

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
