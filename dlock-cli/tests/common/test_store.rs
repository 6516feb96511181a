//! [`TestStore`]: a test's store and journal folder. The servers come from `dlock_fixtures::STORES`.

use dlock_fixtures::{PATIENT, Store, TestServer, with_parameters};
use std::time::Duration;
use tempfile::TempDir;

pub struct TestStore {
    pub folder: TempDir,
    pub name: &'static str,
    pub url: String,
    pub server: Option<Box<dyn TestServer>>,
    pub free_after_kill: FreeAfterKill,
}

/// How soon a killed process's lock becomes free.
#[derive(Clone, Copy)]
pub enum FreeAfterKill {
    /// The lock is released immediately, because the store notices that the process is dead.
    AtOnce,
    /// After the process is killed, the lock is freed within its TTL plus this time.
    Ttl(Duration),
}

/// A waiter notices a free lock within this time.
const NOTICED: Duration = Duration::from_millis(500);
/// The TTL in the tests that kill a holder.
const TTL: Duration = Duration::from_secs(2);

/// Defines a constructor for each store, and [`TestStore::all`]. Each line has the store's name, its cargo feature, and
/// the capabilities of its backend.
macro_rules! stores {
    ($($name:ident $feature:literal $capabilities:expr;)*) => {
        impl TestStore {
            $(#[cfg(feature = $feature)]
            pub fn $name() -> Self {
                Self::on(stringify!($name), stringify!($name), $capabilities.expires_within(TTL) - TTL)
            })*

            /// Starts every store, for a test of the full level.
            pub fn all() -> Vec<Self> {
                vec![Self::local(), Self::redis(), $(#[cfg(feature = $feature)] Self::$name()),*]
            }
        }
    };
}

stores! {
    etcd "etcd" dlocks::etcd::EtcdBackend::CAPABILITIES;
    zk "zk" dlocks::zk::ZkBackend::CAPABILITIES;
    consul "consul" dlocks::consul::ConsulBackend::CAPABILITIES;
    dynamo "dynamo" dlocks::dynamo::DYNAMO_CAPABILITIES;
    firestore "firestore" dlocks::firestore::FIRESTORE_CAPABILITIES;
    cosmos "cosmos" dlocks::cosmos::COSMOS_CAPABILITIES;
    s3 "object" dlocks::object::OBJECT_CAPABILITIES;
    gcs "object" dlocks::object::OBJECT_CAPABILITIES;
    azure "object" dlocks::object::OBJECT_CAPABILITIES;
    postgres "sql" dlocks::sql::POSTGRES_CAPABILITIES;
    mariadb "sql" dlocks::sql::MYSQL_CAPABILITIES;
    mongo "mongo" dlocks::mongo::MONGO_CAPABILITIES;
    nats "nats" dlocks::nats::NATS_CAPABILITIES;
    kube "kube" dlocks::kube::KUBE_CAPABILITIES;
}

impl TestStore {
    pub fn local() -> Self {
        let folder = TempDir::new().unwrap();
        let url = format!("local:{}/locks.db", folder.path().display());
        Self { folder, name: "local", url, server: None, free_after_kill: FreeAfterKill::AtOnce }
    }

    pub fn redis() -> Self {
        Self::on("redis", "redis-volatile", Duration::ZERO)
    }

    /// Starts the server of a row in the table of stores. The store may end a lease this much later than its TTL says.
    fn on(name: &'static str, row: &str, lateness: Duration) -> Self {
        let (server, url) = Store::named(row).unwrap().start();
        let free_after_kill = FreeAfterKill::Ttl(lateness + NOTICED);
        Self { folder: TempDir::new().unwrap(), name, url, server: Some(server), free_after_kill }
    }

    /// Gives each request 30 seconds, for a test that is not about time.
    pub fn patient(mut self) -> Self {
        self.url = with_parameters(&self.url, PATIENT);
        self
    }

    /// Returns one client's own network path to a Redis server, and the URL that uses it.
    pub fn link(&self) -> (dlock_fixtures::Relay, String) {
        let link = dlock_fixtures::Relay::to(self.server.as_ref().expect("a store with a server").port());
        let url = link.url(&self.url);
        (link, url)
    }

    /// Pauses a client's process between its writes. In the middle of one, it would block a local store for all
    /// clients.
    pub fn pause_client(&self, process: rustix::process::Pid) {
        let _writer = self.url.strip_prefix("local:").map(|file| {
            let writer = rusqlite::Connection::open(file).unwrap();
            writer.execute_batch("BEGIN IMMEDIATE").unwrap();
            writer
        });
        dlock_fixtures::pause_process(process);
        rustix::process::test_kill_process(process).expect("the paused process exists");
    }

    pub fn kill_server(&mut self) {
        self.server.as_mut().expect("a store with a server").kill();
    }
}

/// Defines one test per store. Each test passes its store to `$check`. If the first argument is `server`, only stores
/// that have a server are tested. Only the feature `__all-tests` runs the tests that need a server.
#[allow(unused_macros, reason = "each test file uses its part")]
macro_rules! on_every {
    (store, $name:ident, $check:expr) => {
        mod $name {
            use super::*;

            on_every!(@tests $check; on_local local "local";);
            on_every!(@servers $check);
        }
    };
    (local_and_redis, $name:ident, $check:expr) => {
        mod $name {
            use super::*;

            on_every!(@tests $check; on_local local "local"; on_redis redis "redis";);
        }
    };
    (server, $name:ident, $check:expr) => {
        mod $name {
            use super::*;

            on_every!(@servers $check);
        }
    };
    (@servers $check:expr) => {
        on_every!(@tests $check;
            on_redis redis "redis";
            on_etcd etcd "etcd";
            on_postgres postgres "sql";
            on_dynamo dynamo "dynamo" "full";
            on_zk zk "zk" "full";
            on_consul consul "consul" "full";
            on_firestore firestore "firestore" "full";
            on_cosmos cosmos "cosmos" "full";
            on_s3 s3 "object" "full";
            on_gcs gcs "object" "full";
            on_azure azure "object" "full";
            on_mariadb mariadb "sql" "full";
            on_mongo mongo "mongo" "full";
            on_nats nats "nats" "full";
            on_kube kube "kube" "full";
        );
    };
    (@tests $check:expr; $($test:ident $store:ident $feature:literal $($level:literal)?;)*) => {
        $(#[cfg(feature = $feature)]
        on_every!(@test $check; $test $store $($level)?);)*
    };
    (@test $check:expr; $test:ident $store:ident $level:literal) => {
        #[test]
        #[ignore = $level]
        fn $test() {
            $check(TestStore::$store());
        }
    };
    (@test $check:expr; $test:ident local) => {
        #[test]
        fn $test() {
            $check(TestStore::local());
        }
    };
    (@test $check:expr; $test:ident $store:ident) => {
        #[test]
        #[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
        fn $test() {
            $check(TestStore::$store());
        }
    };
}
#[allow(unused_imports, reason = "each test file uses its part")]
pub(crate) use on_every;
