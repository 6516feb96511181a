//! `dlock shards`, and what the exporter says about shards.

use crate::common::{SOON, TestStore, on_every, stderr};
use dlock_fixtures::{wait_until, with_parameters};
use dlocks::SpawnedShards;
use dlocks::blocking::{LockGuard, Locks};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn connect(store: &TestStore) -> Locks {
    dlocks::blocking::connect(&store.url).unwrap()
}

fn replica(store: &TestStore, key: &str, name: &str) -> SpawnedShards {
    connect(store).as_async().shards(key, 8).spawn(name, |_, held| held.resigning())
}

/// What a crashed replica leaves on the members' lock.
fn ghost(locks: &Locks, label: &str) -> LockGuard {
    locks.lock("orders/dlock-members").shared().label(label).acquire().unwrap()
}

/// Runs the command until it exits with `code` and prints `part`, and returns its output.
fn shown(store: &TestStore, arguments: &[&str], code: i32, part: &str) -> String {
    let mut text = String::new();
    wait_until(part, 2 * SOON, || {
        let output = store.output(&[&["shards"], arguments].concat());
        text = String::from_utf8(output.stdout).unwrap();
        println!("{text}");
        output.status.code() == Some(code) && text.contains(part)
    });
    text
}

on_every!(store, healthy_fleet_is_shown_with_its_names_as_text, healthy_fleet_is_shown_with_its_names_as_text);

fn healthy_fleet_is_shown_with_its_names_as_text(store: TestStore) {
    let store = store.patient();
    let locks = connect(&store);
    let _other = locks.lock("orders/dlock-shard-x").acquire().unwrap();
    shown(&store, &[], 0, "no replica shares any shards\n");
    let absent = store.output(&["shards", "orders"]);
    assert!(absent.status.code() == Some(1) && stderr(&absent).contains("no replica shares the shards \"orders\""));

    let odd = "[ticket] \"ü\"\n\x1b[2J\u{202e} [scope 1]";
    let long = "z".repeat(128);
    let replicas = [replica(&store, "orders", odd), replica(&store, "orders", &long)];
    let _nested = replica(&store, "orders/dlock-eu", "c");
    wait_until("the shares are even", SOON, || replicas.iter().all(|replica| replica.owned().len() == 4));
    shown(&store, &[], 0, "orders: 8 shards on 2 replicas\norders/dlock-eu: 8 shards on 1 replica\n");
    let text = shown(&store, &["orders"], 0, "orders: 8 shards on 2 replicas\n");
    let lines: Vec<_> = text.lines().collect();
    assert!(lines.len() == 3 && lines[1].starts_with(&format!("  {odd:?} (joined ")), "{text}");
    for (line, replica) in lines[1..].iter().zip(&replicas) {
        let numbers: Vec<_> = replica.owned().iter().map(usize::to_string).collect();
        assert!(line.ends_with(&format!("owns 4 of its share of 4: {}", numbers.join(" "))), "{text}");
    }

    let text = shown(&store, &["orders", "--json"], 0, "\n");
    assert!(!text.contains(['\x1b', '\u{202e}']));
    let fleet: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        [&fleet["replicas"][0]["name"], &fleet["replicas"][0]["owned"]],
        [&json!(odd), &json!(replicas[0].owned())]
    );
    let shard = replicas[0].owned()[0];
    let expected = json!({ "shard": shard, "state": "owned", "owner": odd, "planned": odd, "fails_on": [] });
    assert_eq!(fleet["shards"][shard], expected);
    let narrow = store.dlock(&["shards", "orders/dlock-eu"]).env("COLUMNS", "30").output().unwrap().stdout;
    assert!(String::from_utf8(narrow).unwrap().lines().all(|line| line.len() <= 30));
}

