//! The driver, which connects to the store that a URL names.

use crate::config::PORT;
use crate::store::{NatsBackend, NatsStore};
use crate::urls::{ALIASES, TABLE};
use dlock_core::backend::{Driver, LockBackend};
use std::sync::Arc;

/// The driver for `nats:` and `tls:` URLs.
///
/// # Authentication
///
/// | way to log in | in the URL | read again for each connection | tested against |
/// |---|---|---|---|
/// | user and password | `nats://app:secret@host`, or `user=` and `password_file=` | the file | NATS 2.15 |
/// | token | `token=` or `token_file=` | the file | NATS 2.15 |
/// | nkey | `nkey=FILE` | yes | NATS 2.15 |
/// | JWT, as in Synadia Cloud | `creds=FILE` | yes | NATS 2.15 with an operator |
/// | client certificate | `tls://host?cert=FILE&key=FILE` | yes | NATS 2.15 |
///
/// dlock reads no `NATS_` variables and no contexts of the `nats` command. Like that command, it uses no HTTP proxy.
///
/// A read-only command, such as `dlock ls`, needs only the subjects `$JS.API.STREAM.INFO.…`, `$JS.API.STREAM.MSG.GET.…`
/// and `_INBOX.>`.
///
/// # Leaf nodes and accounts
///
/// With `nats://leaf/locks?js_domain=hub`, the client publishes to `$JS.hub.API.$KV.locks.>` and
/// `$JS.hub.API.STREAM.…`. It loses its locks while the leaf node is cut off.
///
/// If the account demands a size limit, create the bucket with `max_bytes=64MiB`.
pub fn driver() -> Driver {
    Driver::from_table(&TABLE, |url| {
        Box::pin(async move { Ok(Arc::new(NatsBackend::connect(&url).await?) as Arc<dyn LockBackend>) })
    })
    .with_init(|url| Box::pin(async move { NatsStore::init(&url).await }))
    .with_own_thread(true)
    .with_login()
    .with_aliases(ALIASES)
    .with_registry_only(&["js_domain"])
    .with_tls("nats", "tls", PORT)
}
