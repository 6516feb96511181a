//! The schemes and parameters of Redis URLs.

use dlock_core::__private::Risk;
use dlock_core::backend::{Driver, LockBackend, Parameter, PathKind, StoreTable};
use dlock_core::{Result, StoreUrl};
use futures_util::future::BoxFuture;
use std::sync::Arc;

pub(crate) const PORT: u16 = 6379;
pub(crate) const SENTINEL_PORT: u16 = 26379;

/// The schemes with TLS come last.
const SCHEMES: &[&str] = &[
    "redis",
    "redis+sentinel",
    "redis-sentinel",
    "sentinel",
    "redis+cluster",
    "redis+unix",
    "redis+socket",
    "redis-socket",
    "unix",
    "rediss",
    "rediss+sentinel",
    "rediss-sentinel",
    "rediss+cluster",
];
const SCHEMES_WITH_TLS: usize = 4;

const BUILT_SCHEMES: &[&str] =
    if cfg!(feature = "tls-no-provider") { SCHEMES } else { SCHEMES.split_at(SCHEMES.len() - SCHEMES_WITH_TLS).0 };

const MOVE_PATTERNS: &str = "add the patterns ~dlock-move/* ~{dlock-move/* to the user";

static TABLE: StoreTable = StoreTable::new("redis", BUILT_SCHEMES, PathKind::Number)
    .examples(&[("Redis", "redis://host:6379")])
    .scheme_aliases(&[("valkey", "redis"), ("valkeys", "rediss")])
    .ports(&[("redis", PORT), ("rediss", 6380)])
    .advice(advice)
    .move_permissions(MOVE_PATTERNS, MOVE_PATTERNS)
    .parameters(&[
        Parameter::setting("db", "The number of the database, if it is not in the path.")
            .default("`0`")
            .selects_locks(),
        Parameter::setting(
            "wait_replicas",
            "How many replicas must have a grant, a renewal or a job's outcome before it counts.",
        )
        .default("with Sentinel or in a cluster, all that respond"),
        Risk::parameter(
            "Turns protections off: `restart` (no pause after a start), `eviction` (accept a server that may evict \
             any key), `failover` (no wait for replicas, no pause after a promotion).",
        ),
        Parameter::CA,
        Parameter::CERT,
        Parameter::KEY,
        Parameter::DOMAIN,
        Parameter::setting(
            "service",
            "The Sentinels' name for the primary, if it is not in the path. Also `master_name`, `sentinelMasterId`.",
        )
        .selects_locks(),
        Parameter::text("sentinel_username", "The user name for the Sentinels."),
        Parameter::secret("sentinel_password", "The Sentinels' own password.")
            .default("the primary's credentials, if a Sentinel requires authentication"),
        Parameter::file("sentinel_password_file", "A file with the Sentinels' own password."),
        Parameter::setting("sentinel_tls", "Whether the Sentinels use TLS, if they differ from the primary.")
            .default("as the scheme says"),
    ]);

fn advice(text: &str) -> Option<&'static str> {
    let scheme = text.split(':').next()?;
    if scheme == "tcp" {
        return Some("name the store in the scheme, as in redis://host:6379");
    }
    (scheme.contains("sentinel") && text.rsplit('@').next()?.contains('#'))
        .then_some("name the primary with ?service=name")
}

/// The names of redis-py, Celery, go-redis, rueidis, Lettuce, fred and Symfony.
const ALIASES: &[(&str, &str)] = &[
    ("database", "db"),
    ("dbindex", "db"),
    ("virtual_host", "db"),
    ("service_name", "service"),
    ("master_name", "service"),
    ("master_set", "service"),
    ("redis_sentinel", "service"),
    ("sentinel_master_id", "service"),
    ("sentinel_service_name", "service"),
    ("sentinel_user", "sentinel_username"),
    ("sentinel_username", "sentinel_username"),
    ("sentinel_password", "sentinel_password"),
];

/// Other clients' settings for pools, time limits and encodings.
const IGNORED: &[&str] = &[
    "abort_connect",
    "client_name",
    "conn_max_idle_time",
    "conn_max_lifetime",
    "connect_timeout",
    "decode_responses",
    "dial_timeout",
    "encoding",
    "family",
    "health_check_interval",
    "library_name",
    "library_version",
    "max_active_conns",
    "max_connections",
    "max_idle_conns",
    "max_redirects",
    "max_retries",
    "max_retry_backoff",
    "min_idle_conns",
    "min_retry_backoff",
    "pool_fifo",
    "pool_size",
    "pool_timeout",
    "protocol",
    "read_timeout",
    "redis_cluster",
    "retry_on_timeout",
    "socket_connect_timeout",
    "socket_keepalive",
    "socket_timeout",
    "timeout",
    "write_timeout",
];

const REFUSED: &[(&str, &str)] = &[
    ("addr", "list all hosts in front of the path, as in redis://h1:6379,h2:6379"),
    ("node", "list all hosts in front of the path, as in redis://h1:6379,h2:6379"),
    ("namespace", "write prefix=name"),
    ("key_prefix", "write prefix=name"),
];

pub(crate) fn driver(
    connect: impl Fn(StoreUrl) -> BoxFuture<'static, Result<Arc<dyn LockBackend>>> + Send + Sync + 'static,
) -> Driver {
    Driver::from_table(&TABLE, connect)
        .with_own_thread(true)
        .with_early_requests()
        .with_login()
        .with_aliases(ALIASES)
        .with_ignored(IGNORED)
        .with_refused(REFUSED)
        .with_tls("redis", "rediss", PORT)
        .with_tls("redis+cluster", "rediss+cluster", PORT)
        .with_tls("redis+sentinel", "rediss+sentinel", SENTINEL_PORT)
        .with_tls("redis-sentinel", "rediss-sentinel", SENTINEL_PORT)
        .with_tls("sentinel", "rediss+sentinel", SENTINEL_PORT)
}
