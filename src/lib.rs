//! Distributed locks in the store that you already run: Redis, etcd, ZooKeeper, Consul, DynamoDB, Firestore, Cosmos DB, an
//! object storage bucket, PostgreSQL, MySQL, MariaDB, MongoDB, NATS, Kubernetes, or a file on one machine.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> dlocks::Result<()> {
//! let locks = dlocks::connect("memory:").await?; // or redis://127.0.0.1:6379, local:/var/lib/app/locks.db, …
//! // Waits for the lock, renews it while the closure runs, and releases it. Fails if the lock is lost.
//! locks.lock("invoices/42").run(async |held| charge_card(held.token()).await).await?;
//! # Ok(())
//! # }
//! # async fn charge_card(_: dlocks::FencingToken) {}
//! ```
//!
//! A lock is a *lease*: if the holder does not renew it within the TTL, the store grants the lock to the next client.
//! [`LockGuard::lost`](Held::lost) tells a holder that it has lost the lock. But a holder that was paused may send a request
//! before it notices the loss. With a [fencing token](FencingToken), your database can refuse such requests: see [`fence`].
//!
//! Start at [`Locks`] and [`Lock`]. The manual is the folder `docs` of the repository, and begins with `GETTING-STARTED.md`. Programs
//! without an async runtime use [`blocking`]. To add a store, see [`backend`].
//!
//! | to … | use |
//! |---|---|
//! | run a scheduled job on one of several replicas | [`Job::spawn`] |
//! | run a job once, although several machines start it | [`Locks::job`] |
//! | elect a leader, or find it | [`Locks::election`] |
//! | hold several locks at once | [`Locks::all`] |
//! | take the first free one of several locks | [`Locks::any`] |
//! | take a lock twice, or detect deadlocks | [`Locks::scope`] |
//! | hand a held lock to another process | [`LockGuard::into_ticket`] |
//! | change the store while clients keep running | [`StoreMove`] |
//!
//! # Stores
//!
//! Each store except `memory:` needs a cargo feature. See a store's module for its documentation.
//!
//! | store | URL | feature | module |
//! |---|---|---|---|
//! | the memory of this process | `memory:` | | `memory` |
//! | a file on this machine | `local:/path/locks.db` | `local` | `local` |
//! | Redis, Valkey | `redis://`, `rediss://`, `redis+sentinel://`, `redis+unix://` | `redis`, `redis-tls` | `redis` |
//! | etcd | `etcd://`, `etcds://` | `etcd` | `etcd` |
//! | ZooKeeper | `zk://`, `zks://` | `zk`, `zk-tls` | `zk` |
//! | Consul | `consul://`, `consuls://` | `consul` | `consul` |
//! | DynamoDB | `dynamodb://` | `dynamo` | `dynamo` |
//! | Google Cloud Firestore | `firestore://` | `firestore` | `firestore` |
//! | Azure Cosmos DB | `cosmos://` | `cosmos` | `cosmos` |
//! | Amazon S3 and compatible stores | `s3://` | `s3` | `object` |
//! | Google Cloud Storage | `gs://` | `gcs` | `object` |
//! | Azure Blob Storage | `az://` | `azure` | `object` |
//! | PostgreSQL | `postgres://`, `postgresql://` | `sql` | `sql` |
//! | MySQL, MariaDB | `mysql://`, `mariadb://` | `sql` | `sql` |
//! | MongoDB | `mongodb://`, `mongodb+srv://` | `mongo` | `mongo` |
//! | NATS JetStream | `nats://`, `tls://` | `nats` | `nats` |
//! | Kubernetes | `kube://` | `kube` | `kube` |
//!
//! The features `aws-credentials`, `google-credentials` and `azure-credentials` add the logins of each cloud's own tools, such as SSO,
//! federation and managed identities. The feature `full` enables these and all stores except `mongo`. `etcd` and `full` need `protoc`.
//!
//! The stores use ring for TLS. If your service has another crypto provider, use `sql-no-provider`, `redis-tls-no-provider`,
//! `etcd-no-provider`, `zk-tls-no-provider` or `dynamo-no-provider` instead: `docs/GETTING-STARTED.md` explains them.
//!
//! Most programs call [`connect`]. To use your own pool, client or credentials, add the store's `driver_with(…)` to the [`registry`], and
//! connect through that. A backend's own `connect(&url)` does not apply the client's parameters, such as `prefix` and `ttl`.
//!
//! # Shutting down
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> dlocks::Result<()> {
//! let locks = dlocks::connect("memory:").await?;
//! serve(locks.clone()).await; // such as axum::serve(…).with_graceful_shutdown(signal)
//! locks.close().await?;
//! # Ok(())
//! # }
//! # async fn serve(_: dlocks::Locks) {}
//! ```
//!
//! Call [`close`](Locks::close) only after your service has finished its requests. `close` releases all locks, even those that are
//! still in use.
//!
//! If a request to your service is cancelled, its future is dropped. That drops the guard and releases the lock. Any tasks
//! spawned by the request keep running without the lock. Give each of these tasks a [`Held`], and stop the task when the lock is
//! [`lost`](Held::lost).
//!
//! # Metrics and logs
//!
//! With the `metrics` feature, clients report to the [`metrics`](https://docs.rs/metrics) facade. Install a recorder before you
//! create the first client. Clients also log through [`tracing`](https://docs.rs/tracing). For example, they log a warning for each
//! lost lock. `docs/MONITORING.md` lists the metrics and the warnings.

pub mod blocking;

// The front page shows only what applications use. All other names of `dlock-core` work too, and `backend` documents them.
#[doc(hidden)]
pub use dlock_core::*;
#[doc(inline)]
pub use dlock_core::{
    Acquire, AllGuard, AllHeld, AllLocks, AnyLock, BreakLock, Candidate, Clock, Close, Config, Deadlock, Diagnosis,
    Effect, Election, Error, ErrorKind, FencingToken, Finding, Finished, Held, HolderId, HolderInfo, IntoLock, Job,
    JobGuard, JobHistory, JobOutcome, JobRun, Leader, Leadership, Lock, LockGuard, LockInfo, LockKey, Locks,
    LocksBuilder, LostCause, Mode, Moment, Period, Registry, ReleaseLock, Result, RunState, Scope, ScopeWait,
    ScopedGuard, Severity, SpawnedJob, StoreMove, StoreUrl, Switch, Ticket, TryAcquire, Ttl, WaiterInfo, backend,
    memory,
};

/// Fencing tokens. A [`Gate`](fence::Gate) rejects stale tokens in this process, and a [`SqlFence`](fence::SqlFence) in a database.
pub mod fence {
    pub use dlock_core::fence::*;
    pub use dlock_sql_fence::{Admission, SqlFence};
}

#[cfg(feature = "consul")]
pub use dlock_consul as consul;
#[cfg(feature = "cosmos")]
pub use dlock_cosmos as cosmos;
#[cfg(feature = "dynamo-no-provider")]
pub use dlock_dynamo as dynamo;
#[cfg(feature = "etcd-no-provider")]
pub use dlock_etcd as etcd;
#[cfg(feature = "firestore")]
pub use dlock_firestore as firestore;
#[cfg(feature = "kube")]
pub use dlock_kube as kube;
#[cfg(all(feature = "local", unix))]
pub use dlock_local as local;
#[cfg(feature = "mongo")]
pub use dlock_mongo as mongo;
#[cfg(feature = "nats")]
pub use dlock_nats as nats;
#[cfg(any(feature = "s3", feature = "gcs", feature = "azure"))]
pub use dlock_object as object;
#[cfg(feature = "redis")]
pub use dlock_redis as redis;
#[cfg(feature = "sql-no-provider")]
pub use dlock_sql as sql;
#[cfg(feature = "zk")]
pub use dlock_zk as zk;

/// Connects to the store that a URL specifies.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> dlocks::Result<()> {
/// let locks = dlocks::connect("memory:?ttl=10s&prefix=billing").await?;
/// # locks.close().await
/// # }
/// ```
///
/// Every store accepts the parameters `ttl`, `op_timeout`, `outage`, `local_window`, `prefix` and `label`, which [`LocksBuilder`]
/// explains. `docs/URLS.md` lists all parameters of all stores, such as `lazy` and `own_thread`.
///
/// # Cancel safety
/// Cancel-safe, because the client holds no lock yet.
///
/// # Errors
/// Fails in the same cases as [`Registry::connect_with`].
pub async fn connect(url: &str) -> Result<Locks> {
    registry().connect(url).await
}

/// Returns a registry with all backends whose cargo features are enabled. Add your own backends with [`Registry::with`].
pub fn registry() -> Registry {
    let drivers: Vec<Driver> = vec![
        #[cfg(all(feature = "local", unix))]
        local::driver(),
        #[cfg(all(feature = "local", not(unix)))]
        Driver::new("local", &["local"], &["sync"], |_| {
            let message =
                "lock files need Linux, macOS or another Unix; on this system use a server, such as redis://host";
            Box::pin(std::future::ready(Err(Error::new(ErrorKind::Unsupported, message))))
        }),
        #[cfg(feature = "redis")]
        redis::driver(),
        #[cfg(feature = "sql-no-provider")]
        sql::driver(),
        #[cfg(feature = "etcd-no-provider")]
        etcd::driver(),
        #[cfg(feature = "zk")]
        zk::driver(),
        #[cfg(feature = "consul")]
        consul::driver(),
        #[cfg(feature = "mongo")]
        mongo::driver(),
        #[cfg(feature = "nats")]
        nats::driver(),
        #[cfg(feature = "kube")]
        kube::driver(),
        #[cfg(feature = "dynamo-no-provider")]
        dynamo::driver(),
        #[cfg(feature = "firestore")]
        firestore::driver(),
        #[cfg(feature = "cosmos")]
        cosmos::driver(),
        #[cfg(any(feature = "s3", feature = "gcs", feature = "azure"))]
        object::driver(),
    ];
    let mut registry = drivers.into_iter().rev().fold(Registry::new(), Registry::with);
    for (feature, schemes) in FEATURES {
        if !registry.drivers().iter().any(|driver| driver.schemes().contains(&schemes[0])) {
            registry = registry.with_missing(schemes, feature);
        }
    }
    registry
}

/// The cargo feature that each scheme needs. A store that is not compiled in can't say so itself.
const FEATURES: &[(&str, &[&str])] = &[
    ("local", &["local"]),
    ("redis", &["redis", "redis-sentinel", "redis-socket", "sentinel", "unix", "valkey"]),
    ("redis-tls", &["rediss", "rediss-sentinel", "valkeys"]),
    ("sql", &["postgres", "postgresql", "pgsql", "postgis", "mysql", "mariadb", "mysql2", "trilogy"]),
    ("etcd", &["etcd", "etcds"]),
    ("zk", &["zk", "zookeeper"]),
    ("zk-tls", &["zks"]),
    ("consul", &["consul", "consuls"]),
    ("mongo", &["mongodb"]),
    ("nats", &["nats", "tls"]),
    ("kube", &["kube", "k8s", "kubernetes"]),
    ("dynamo", &["dynamodb", "dynamo"]),
    ("firestore", &["firestore"]),
    ("cosmos", &["cosmos"]),
    ("s3", &["s3", "s3a"]),
    ("gcs", &["gs", "gcs"]),
    ("azure", &["az"]),
];

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(test)]
mod tests {
    #[test]
    fn every_scheme_of_a_store_has_a_feature() {
        for driver in super::registry().drivers().iter().filter(|driver| !["memory", "local"].contains(&driver.name()))
        {
            let table = driver.table().expect("a table");
            for scheme in table.schemes.iter().chain(table.scheme_aliases.iter().map(|(alias, _)| alias)) {
                let family = scheme.split('+').next().unwrap_or(scheme);
                assert!(super::FEATURES.iter().any(|(_, schemes)| schemes.contains(&family)), "{scheme}");
            }
        }
    }
}
