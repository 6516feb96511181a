//! For each store: the locks that dlock is compared with behind a network, and a counter of requests for loopback.

#[cfg(feature = "dynamo")]
pub(crate) mod dynamodb;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "sql")]
pub(crate) mod mariadb;
#[cfg(feature = "mongo")]
pub(crate) mod mongodb;
#[cfg(feature = "sql")]
pub(crate) mod postgres;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(feature = "sql")]
mod sql_pool;
#[cfg(feature = "zk")]
pub(crate) mod zookeeper;

use crate::harness::Rivals;
use dlock_bench::RequestCounter;

pub(crate) fn rivals(store: &str) -> Result<Rivals, String> {
    match store {
        #[cfg(feature = "sql")]
        "postgres" => Ok(postgres::RIVALS),
        #[cfg(feature = "sql")]
        "mariadb" => Ok(mariadb::RIVALS),
        #[cfg(feature = "redis")]
        "redis" => Ok(redis::RIVALS),
        #[cfg(feature = "mongo")]
        "mongodb" => Ok(mongodb::RIVALS),
        #[cfg(feature = "etcd")]
        "etcd" => Ok(etcd::RIVALS),
        #[cfg(feature = "zk")]
        "zookeeper" => Ok(zookeeper::RIVALS),
        #[cfg(feature = "dynamo")]
        "dynamodb" => Ok(dynamodb::RIVALS),
        _ => Err(format!("{store:?} has no locks to compare with, or this program was built without its feature")),
    }
}

/// Returns `None` if the store's server does not count its requests.
pub(crate) fn request_counter(store: &str, url: &str) -> Option<Box<dyn RequestCounter>> {
    let url = crate::setup::plain_url(url).to_owned();
    match (store, url) {
        #[cfg(feature = "sql")]
        ("postgres", url) => Some(Box::new(postgres::Statements(url))),
        #[cfg(feature = "sql")]
        ("mariadb", url) => Some(Box::new(mariadb::Questions(url))),
        #[cfg(feature = "redis")]
        ("redis", url) => Some(Box::new(redis::Monitor(url))),
        #[cfg(feature = "mongo")]
        ("mongodb", url) => Some(Box::new(mongodb::Commands(url))),
        #[cfg(feature = "etcd")]
        ("etcd", url) => Some(Box::new(etcd::Messages(address(&url)))),
        #[cfg(feature = "zk")]
        ("zookeeper", url) => Some(Box::new(zookeeper::Packets(address(&url)))),
        _ => None,
    }
}

/// Returns the host and the port of `scheme://host:port/path`.
#[cfg(any(feature = "etcd", feature = "zk"))]
fn address(url: &str) -> String {
    url.split(['/', '?']).nth(2).unwrap_or_default().to_owned()
}
