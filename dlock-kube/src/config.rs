//! The settings in a `kube:` URL.

use crate::lease::is_name;
use dlock_core::backend::Capabilities;
use dlock_core::backend::input::TlsOptions;
use dlock_core::backend::record::{Polling, Purger};
use dlock_core::{Config, Error, Result, StoreUrl};
use std::path::PathBuf;
use std::time::Duration;

/// A waiter polls only if it can't watch its Lease.
const POLLING: Polling = Polling {
    interval: Duration::from_millis(240),
    clock_margin: Duration::from_secs(2),
    granularity: Duration::from_millis(1_500),
};

/// The capabilities of this backend with the default settings.
pub const KUBE_CAPABILITIES: Capabilities = POLLING.capabilities();

#[derive(Debug)]
pub(crate) struct Settings {
    /// `None` means the namespace of the pod or of the kubeconfig.
    pub(crate) namespace: Option<String>,
    pub(crate) source: Source,
    /// The TLS settings for [`Source::Endpoint`].
    pub(crate) tls: TlsOptions,
    pub(crate) polling: Polling,
    pub(crate) op_timeout: Duration,
}

/// How the client finds the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The cluster that the client runs in. Outside a cluster, the kubeconfig's current context is used.
    Default,
    /// The name of a context in the kubeconfig.
    Context(String),
    /// The address of an API server.
    Endpoint { address: String, token_file: Option<PathBuf> },
}

impl Settings {
    /// Parses a URL, and reads the certificate file that it refers to.
    pub(crate) fn read(url: &StoreUrl) -> Result<Self> {
        Purger::after_of(url)?;
        let namespace = match url.hosts() {
            [] => None,
            [namespace] if namespace.port.is_none() && is_name(&namespace.name) => Some(namespace.name.clone()),
            _ => {
                let message = "a Kubernetes URL names a namespace and not a host; write kube://namespace, and add \
                               endpoint=https://host:6443 to select an API server";
                return Err(Error::invalid_config(message));
            }
        };
        if !url.path().trim_matches('/').is_empty() || url.username().is_some() || url.password().is_some() {
            return Err(Error::invalid_config(
                "a Kubernetes URL can contain only a namespace and parameters; write kube://namespace",
            ));
        }
        let ca = url.param("ca");
        let token_file = url.param("token_file").map(PathBuf::from);
        let source = match (url.param("endpoint"), url.param("context")) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid_config(
                    "a Kubernetes URL can't have both endpoint and context; remove one of them",
                ));
            }
            (Some(address), None) if address.contains('@') => {
                let message = "the parameter endpoint can't contain a user or a password; write a token to a file, \
                               and add token_file=/path/to/file";
                return Err(Error::invalid_config(message));
            }
            (Some(address), None) if address.starts_with("http://") && ca.is_some() => {
                return Err(Error::invalid_config("the parameter ca is for TLS; write an endpoint with https://"));
            }
            (Some(address), None) if address.starts_with("https://") || address.starts_with("http://") => {
                Source::Endpoint { address: address.trim_end_matches('/').to_owned(), token_file }
            }
            (Some(_), None) => {
                return Err(Error::invalid_config("the parameter endpoint must begin with https:// or http://"));
            }
            _ if ca.is_some() || token_file.is_some() => {
                return Err(Error::invalid_config(
                    "the parameters ca and token_file need the parameter endpoint; add endpoint=https://host:6443",
                ));
            }
            (None, Some(context)) => Source::Context(context.to_owned()),
            (None, None) => Source::Default,
        };
        let tls = TlsOptions::from_files(ca, None, None)?;
        Ok(Self { namespace, source, tls, polling: POLLING.with_url(url)?, op_timeout: Config::op_timeout_of(url)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    fn read(url: &str) -> Result<Settings> {
        Settings::read(&url.parse().unwrap())
    }

    #[test]
    fn url_names_a_namespace_and_optionally_a_cluster() {
        for (url, namespace, source) in [
            ("kube:", None, Source::Default),
            ("kube://", None, Source::Default),
            ("kube://jobs", Some("jobs"), Source::Default),
            ("kube:///?context=prod", None, Source::Context("prod".to_owned())),
            (
                "kube://jobs?endpoint=https://10.0.0.1:6443/&token_file=/run/token",
                Some("jobs"),
                Source::Endpoint { address: "https://10.0.0.1:6443".to_owned(), token_file: Some("/run/token".into()) },
            ),
        ] {
            let settings = read(url).unwrap();
            assert_eq!((settings.namespace.as_deref(), settings.source), (namespace, source), "{url}");
        }
    }

    #[test]
    fn wrong_settings_are_reported_with_what_to_write() {
        for (url, word) in [
            ("kube://host:6443", "endpoint="),
            ("kube://a,b", "kube://namespace"),
            ("kube://a%2Fb", "kube://namespace"),
            ("kube:jobs", "kube://namespace"),
            ("kube://jobs/nightly", "kube://namespace"),
            ("kube://:token@jobs", "kube://namespace"),
            ("kube://?endpoint=host:6443", "must begin with"),
            ("kube://?endpoint=https://me:secret@host", "token_file="),
            ("kube://?endpoint=https://host&context=prod", "both"),
            ("kube://?token_file=/run/token", "endpoint="),
            ("kube://?endpoint=https://host&ca=/no/such/file", "can't be read"),
            ("kube://?clock_margin=1s", "2s to 1h"),
        ] {
            let error = read(url).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(error.to_string().contains(word) && !error.chain().contains("secret"), "{url}: {error}");
        }
    }
}
