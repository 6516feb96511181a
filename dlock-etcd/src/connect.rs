//! The driver, which connects to the store that a URL names.

use crate::config::PORT;
use crate::store::EtcdBackend;
use crate::urls::TABLE;
use dlock_core::backend::{Driver, LockBackend};
use std::sync::Arc;

/// The driver for `etcd:` and `etcds:` URLs.
///
/// # Logins
///
/// | way to log in | in the URL | tested against |
/// |---|---|---|
/// | user and password | `etcd://app:secret@host`, or `user=` and `password_file=` | etcd 3.4 and 3.6, with simple and JWT tokens |
/// | client certificate | `etcds://host?cert=FILE&key=FILE` | etcd 3.4 |
///
/// After a failed request, the client reads the files of the password and the certificates again. It reads no
/// `ETCDCTL_` variables, and uses no HTTP proxy.
///
/// TLS needs a crypto provider for rustls. If your program has installed one, dlock uses it, and otherwise uses ring.
/// To build without ring, enable the feature `etcd-no-provider` of `dlocks`. dlock then installs the provider that your
/// program links as the default of the process, because the etcd client can only use that default.
///
/// `dlock ls` and `dlock show` need only read permission.
///
/// # Behind `etcd grpc-proxy`
///
/// Use a TTL of at least 3 s, because the proxy delays each keep-alive by up to half a second. List either proxies or
/// members in the URL, not both.
///
/// **If the cluster has authentication, list the members.** The proxy sends keep-alives without the client's login, and
/// etcd refuses them since 3.4.42, 3.5.28 and 3.6.9, so each lock is lost within its TTL. `dlock doctor` warns.
///
/// The proxy responds to a keep-alive with the next reply that it gets for the session, even if that reply belongs to
/// an earlier keep-alive. If replies are held up between the server and the proxy, a holder can overestimate its lease
/// by that delay. Check fencing tokens at the resource, or connect to the members.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        Box::pin(async move { Ok(Arc::new(EtcdBackend::connect(&url).await?) as Arc<dyn LockBackend>) })
    })
    .with_own_thread(true)
    .with_early_requests()
    .with_login()
    .with_tls("etcd", "etcds", PORT)
}
