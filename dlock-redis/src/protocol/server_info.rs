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

/// The reply to `INFO`. Managed services often disable `CONFIG`, but not `INFO`.
pub(crate) struct Info(InfoDict);

impl Info {
    /// Returns `None` if the server does not answer, or the user may not ask.
    pub(crate) async fn ask(mut connection: MultiplexedConnection, section: Option<&str>) -> Option<Self> {
        redis::cmd("INFO").arg(section).query_async(&mut connection).await.ok().map(Self)
    }

    pub(crate) fn get<T: FromRedisValue>(&self, field: &str) -> Option<T> {
        self.0.get(field)
    }

    /// Says why the server may evict locks, or returns `None` if it evicts nothing. All keys of a lock have a TTL, so
    /// the `volatile-` policies remove them too.
    pub(crate) fn eviction_risk(&self) -> Option<String> {
        let policy = self.get::<String>("maxmemory_policy").filter(|policy| policy != "noeviction")?;
        let has_limit = self.get::<u64>("maxmemory") != Some(0);
        has_limit.then(|| {
            format!(
                "maxmemory-policy is {policy}, so a full server removes held locks and grants them again; set it to \
                 noeviction"
            )
        })
    }
}
