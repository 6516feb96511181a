//! Prints the README's table of stores. `cargo xtask readme` writes this table into the README.

use dlocks::memory::Memory;
use dlocks::{Capabilities, Lifetime, Wake};
use std::time::Duration;

fn main() {
    let stores: &[(&str, &str, &str, Capabilities)] = &[
        ("memory", "`memory:`", "-", Memory::CAPABILITIES),
        ("one machine", "`local:/path/locks.db`", "`local`", dlocks::local::LocalStore::CAPABILITIES),
        ("Redis", "`redis://host:6379`", "`redis`", dlocks::redis::RedisBackend::CAPABILITIES),
        // With their default settings, etcd and ZooKeeper round a shorter TTL up.
        ("etcd", "`etcd://host:2379`", "`etcd`", with_shortest_ttl(dlocks::etcd::EtcdBackend::CAPABILITIES, 2)),
        ("ZooKeeper", "`zk://host:2181`", "`zk`", with_shortest_ttl(dlocks::zk::ZkBackend::CAPABILITIES, 4)),
        ("Consul", "`consul://host:8500`", "`consul`", dlocks::consul::ConsulBackend::CAPABILITIES),
        ("DynamoDB", "`dynamodb://table?region=…`", "`dynamo`", dlocks::dynamo::DYNAMO_CAPABILITIES),
        ("Firestore", "`firestore://project/collection`", "`firestore`", dlocks::firestore::FIRESTORE_CAPABILITIES),
        ("Cosmos DB", "`cosmos://account/database/container`", "`cosmos`", dlocks::cosmos::COSMOS_CAPABILITIES),
        ("S3, Azure Blob", "`s3://bucket`, `az://container`", "`s3`, `azure`", dlocks::object::OBJECT_CAPABILITIES),
        // Google allows one write per second to an object.
        ("Google Cloud Storage", "`gs://bucket`", "`gcs`", with_shortest_ttl(dlocks::object::OBJECT_CAPABILITIES, 15)),
        ("PostgreSQL", "`postgres://host/database`", "`sql`", dlocks::sql::POSTGRES_CAPABILITIES),
        ("MySQL, MariaDB", "`mysql://host/database`", "`sql`", dlocks::sql::MYSQL_CAPABILITIES),
        ("NATS JetStream", "`nats://host:4222`", "`nats`", dlocks::nats::NATS_CAPABILITIES),
        ("Kubernetes", "`kube://namespace`", "`kube`", dlocks::kube::KUBE_CAPABILITIES),
    ];
    println!(
        "| store | URL | cargo feature | a waiter notices a free lock | a killed process's lock is free after | shortest TTL | `at_least` and tickets |"
    );
    println!("|---|---|---|---|---|---|---|");
    for (name, url, feature, capabilities) in stores {
        let name = readme_of(feature).map_or_else(|| (*name).to_owned(), |path| format!("[{name}]({path})"));
        let parks = if *feature == "`zk`" { "no" } else { "yes" };
        println!("| {name} | {url} | {feature} | {} | {parks} |", columns(capabilities).join(" | "));
    }
}

/// Returns the path of the README of the crate that the first of these features enables.
fn readme_of(features: &str) -> Option<String> {
    let feature = features.split('`').nth(1)?;
    Some(format!("dlock-{}/README.md", if ["s3", "gcs"].contains(&feature) { "object" } else { feature }))
}

fn with_shortest_ttl(mut capabilities: Capabilities, seconds: u64) -> Capabilities {
    capabilities.ttl.min = Duration::from_secs(seconds);
    capabilities
}

fn columns(capabilities: &Capabilities) -> [String; 3] {
    let Capabilities { shared, permits, .. } = *capabilities;
    assert!(shared && permits, "the README says that all stores have shared locks and permits");
    let noticed = match capabilities.wake {
        Wake::Event => "at once".to_owned(),
        Wake::Poll(interval) => format!("within {interval:?}"),
    };
    let ttl = if capabilities.lifetime == Lifetime::Session { "its session's TTL" } else { "its TTL" };
    let free_after = match capabilities.death_seen_within {
        Some(delay) => format!("{delay:?}"),
        None if capabilities.expires_after_ttls == 1 => format!("{ttl} + {:?}", capabilities.lateness),
        None => format!("{} times {ttl} + {:?}", capabilities.expires_after_ttls, capabilities.lateness),
    };
    [noticed, free_after, format!("{:?}", capabilities.ttl.min)]
}
