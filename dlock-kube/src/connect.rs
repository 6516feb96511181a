//! The driver, and the other ways to connect.

use crate::api::Api;
use crate::cluster::Cluster;
use crate::config::{KUBE_CAPABILITIES, Settings};
use crate::error::is_from_server;
use crate::store::{KubeBackend, KubeStore, StoreInner};
use crate::urls::TABLE;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, Purger};
use dlock_core::backend::{Capabilities, Driver, LockBackend, retry_connect};
use dlock_core::{Clock, Error, ErrorKind, Result, StoreUrl};
use futures_util::FutureExt;
use std::sync::Arc;

/// The driver for `kube:` URLs.
///
/// # Authentication
///
/// The client uses the first of these:
///
/// - the API server in the parameter `endpoint`;
/// - the pod's service account, unless `context` or `KUBECONFIG` is set;
/// - the files in `KUBECONFIG`, or else `~/.kube/config`, in YAML or JSON. As in `kubectl`, the first file that defines
///   a name wins, and a relative path starts in the folder of its file.
///
/// | way to log in | how the client gets new credentials | tested against |
/// |---|---|---|
/// | a pod's service account, `token_file=`, `tokenFile` | It reads the file for each request. | Kubernetes 1.34, but not in a pod |
/// | `token`, a client certificate | It reads the kubeconfig and its files again when the server rejects them. | Kubernetes 1.34; the change against a mock |
/// | `exec` plugin with a token or a certificate (EKS, GKE, AKS, Teleport) | It runs the plugin in the background, five minutes early. | Kubernetes 1.34, with a script as the plugin |
/// | `auth-provider: oidc` | It lets `kubectl` renew the token. No other login needs `kubectl`. | Kubernetes 1.34, with a mock as the issuer |
/// | `as`, `as-uid`, `as-groups`, `as-user-extra` | | Kubernetes 1.34 |
/// | `username` and `password` | As for `token`. | only the header |
///
/// A plugin's first run may take 30 s on top of `op_timeout`. On a terminal, it may ask the user, and take five
/// minutes. Its standard error is the program's. For other providers, run `kubectl proxy`, and use `kube://?endpoint=http://127.0.0.1:8001`.
///
/// The client honours `proxy-url`, `HTTPS_PROXY`, `NO_PROXY`, `tls-server-name` and `insecure-skip-tls-verify` as
/// `kubectl` does. It reads a file with the CA certificate again for each connection. Like `kubectl`, it sends no
/// credentials of a kubeconfig to a server with `http://`. A file may have 200,000 values and 32 MiB of text, with its
/// aliases written out.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        async move { Ok(Arc::new(KubeBackend::with_store(KubeStore::connect(&url).await?)) as Arc<dyn LockBackend>) }
            .boxed()
    })
    // Without `endpoint`, the credentials come from the service account's file or from a kubeconfig.
    .with_changing_credentials(|url| url.param("endpoint").is_none())
    .with_own_thread(true)
    .with_tls_aliases()
}

impl KubeStore {
    /// Connects to the cluster specified by a `kube:` URL.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is invalid or no cluster is found. Also fails if the API server rejects the credentials or does
    /// not reply within `op_timeout`. The time that a credential plugin needs comes on top: up to 30 s, or five
    /// minutes on a terminal.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        let url = &driver().translate(url)?;
        let settings = Settings::read(url)?;
        let clock = Clock::system();
        let answer_by = clock.now() + settings.op_timeout;
        let cluster = clock.timeout_at(answer_by, Cluster::find(&settings, &clock)).await;
        let late = || Err(Error::new(ErrorKind::Unavailable, "reading the kubeconfig took too long; check KUBECONFIG"));
        let cluster = cluster.unwrap_or_else(late)?;
        let time_left = answer_by.since(clock.now());
        cluster.credentials.log_in(&clock, answer_by).await?;
        let answer_by = clock.now() + time_left;
        let api = Api::new(cluster, settings.namespace.clone());
        retry_connect(&clock, answer_by, is_from_server, || api.check(answer_by)).await?;
        let store = Self { inner: Arc::new(StoreInner { api, settings }), purger: Purger::default() };
        Ok(Self { inner: store.inner.clone(), purger: Purger::for_url(store, url)? })
    }
}

#[async_trait]
impl Connect for KubeStore {
    const CAPABILITIES: Capabilities = KUBE_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
