//! The driver, which connects to the store that a URL names.

use crate::store::ConsulBackend;
use crate::urls::TABLE;
use dlock_core::backend::{Driver, LockBackend};
use std::sync::Arc;

/// The driver for `consul:` and `consuls:` URLs.
///
/// # Authentication
///
/// | way to log in | how | tested against |
/// |---|---|---|
/// | ACL token | `consul://:TOKEN@host`, `token=` or `CONSUL_HTTP_TOKEN` | Consul 1.7 |
/// | ACL token in a file, as `consul login` writes it | `token_file=` or `CONSUL_HTTP_TOKEN_FILE`; read for each request | Consul 1.7 |
/// | client certificate | `cert=` and `key=`, or their variables; read for each connection | Consul 1.7, outside the test suite |
/// | password for a proxy in front of Consul | `CONSUL_HTTP_AUTH` | a test proxy |
///
/// For `dlock ls` and `dlock show`, `read` on the keys is enough. To limit a token to `--prefix billing`, replace the
/// rule for `dlock/` by two: for `dlock/billing=2f` and `dlock/.withdrawn/`.
///
/// # Variables
///
/// The client honours the variables of the `consul` command. The URL takes precedence.
///
/// | variable | effect |
/// |---|---|
/// | `CONSUL_HTTP_ADDR` | The address, if the URL has no host: `consul://` or `consul:///prefix`. Unix sockets are not supported. |
/// | `CONSUL_HTTP_SSL` | Turns TLS on for that address. With it, `consul://host` is rejected. |
/// | `CONSUL_HTTP_TOKEN_FILE`, `CONSUL_HTTP_TOKEN` | The ACL token. The file takes precedence. |
/// | `CONSUL_HTTP_AUTH` | `user:password` for HTTP basic authentication. |
/// | `CONSUL_CACERT`, `CONSUL_CAPATH` | A file or a folder with the CA certificates. The folder is read once. |
/// | `CONSUL_CLIENT_CERT`, `CONSUL_CLIENT_KEY`, `CONSUL_TLS_SERVER_NAME` | The same as `cert`, `key` and `domain`. |
/// | `CONSUL_NAMESPACE`, `CONSUL_PARTITION` | The same as `ns` and `partition`, if the URL has no host. Otherwise, only a warning. |
/// | `CONSUL_HTTP_SSL_VERIFY` | Only a warning. dlock always checks the server's certificate. |
/// | `HTTP_PROXY`, `HTTPS_PROXY`, `NO_PROXY` | The proxy for all servers except those on this machine. |
///
/// Each namespace and partition has its own locks. They need Consul Enterprise, and are tested only against a mock.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        Box::pin(async move { Ok(Arc::new(ConsulBackend::connect(&url).await?) as Arc<dyn LockBackend>) })
    })
    .with_own_thread(true)
    .with_login()
    .with_changing_credentials(|_| std::env::var_os("CONSUL_HTTP_TOKEN_FILE").is_some_and(|file| !file.is_empty()))
    .with_aliases(&[("token", "password"), ("token_file", "password_file"), ("namespace", "ns")])
    .with_registry_only(&["ns", "partition"])
    .with_tls("consul", "consuls", 8501)
}
