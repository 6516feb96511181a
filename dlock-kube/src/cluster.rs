//! [`Cluster`]: where the API server is, and how the client connects to it.

use crate::config::{Settings, Source};
use crate::credentials::Credentials;
use crate::kubeconfig::Kubeconfig;
use dlock_core::input::{TlsOptions, read_file};
use dlock_core::{Clock, Host, Result};
use dlock_http::http::HeaderMap;
use dlock_http::{HttpClient, Proxy};
use std::path::Path;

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
pub(crate) const NAMESPACE: &str = "default";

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

    /// Returns the cluster in which this process runs. Returns `None` unless the process runs in a pod with a service account. Also returns
    /// `None` if the `KUBECONFIG` variable is set.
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

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_fixtures::Certificate;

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
}
