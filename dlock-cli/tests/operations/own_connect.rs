//! A store's own `connect` gives no client other locks than its peers have.

use crate::common::TestStore;
use crate::{Steps, succeeds};
use dlock_fixtures::with_parameters;
use dlocks::{ErrorKind, Locks, Result, StoreUrl};

async fn connect(store: &str, url: &StoreUrl) -> Result<Locks> {
    match store {
        "local" => Locks::new(dlocks::local::LocalBackend::connect(url).await?),
        "redis" => Locks::new(dlocks::redis::RedisBackend::connect(url).await?),
        #[cfg(feature = "etcd")]
        "etcd" => Locks::new(dlocks::etcd::EtcdBackend::connect(url).await?),
        #[cfg(feature = "zk")]
        "zk" => Locks::new(dlocks::zk::ZkBackend::connect(url).await?),
        #[cfg(feature = "consul")]
        "consul" => Locks::new(dlocks::consul::ConsulBackend::connect(url).await?),
        #[cfg(feature = "dynamo")]
        "dynamo" => Locks::new(dlocks::dynamo::DynamoBackend::connect(url).await?),
        #[cfg(feature = "firestore")]
        "firestore" => Locks::new(dlocks::firestore::FirestoreBackend::connect(url).await?),
        #[cfg(feature = "cosmos")]
        "cosmos" => Locks::new(dlocks::cosmos::CosmosBackend::connect(url).await?),
        #[cfg(feature = "object")]
        "s3" | "gcs" | "azure" => Locks::new(dlocks::object::ObjectBackend::connect(url).await?),
        #[cfg(feature = "sql")]
        "postgres" => Locks::new(dlocks::sql::PostgresBackend::connect(url).await?),
        #[cfg(feature = "sql")]
        "mariadb" => Locks::new(dlocks::sql::MySqlBackend::connect(url).await?),
        #[cfg(feature = "mongo")]
        "mongo" => Locks::new(dlocks::mongo::MongoBackend::connect(url).await?),
        #[cfg(feature = "nats")]
        "nats" => Locks::new(dlocks::nats::NatsBackend::connect(url).await?),
        #[cfg(feature = "kube")]
        "kube" => Locks::new(dlocks::kube::KubeBackend::connect(url).await?),
        _ => panic!("add the store {store}"),
    }
}

/// Does nothing if the store has no `init` of its own.
#[allow(unused_variables, reason = "the build may have no such store")]
async fn init(store: &str, url: &StoreUrl) -> Result<String> {
    match store {
        #[cfg(feature = "dynamo")]
        "dynamo" => dlocks::dynamo::DynamoStore::init(url).await,
        #[cfg(feature = "firestore")]
        "firestore" => dlocks::firestore::FirestoreStore::init(url).await,
        #[cfg(feature = "cosmos")]
        "cosmos" => dlocks::cosmos::CosmosStore::init(url).await,
        #[cfg(feature = "object")]
        "s3" | "gcs" | "azure" => dlocks::object::ObjectRecordStore::init(url).await,
        #[cfg(feature = "sql")]
        "postgres" => dlocks::sql::PostgresStore::init(url).await,
        #[cfg(feature = "sql")]
        "mariadb" => dlocks::sql::MySqlStore::init(url).await,
        #[cfg(feature = "nats")]
        "nats" => dlocks::nats::NatsStore::init(url).await,
        _ => Ok(String::new()),
    }
}

fn refuses_a_prefix_and_the_old_url(stores: Vec<TestStore>) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for store in &stores {
        runtime.block_on(async {
            let prefixed = with_parameters(&store.url, "prefix=shop").parse().unwrap();
            let error = connect(store.name, &prefixed).await.unwrap_err();
            assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("prefix"), "{error}");
            init(store.name, &prefixed).await.unwrap();
            connect(store.name, &prefixed.with_prefix_handled()).await.unwrap().close().await.unwrap();
        });
        let new = TestStore::local();
        let new = Steps::of(&store.url, &new.url).new;
        let take = || {
            runtime.block_on(async {
                let locks = connect(store.name, &store.url.parse().unwrap()).await.unwrap();
                let taken = locks.lock("k").acquire().await.map(drop);
                locks.close().await.unwrap();
                taken
            })
        };
        succeeds(&["move", "--switch", &store.url, &new]);
        let error = take().unwrap_err();
        assert!(error.to_string().contains(&new), "{}: {error}", store.name);
        crate::fails(1, &["--url", &store.url, "show", "--quiet", "k"]);
        succeeds(&["move", "--switch", "--force", &store.url, &new]);
        take().unwrap();
    }
}

#[test]
fn own_connect_refuses_a_prefix_and_the_old_url() {
    refuses_a_prefix_and_the_old_url(vec![TestStore::local(), TestStore::redis()]);
}

#[test]
#[ignore = "full: starts every server"]
fn own_connect_of_every_store_refuses_a_prefix_and_the_old_url() {
    refuses_a_prefix_and_the_old_url(TestStore::all());
}
