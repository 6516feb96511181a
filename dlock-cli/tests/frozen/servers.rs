//! What each store with a server has kept.

use crate::restore::downcast;
use crate::sample::{HELD, Sample, read};
use dlock_fixtures::{RedisServer, wait_until};
use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

const LOST: i32 = 76;

fn assert_locks_are_whole(name: &str) {
    Sample::on_server(name).assert_is_whole();
}

fn assert_job_is_done(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    assert!(!sample.runs("import", "--once-for=batch-7"));
    assert!(sample.runs("import", "--once-for=batch-8"));
}

/// Each line has a cargo feature, a check, and the tests that run it. A test's name is that of its sample.
macro_rules! samples {
    ($($feature:literal $check:ident: $($name:ident)*;)*) => {
        $($(#[cfg(feature = $feature)]
        #[test]
        #[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
        fn $name() {
            $check(&stringify!($name).replace('_', "-"));
        })*)*
    };
}

samples! {
    "redis" assert_all_modes_keep_others_out: redis_first_layout;
    "redis" assert_locks_are_whole: redis_locks;
    "redis" assert_larger_number_of_permits_comes_into_force: redis_mixed_permits;
    "redis" assert_job_is_done: redis_notes;
    "redis" assert_ticket_is_valid: redis_ticket redis_ticket_without_ttl;
    "redis" assert_step_keeps_its_ticket: redis_step;
    "redis" assert_deadlock_is_found: redis_waits;
    "redis" assert_evicted_locks_come_back: redis_copies;
    "redis" assert_new_replica_takes_its_share: redis_shards;
    "etcd" assert_locks_are_whole: etcd_first_layout etcd_locks;
    "etcd" assert_job_is_done: etcd_notes;
    "zk" assert_locks_are_whole: zk_first_layout zk_locks;
    "zk" assert_job_is_done: zk_notes;
    "consul" assert_locks_are_whole: consul_locks;
    "consul" assert_job_is_done: consul_notes;
    "sql" assert_locks_are_whole: postgres_locks postgres_index mariadb_locks mariadb_index;
    "sql" assert_job_is_done: postgres_notes mariadb_notes;
    "sql" assert_posted_request_is_granted: postgres_inbox;
    "sql" assert_promotion_pauses_grants: postgres_marker;
    "mongo" assert_locks_are_whole: mongo_locks mongo_index;
    "mongo" assert_job_is_done: mongo_notes;
    "nats" assert_locks_are_whole: nats_locks;
    "nats" assert_job_is_done: nats_notes;
    "kube" assert_locks_are_whole: kube_locks;
    "kube" assert_job_is_done: kube_notes;
    "dynamo" assert_locks_are_whole: dynamo_locks;
    "dynamo" assert_job_is_done: dynamo_notes;
    "dynamo" assert_posted_release_counts_and_region_stays: dynamo_inbox;
    "firestore" assert_locks_are_whole: firestore_locks;
    "firestore" assert_job_is_done: firestore_notes;
    "cosmos" assert_locks_are_whole: cosmos_locks;
    "cosmos" assert_job_is_done: cosmos_notes;
    "s3" assert_locks_are_whole: s3_locks;
    "s3" assert_job_is_done: s3_notes;
}

/// The checkout takes the shared locks and the permits of this layout for another program's locks.
fn assert_all_modes_keep_others_out(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    for key in ["readers", "pool"] {
        sample.expect(HELD, &["run", "--try", key, "--", "true"]);
    }
}

/// One holder allows two permits, and the other has its own limit of four in the field `mode`.
fn assert_larger_number_of_permits_comes_into_force(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    let smaller = sample.json("show", "pool")["holders"][0]["token"].to_string();
    sample.expect(0, &["break", "--token", &smaller, "pool"]);
    let mut second = sample.command(&["run", "--try", "--permits=4", "pool", "-c", "echo held; cat"]);
    let mut second = second.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    second.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let third = sample.output(&["run", "--try", "--permits=4", "pool", "--", "true"]);
    // This closes the standard input.
    assert!(second.wait().unwrap().success());
    assert!(third.status.success(), "{third:?}");
}

fn assert_ticket_is_valid(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    let ticket = read(&format!("{name}.ticket"));
    let token = sample.json("show", "deploy")["holders"][0]["token"].as_u64().unwrap();
    sample.expect(0, &["renew", "--for=1h", &ticket]);
    sample.expect(0, &["release", &ticket]);
    sample.expect(LOST, &["release", &ticket]);
    assert!(sample.next_token("deploy") > token);
}

