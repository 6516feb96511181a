//! The driver, which connects to the store that a URL names.

use crate::builder::RedisBuilder;
use dlock_core::Result;
use dlock_core::backend::{Driver, LockBackend};
use futures_util::FutureExt;
use redis::Client;
use std::sync::Arc;

/// The driver for Redis and Valkey URLs. The schemes that begin with `rediss` need the cargo feature `tls` or
/// `tls-no-provider`.
///
/// # Servers
///
/// Connecting fails for a server without RESP3 or Lua scripts, a replica, a Sentinel that is addressed as a server, and
/// several hosts that are not a cluster.
///
/// | server | status |
/// |---|---|
/// | Redis 7.0: alone, as a cluster, with Sentinel, over TLS | tested |
/// | Redis 8.8: the same | tested |
/// | Valkey 9.1: alone | tested |
/// | other versions from Redis 6.2 on | should work |
/// | Dragonfly | Not run. The script is tested on a mock that runs it under Lua 5.4. |
/// | ElastiCache Serverless | Not run. Notifications are tested on a mock whose scripts may publish only within their slot. If the service refuses `TIME` in scripts, no lock works, and the error names that command. |
/// | ElastiCache, MemoryDB, Memorystore, Azure Managed Redis, Redis Cloud, Upstash | Not run, and no mock. Every script declares its keys, and the client needs neither `CONFIG` nor `CLIENT`. |
///
/// # Permissions
///
/// The crate's front page lists the usual permissions. Only a cluster needs `+cluster|slots` (in Redis 6.2, write
/// `+cluster`). Without `+info`, the client can't refuse an `allkeys-` policy, and always keeps copies of its locks.
/// With Sentinel or in a cluster, also grant `+wait` in Redis 6.2. Permission to publish on `dlock:*` is not enough to
/// take a lock, because a message only prompts a waiter to ask again.
///
/// A read-only user, as for `dlock ls`, `show`, `jobs` and `exporter`, needs `%R~billing/* %R~{billing/* +@read`,
/// with `+cluster|slots` in a cluster and `+select` outside database 0. Also grant `+time +client|no-touch`: see
/// [`RedisBackend`](crate::RedisBackend).
///
/// For a password that expires, a program can pass a function to [`RedisBuilder::credentials`].
///
/// Without `sentinel_password`, the client tries the primary's credentials if a Sentinel requires authentication. A
/// Sentinel user needs `+sentinel|get-master-addr-by-name`. These permissions are optional:
///
/// | permission | with it, the client |
/// |---|---|
/// | `+sentinel\|master` | follows the newest failover instead of the majority, knows of replicas that are cut off, and lets a running failover finish before it closes |
/// | `+sentinel\|sentinels` | also asks the Sentinels that the URL omits, and ignores those of other deployments |
/// | `+sentinel\|replicas` | does not wait at its start for a replica that is down, and names it in errors |
/// | `+sentinel\|myid` | also recognises a lone Sentinel of another deployment |
/// | `+subscribe &+switch-master &+promoted-slave` | learns of a failover immediately instead of within a second |
pub fn driver() -> Driver {
    driver_that(Ok)
}

/// Like [`driver`], but with the credentials, the TLS settings and the TCP settings of a program's own client.
///
/// Only the URL determines which locks you get, including their database. The client's settings apply only if the URL
/// has the client's host and port, so the other server of a move never gets its password.
///
/// ```no_run
/// # mod dlocks { pub use {dlock_core::*, dlock_redis as redis}; pub fn registry() -> Registry { Registry::new() } }
/// async fn connect(client: redis::Client) -> dlocks::Result<dlocks::Locks> {
///     let registry = dlocks::registry().with(dlocks::redis::driver_with(client));
///     registry.connect("redis://cache.internal:6379?prefix=locks").await
/// }
/// ```
///
/// If that client uses TLS and the process has no crypto provider yet, dlock installs one, because the `redis` crate
/// needs it.
pub fn driver_with(client: Client) -> Driver {
    driver_that(move |of_url| Ok(RedisBuilder::from_client(&client)?.apply_to(of_url)))
}

pub(crate) fn driver_that(adjusts: impl Fn(RedisBuilder) -> Result<RedisBuilder> + Send + Sync + 'static) -> Driver {
    let adjusts = Arc::new(adjusts);
    crate::urls::driver(move |url| {
        let adjusts = adjusts.clone();
        async move { Ok(Arc::new(adjusts(RedisBuilder::from_url(&url)?)?.connect().await?) as Arc<dyn LockBackend>) }
            .boxed()
    })
}
