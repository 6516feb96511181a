//! dlock works on servers with their default settings.
#![allow(clippy::unwrap_used)]

#[cfg(feature = "zk")]
mod busy_lock;
#[path = "../common/mod.rs"]
mod common;
#[cfg(feature = "zk")]
mod of_zookeeper;
mod service;

use common::{TestStore, stderr};
use dlock_fixtures::{Store, TestServer, is_full};
use serde_json::Value;

/// The cases of `dlock check` at the short level.
const GROUPS: [&str; 4] = ["basics::", "exclusion::", "tokens::", "notes::"];

fn store_on(server: Box<dyn TestServer>, url: String) -> TestStore {
    TestStore { url, server: Some(server), ..TestStore::local() }
}

fn stock(name: &str) -> TestStore {
    let (server, url) = Store::named(name).unwrap().start_stock();
    store_on(server, url)
}

/// `warnings` are the topics on which the doctor must advise the owner of such a server.
fn commands_work(store: &TestStore, warnings: &[&str]) {
    let report: Value = serde_json::from_slice(&store.output(&["doctor", "--json"]).stdout).unwrap();
    let findings = report["findings"].as_array().unwrap().iter();
    let warned = findings.filter(|finding| finding["severity"] == "warning").map(|finding| &finding["topic"]);
    assert!(report["verdict"] != "unfit" && warned.eq(warnings), "{report:#}");

    for group in if is_full() { &[""][..] } else { &GROUPS } {
        let output = store.output(&["check", group]);
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{printed}{}", stderr(&output));
        println!("{}", printed.lines().last().unwrap());
    }

    std::fs::write(store.path("journal"), "0").unwrap();
    let add_one = ["run", "--wait=2m", "counter", "-c", "n=$(cat $J); sleep 0.2; echo $((n + 1)) > $J"];
    for mut process in [(); 3].map(|()| store.dlock(&add_one).spawn().unwrap()) {
        assert!(process.wait().unwrap().success());
    }
    for _ in 0..2 {
        let output = store.output(&["run", "--once-for=v1", "migration", "-c", "echo migrated >> $J"]);
        assert!(output.status.success(), "{}", stderr(&output));
    }
    assert_eq!(store.journal(), "3\nmigrated\n");
}

/// Defines a module for each store. A line has its name, its feature, how it starts, and the doctor's warnings.
macro_rules! stores {
    ($($(#[$level:meta])* $name:ident $feature:literal $store:expr, $warnings:expr;)*) => {
        $(#[cfg(feature = $feature)]
        mod $name {
            use super::*;

            #[test]
            $(#[$level])*
            fn commands_and_a_service_work() {
                let store = $store;
                commands_work(&store, &$warnings);
                service::works_with_any_ttl(&store.url);
            }
        })*
    };
}

stores! {
    #[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
    redis "redis" stock("redis"), ["persistence"];
    #[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
    etcd "etcd" stock("etcd"), [];
    #[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
    zookeeper "zk" stock("zk"), [];
    #[ignore = "full: a further store"]
    consul "consul" stock("consul"), [];
    #[ignore = "full: a further store"]
    postgres "sql" stock("postgres"), [];
    #[ignore = "full: a further store"]
    mariadb "sql" stock("mariadb"), [];
    #[ignore = "full: a further store"]
    mongo "mongo" stock("mongo"), [];
    #[ignore = "full: a further store"]
    nats "nats" stock("nats"), [];
    #[ignore = "full: a further store"]
    kube "kube" stock("kube"), [];
    #[ignore = "full: a further store"]
    minio "s3" minio(), [];
}

#[cfg(feature = "s3")]
fn minio() -> TestStore {
    let server = dlock_fixtures::ObjectServer::start(dlock_fixtures::ObjectServerKind::Minio);
    let url = server.url();
    store_on(Box::new(server), url)
}

#[cfg(feature = "dynamo")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn service_works_on_the_emulator_of_dynamodb() {
    service::works_with_any_ttl(&stock("dynamo").url);
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn stopped_database_is_not_called_a_busy_pool() {
    let check = async |name| {
        let mut store = stock(name);
        let locks = dlocks::connect(&store.url).await.unwrap();
        store.kill_server();
        // The first call still has a connection, and finds it closed.
        locks.inspect("k").await.unwrap_err();
        let (tried, waited) = tokio::join!(locks.lock("a").try_acquire(), locks.lock("b").acquire());
        for message in [tried.unwrap_err().chain(), waited.unwrap_err().chain()] {
            assert!(message.contains("that the server is running") && !message.contains("pool"), "{message}");
        }
    };
    tokio::join!(check("postgres"), check("mariadb"));
}
