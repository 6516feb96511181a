//! The driver, which connects to the store that a URL names.

use crate::config::PORT;
use crate::store::ZkBackend;
use crate::urls::{REFUSED, TABLE};
use dlock_core::backend::{Driver, LockBackend};
use std::sync::Arc;

/// The driver for `zk:` URLs and, with the `tls` feature, for `zks:` URLs.
///
/// # Logins
///
/// | way to log in | in the URL | tested against |
/// |---|---|---|
/// | user and password (ACL scheme `digest`) | `zk://app:secret@host`, or `user=` and `password_file=` | ZooKeeper 3.8 |
/// | client certificate | `zks://host?cert=FILE&key=FILE` | ZooKeeper 3.8 |
/// | SASL, with a password or Kerberos | not supported | |
///
/// The password is part of the nodes' ACL, so the client reads its file only once. The client reads the files of the
/// certificates again with each keep-alive.
///
/// For TLS, the driver links aws-lc, and needs a crypto provider for the whole process. If the program has installed
/// none, `zk-tls` installs ring. `zk-tls-no-provider` adds no ring.
///
/// # Forks
///
/// The `zookeeper-client` crate does all its I/O on one thread, which a forked child lacks. Workers can connect if the
/// parent has no client, or an unused one with `lazy=true`.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        Box::pin(async move { Ok(Arc::new(ZkBackend::connect(&url).await?) as Arc<dyn LockBackend>) })
    })
    .with_own_thread(true)
    .with_early_requests()
    .with_login()
    .with_refused(REFUSED)
    .with_tls("zk", "zks", PORT)
}