#[test]
fn move_in_progress_is_no_failure() {
    let store = TestStore::local().patient();
    let slow = connect(&store).as_async().shards("orders", 8).move_within(Duration::MAX);
    let slow = slow.spawn("slow", |_, _| std::future::pending());
    wait_until("the first replica has all shards", SOON, || slow.owned().len() == 8);
    let _next = replica(&store, "orders", "next");
    let text = shown(&store, &["orders"], 0, "orders: 8 shards on 2 replicas, 4 moving\n");
    assert!(text.contains("; from \"slow\" to \"next\"\n") && text.contains("owns 0 of its share of 4\n"), "{text}");
}

#[test]
fn failing_shard_is_named_until_it_works_again() {
    let store = TestStore::local().patient();
    let is_down = Arc::new(AtomicBool::new(true));
    let sink = is_down.clone();
    let _replica = connect(&store).as_async().shards("orders", 8).spawn_fallible("a", move |shard, held| {
        let fails = shard == 5 && sink.load(Ordering::SeqCst);
        async move {
            if fails {
                return Err("a bad row");
            }
            held.resigning().await;
            Ok(())
        }
    });
    shown(&store, &["orders"], 1, "  FAILING: shard 5; the work keeps failing on \"a\"");
    shown(&store, &[], 1, "orders: 8 shards on 1 replica, 1 FAILING\n");
    is_down.store(false, Ordering::SeqCst);
    shown(&store, &[], 0, "orders: 8 shards on 1 replica\n");
}

#[test]
fn crash_loop_is_shown_with_the_shards_that_it_leaves_ownerless() {
    let store = TestStore::local().patient();
    let locks = connect(&store);
    let _ghosts = ["1ab 8 bad", "1ac starts bad", "1ad starts bad"].map(|label| ghost(&locks, label));
    let _healthy = replica(&store, "orders", "good");
    let text = shown(&store, &["orders"], 1, "orders: 8 shards on 2 replicas, 4 OWNERLESS, 2 starts NOT JOINED\n");
    assert!(text.contains("NOT JOINED: \"bad\" (2 starts);") && text.contains("; the share of \"bad\""), "{text}");
}

#[test]
#[ignore = "full: waits until a move takes longer than it may"]
fn replica_whose_runtime_is_blocked_is_named() {
    let mut store = TestStore::redis().patient();
    store.url = with_parameters(&store.url, "ttl=5s");
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let locks = connect(&store);
    let _blocked = runtime.block_on(async {
        let mut replica = locks.as_async().shards("orders", 8).spawn("blocked", |_, held| held.resigning());
        while replica.changed().await.unwrap().len() < 8 {}
        replica
    });
    shown(&store, &["orders"], 1, "orders: NO REPLICA");
    let _healthy = replica(&store, "orders", "good");
    shown(&store, &["orders"], 1, "STUCK: shards 0 1 2 3 4 5 6 7; \"blocked\" seems to hang");
}

#[test]
#[cfg(feature = "exporter")]
fn exporter_counts_replicas_and_troubled_shards_but_no_long_holds() {
    let store = TestStore::redis().patient();
    let exporter = crate::exporter::Exporter::start(&store.url, &["--interval", "0", "--name-after", "0"]);
    let series = |name: &str, value: usize| format!("dlock_store_fleet_{name}{{key=\"orders\"}} {value}");
    let healthy = replica(&store, "orders", "good");
    exporter.wait_for(r#"dlock_store_held_locks{group="orders/dlock-shard-*"} 8"#);
    exporter.wait_for(&series("ownerless_shards", 0));
    let page = exporter.wait_for(&series("replicas", 1));
    let mut holds = page.lines().filter(|line| line.starts_with("dlock_store_") && line.contains("hold_seconds"));
    assert!(holds.all(|line| line.ends_with("} 0")), "{page}");

    let locks = connect(&store);
    let ghosts = ["1ab 8 bad", "1ac starts bad"].map(|label| ghost(&locks, label));
    exporter.wait_for(&series("ownerless_shards", 4));
    exporter.wait_for(&series("unjoined_starts", 1));
    let failure = ghost(&locks, "1ab failed 0 3");
    exporter.wait_for(&series("failing_shards", 2));
    drop((ghosts, failure, healthy));
    exporter.wait_for(&series("replicas", 0));
}
