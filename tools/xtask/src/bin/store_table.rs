//! Prints a document with its generated tables brought up to date. `cargo xtask readme` saves the result.

use dlocks::backend::{Capabilities, Driver, Lifetime, Parameter, StoreTable, Wake};
use dlocks::memory::Memory;
use std::time::Duration;

/// The parameters that the page explains once for all stores.
const COMMON: [&str; 4] = ["create", "clock_margin", "poll", "purge_after"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [kind, file] = &arguments[..] else {
        return Err("usage: store-table store-list|stores|parameters FILE".into());
    };
    let tables = if kind == "stores" {
        vec![("stores", timings())]
    } else if kind == "store-list" {
        vec![("store-list", store_list())]
    } else {
        let registry = dlocks::registry();
        let tables = registry.drivers().iter().filter_map(Driver::table).filter(|table| !table.examples.is_empty());
        tables.map(|table| (table.name, parameters(table))).collect()
    };
    let mut text = std::fs::read_to_string(file)?;
    for (name, table) in tables {
        let begin = format!("<!-- {name}:begin -->\n");
        let end = format!("<!-- {name}:end -->");
        let parts = text.split_once(&begin).and_then(|(before, rest)| Some((before, rest.split_once(&end)?.1)));
        let (before, after) = parts.ok_or_else(|| format!("{file} needs the lines {} and {end}", begin.trim()))?;
        text = format!("{before}{begin}{table}{end}{after}");
    }
    print!("{text}");
    Ok(())
}

fn parameters(table: &StoreTable) -> String {
    let list = |names: Vec<&str>| format!("`{}`", names.join("`, `"));
    let schemes = table.schemes.iter().chain(table.scheme_aliases.iter().map(|(alias, _)| alias));
    let mut text = format!("Schemes: {}.", list(schemes.copied().collect()));
    let shared = [Parameter::CA, Parameter::CERT, Parameter::KEY, Parameter::DOMAIN].map(|parameter| parameter.help);
    let (tls, own): (Vec<&Parameter>, Vec<_>) =
        table.parameters.iter().partition(|parameter| shared.contains(&parameter.help));
    if !tls.is_empty() {
        text += &format!(" [TLS](#tls): {}.", list(tls.iter().map(|parameter| parameter.name).collect()));
    }
    let (common, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|parameter| COMMON.contains(&parameter.name));
    if !common.is_empty() {
        let names: Vec<_> = common.into_iter().map(with_default).collect();
        text += &format!(" [Shared](#shared-parameters): {}.", names.join(", "));
    }
    text = wrapped(&text);
    text += if own.is_empty() { "\n" } else { "\n\n| parameter | meaning | default |\n|---|---|---|\n" };
    for Parameter { name, help, default, selects_locks, .. } in own {
        text += &format!("| `{name}`{} | {help} | {default} |\n", if *selects_locks { " †" } else { "" });
    }
    text
}

/// Breaks a paragraph into lines of at most 120 columns.
fn wrapped(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < 120 => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

fn with_default(Parameter { name, default, .. }: &Parameter) -> String {
    if default.is_empty() { format!("`{name}`") } else { format!("`{name}` (default {default})") }
}

/// Returns the name, the URL, the cargo feature and the capabilities of each store. Servers with the same protocol,
/// such as MySQL and MariaDB, count as one store.
fn stores() -> Vec<(&'static str, &'static str, &'static str, Capabilities)> {
    vec![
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
        ("S3", "`s3://bucket`", "`s3`", dlocks::object::OBJECT_CAPABILITIES),
        ("Azure Blob", "`az://container`", "`azure`", dlocks::object::OBJECT_CAPABILITIES),
        // Google allows one write per second to an object.
        ("Google Cloud Storage", "`gs://bucket`", "`gcs`", with_shortest_ttl(dlocks::object::OBJECT_CAPABILITIES, 15)),
        ("PostgreSQL", "`postgres://host/database`", "`sql`", dlocks::sql::POSTGRES_CAPABILITIES),
        ("MySQL, MariaDB", "`mysql://host/database`", "`sql`", dlocks::sql::MYSQL_CAPABILITIES),
        ("MongoDB", "`mongodb://host/database`", "`mongo`", dlocks::mongo::MONGO_CAPABILITIES),
        ("NATS JetStream", "`nats://host:4222`", "`nats`", dlocks::nats::NATS_CAPABILITIES),
        ("Kubernetes", "`kube://namespace`", "`kube`", dlocks::kube::KUBE_CAPABILITIES),
    ]
}

fn store_list() -> String {
    let link = |(name, _, feature, _)| Some(format!("[{name}]({})", readme_of(feature)?));
    stores().into_iter().filter_map(link).collect::<Vec<_>>().join(" ·\n") + "\n"
}

fn timings() -> String {
    let mut text = String::from(
        "| store | URL | cargo feature | a waiter notices a free lock | a killed process's lock is free after | \
         shortest TTL | `at_least` and tickets |\n",
    );
    text += "|---|---|---|---|---|---|---|\n";
    for (name, url, feature, capabilities) in &stores() {
        let name = readme_of(feature).map_or_else(|| (*name).to_owned(), |path| format!("[{name}](../../{path})"));
        let parks = if *feature == "`zk`" { "no" } else { "yes" };
        let [noticed, free_after, shortest_ttl] = columns(capabilities);
        // The store in memory ends with its process.
        let free_after = if *url == "`memory:`" { "-" } else { free_after.as_str() };
        text += &format!("| {name} | {url} | {feature} | {noticed} | {free_after} | {shortest_ttl} | {parks} |\n");
    }
    text
}

/// Returns the path of the README of the crate that this feature enables.
fn readme_of(feature: &str) -> Option<String> {
    let feature = feature.split('`').nth(1)?;
    Some(format!("dlock-{}/README.md", if ["s3", "azure", "gcs"].contains(&feature) { "object" } else { feature }))
}

fn with_shortest_ttl(mut capabilities: Capabilities, seconds: u64) -> Capabilities {
    capabilities.ttl.min = Duration::from_secs(seconds);
    capabilities
}

fn columns(capabilities: &Capabilities) -> [String; 3] {
    let Capabilities { shared, permits, .. } = *capabilities;
    assert!(shared && permits, "the manual says that all stores have shared locks and permits");
    let noticed = match capabilities.wake {
        Wake::Event => "immediately".to_owned(),
        Wake::Poll(interval) => format!("within {interval:?}"),
    };
    let ttl = if capabilities.lifetime == Lifetime::Session { "its session's TTL" } else { "its TTL" };
    let free_after = match capabilities.death_seen_within {
        Some(delay) if delay.is_zero() => "immediately".to_owned(),
        Some(delay) => format!("{delay:?}"),
        None if capabilities.expires_after_ttls == 1 => format!("{ttl} + {:?}", capabilities.lateness),
        None => format!("{} times {ttl} + {:?}", capabilities.expires_after_ttls, capabilities.lateness),
    };
    [noticed, free_after, format!("{:?}", capabilities.ttl.min)]
}
