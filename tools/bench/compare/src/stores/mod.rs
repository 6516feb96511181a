//! On each store, the benchmark compares dlock with the store's raw client and with other lock libraries.

#[cfg(feature = "consul")]
pub(crate) mod consul;
#[cfg(feature = "dynamo")]
pub(crate) mod dynamodb;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "kube")]
pub(crate) mod kubernetes;
#[cfg(feature = "local")]
pub(crate) mod local;
#[cfg(feature = "sql")]
pub(crate) mod mariadb;
#[cfg(feature = "mongo")]
pub(crate) mod mongodb;
#[cfg(feature = "nats")]
pub(crate) mod nats;
#[cfg(feature = "sql")]
pub(crate) mod postgres;
#[cfg(feature = "redis")]
pub(crate) mod redis;
#[cfg(feature = "sql")]
mod sql_pool;
#[cfg(feature = "zk")]
pub(crate) mod zookeeper;

use crate::harness::Rivals;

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
