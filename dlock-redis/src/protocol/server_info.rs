//! What a server says about itself: [`Hello`] and [`Info`].

use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, InfoDict, RedisResult, Value};
use std::collections::HashMap;

/// The reply to `HELLO`, which every user may send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The product and its version, such as `Redis 7.2.4`.
    pub(crate) product: String,
    pub(crate) mode: ServerMode,
    pub(crate) is_replica: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerMode {
    Standalone,
    Cluster,
    Sentinel,
}

impl Hello {
    pub(crate) async fn ask(mut connection: MultiplexedConnection) -> RedisResult<Self> {
        // The `redis` crate discards the reply to its own `HELLO`. The lower case tells the two requests apart in a
        // trace.
        let fields: HashMap<String, Value> = redis::cmd("hello").arg(3).query_async(&mut connection).await?;
        let text =
            |name| fields.get(name).and_then(|value| String::from_redis_value_ref(value).ok()).unwrap_or_default();
        let mut product = format!("{} {}", text("server"), text("version"));
        if let Some(initial) = product.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        let mode = match text("mode").as_str() {
            "cluster" => ServerMode::Cluster,
            "sentinel" => ServerMode::Sentinel,
            _ => ServerMode::Standalone,
        };
        Ok(Self { product, mode, is_replica: matches!(text("role").as_str(), "replica" | "slave") })
    }
}

/// The policy that Dragonfly reports if it may evict any key.
const CACHE_MODE: &str = "eviction";

/// The reply to `INFO`. Managed services often disable `CONFIG`, but not `INFO`.
pub(crate) struct Info(InfoDict);

impl Info {
    /// Returns `None` if the server does not answer, or the user may not ask.
    pub(crate) async fn ask(connection: MultiplexedConnection, section: Option<&str>) -> Option<Self> {
        Self::read(connection, section).await.ok()
    }

    pub(crate) async fn read(mut connection: MultiplexedConnection, section: Option<&str>) -> RedisResult<Self> {
        redis::cmd("INFO").arg(section).query_async(&mut connection).await.map(Self)
    }

    pub(crate) fn get<T: FromRedisValue>(&self, field: &str) -> Option<T> {
        self.0.get(field)
    }

    /// How many replicas may confirm a write. A replica reports once a second, and its lag is rounded.
    pub(crate) fn online_replicas(&self) -> u16 {
        self.count_replicas(|_| true)
    }

    /// How many of those have confirmed a write. One that still loads its copy is online too, but has the offset 0.
    pub(crate) fn proven_replicas(&self) -> u16 {
        self.count_replicas(|fields| !fields.contains(&"offset=0"))
    }

    fn count_replicas(&self, is_wanted: fn(&[&str]) -> bool) -> u16 {
        let mut count = 0;
        for line in (0..u16::MAX).map_while(|at| self.get::<String>(&format!("slave{at}"))) {
            let fields: Vec<_> = line.split(',').collect();
            let is_recent = ["lag=0", "lag=1", "lag=2"].iter().any(|lag| fields.contains(lag));
            count += u16::from(fields.contains(&"state=online") && is_recent && is_wanted(&fields));
        }
        count
    }

    pub(crate) fn eviction(&self) -> Eviction {
        match self.get::<String>("maxmemory_policy") {
            _ if self.get::<u64>("maxmemory") == Some(0) => Eviction::Never,
            None => Eviction::Unknown,
            Some(policy) if policy == "noeviction" => Eviction::Never,
            Some(policy) if policy.starts_with("allkeys-") || policy == CACHE_MODE => Eviction::AnyKey(policy),
            Some(policy) if policy.starts_with("volatile-") => Eviction::KeysWithTtl(policy),
            Some(_) => Eviction::Unknown,
        }
    }
}

/// What a server removes when its memory is full. The text is its `maxmemory-policy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    Never,
    KeysWithTtl(String),
    AnyKey(String),
    Unknown,
}

impl Eviction {
    /// Whether a held lock needs a copy without a TTL (rule D13). Most managed services evict keys with a TTL, also
    /// those that don't report it.
    pub(crate) fn needs_copies(&self) -> bool {
        matches!(self, Self::KeysWithTtl(_) | Self::Unknown)
    }

    /// Says why no client can protect a lock on this server, and what to do.
    pub(crate) fn risk(&self) -> Option<String> {
        let Self::AnyKey(policy) = self else { return None };
        let cure = if policy == CACHE_MODE { "turn off cache_mode" } else { "set it to noeviction or volatile-lru" };
        Some(format!(
            "maxmemory-policy is {policy}, so a full server removes held locks and job histories; {cure}, or use \
             another server"
        ))
    }
}