fn assert_step_keeps_its_ticket(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    sample.expect(HELD, &["release", "--wait=0s", &read(&format!("{name}.ticket"))]);
}

fn assert_deadlock_is_found(name: &str) {
    let sample = Sample::on_server(name);
    let cycles = sample.expect(1, &["deadlocks", "--json"]);
    assert!(cycles.contains("holds-a") && cycles.contains("holds-b"), "{cycles}");
    sample.assert_is_whole();
}

fn assert_evicted_locks_come_back(name: &str) {
    let sample = Sample::on_server(name);
    let server = downcast::<RedisServer>(sample.server.as_deref().unwrap());
    assert_eq!(server.command(&["DEL", "job", "readers"]), "2");
    sample.assert_is_whole();
}

/// The sample's replica has 10 of 16 shards, because the others keep failing there.
fn assert_new_replica_takes_its_share(name: &str) {
    const FAILING: [usize; 6] = [0, 3, 5, 6, 9, 14];
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let locks = runtime.block_on(dlocks::connect(&sample.url)).unwrap();
    let replica = locks.shards("orders", 16).spawn("replica b", async |_, held| held.resigning().await);
    wait_until("it has the failing shards, and no held one", Duration::from_secs(30), || replica.owned() == FAILING);
    let has_waiter =
        |shard: &usize| sample.json("show", &format!("orders/dlock-shard-{shard}"))["waiters"][0].is_object();
    assert!((0..16).filter(has_waiter).count() <= 8, "it must leave a share to the sample's replica");
}

/// Lets the checkout write the busy record, and so apply its inbox. Returns whether the sender then holds the lock.
#[cfg(any(feature = "sql", feature = "dynamo"))]
fn is_sender_a_holder_after_a_write(sample: &Sample) -> bool {
    sample.expect(0, &["run", "--try", "--shared", "busy", "--", "true"]);
    sample.json("show", "busy")["holders"].as_array().unwrap().iter().any(|holder| holder["label"] == "distant")
}

/// The post creates an entry only if the receipts beside it are read too.
#[cfg(feature = "sql")]
fn assert_posted_request_is_granted(name: &str) {
    let sample = Sample::on_server(name);
    sample.assert_is_whole();
    assert!(is_sender_a_holder_after_a_write(&sample));
}

/// The promotion is in the future, so its pause has not ended.
#[cfg(feature = "sql")]
fn assert_promotion_pauses_grants(name: &str) {
    let sample = Sample::on_server(name);
    let lazy = dlock_fixtures::with_parameters(&sample.url, "lazy=true");
    let error = dlocks::blocking::connect(&lazy).unwrap().lock("job").try_acquire().unwrap_err();
    assert!(error.kind() == dlocks::ErrorKind::Unavailable && error.to_string().contains("failover"), "{error}");
}

#[cfg(feature = "dynamo")]
fn assert_posted_release_counts_and_region_stays(name: &str) {
    const GLOBAL: &str = r#"{"Table":{"Replicas":[{"RegionName":"eu-west-1"},{"RegionName":"us-east-1"}]}}"#;
    let mut sample = Sample::on_server(name);
    let port = sample.server.as_ref().unwrap().port();
    let proxy = dlock_fixtures::HttpProxy::start(port);
    proxy.refuse(|request| request.contains("DescribeTable").then(|| (200, GLOBAL.to_owned())));
    let in_region =
        |region: &str| format!("dynamodb://test:secret@locks?region={region}&endpoint=http://{}", proxy.address());
    sample.url = in_region("us-east-1");
    sample.expect(crate::sample::MISCONFIGURED, &["run", "--try", "other", "--", "true"]);
    sample.url = dlock_fixtures::with_parameters(&in_region("eu-west-1"), dlock_fixtures::PATIENT);
    sample.assert_is_whole();
    assert!(!is_sender_a_holder_after_a_write(&sample));
}

/// The item has no time of its last write. It must neither be purged at once, nor stay forever.
#[cfg(feature = "dynamo")]
#[tokio::test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn dynamo_item_without_a_time_ages_from_the_first_purge_on() {
    use dlocks::backend::record::Purge;
    use futures_util::TryStreamExt;

    let sample = Sample::on_server("dynamo-locks");
    let store = dlocks::dynamo::DynamoStore::connect(&sample.url.parse().unwrap()).await.unwrap();
    let unused = async || store.scan_unused("Pin/", Duration::ZERO).try_collect::<Vec<_>>().await.unwrap().len();
    assert_eq!(unused().await, 0);
    let ages = async {
        while unused().await == 0 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), ages).await.expect("the item counts as unused");
}
