//! Eight instances start at once with a migration, and the first one is killed.

use crate::common::{TestStore, on_every};
use crate::{Instance, PATIENCE, runs, states};

const MIGRATION: &str =
    r#"if mkdir "$J.first"; then echo "$INSTANCE hangs" >> $J; read line; else sleep 0.5; echo migrated >> $J; fi"#;

fn migration_succeeds_once_and_nobody_goes_on_before(store: TestStore) {
    let store = store.patient();
    let start = |number: usize| {
        let mut command = store.detached(&["run", "--once-for=schema-42", "--ttl=5s", "migration", "-c", MIGRATION]);
        Instance::start(command.env("INSTANCE", number.to_string()))
    };
    let mut instances: Vec<_> = (0..8).map(start).collect();
    store.wait_for("hangs", PATIENCE);
    let number = store.journal().split(' ').next().unwrap().parse().unwrap();
    let first = instances.remove(number);
    std::thread::scope(|scope| {
        for instance in instances {
            scope.spawn(|| {
                instance.ends_with(0);
                assert!(store.journal().contains("migrated"), "an instance has gone on before the migration");
            });
        }
        store.wait_for_waiter("migration");
        drop(first);
    });
    assert_eq!(store.journal(), format!("{number} hangs\nmigrated\n"));
    assert_eq!(states(&runs(&store)), ["never_ended", "succeeded"]);
}

on_every!(@tests migration_succeeds_once_and_nobody_goes_on_before;
    on_local local "local";
    on_redis redis "redis";
    on_postgres postgres "sql" "full: waits for an expiry";
    on_etcd etcd "etcd" "full: waits for an expiry";
    on_zk zk "zk" "full: waits for an expiry";
    on_dynamo dynamo "dynamo" "full: waits for an expiry";
);
