//! Twelve processes share three named resources.

use crate::common::{SOON, TestStore, on_every};
use crate::{Instance, PATIENCE, printed};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;

const RESOURCES: [&str; 3] = ["gpu-0", "gpu-1", "gpu-2"];
/// Uses a resource until the standard input is closed. A second user could not create the folder.
const WORK: &str =
    r#"mkdir "$J.$DLOCK_KEY" || exit 9; echo "$DLOCK_KEY $NAME" >> $J; read line; rmdir "$J.$DLOCK_KEY""#;

fn start(store: &TestStore, name: &str, wait: &str) -> Instance {
    // No expiry can hide a lock that was left behind.
    let mut command = store.detached(&["run", "--ttl=10m", "--wait", wait, "--label", name, "--any"]);
    Instance::start(command.args(RESOURCES).args(["-c", WORK]).env("NAME", name))
}

/// Returns the name of the process that took the resource last.
fn user_of(store: &TestStore, resource: &str) -> String {
    let journal = store.journal();
    journal.lines().rev().find_map(|line| line.strip_prefix(resource)).unwrap_or_default().trim().to_owned()
}

fn cancelled_calls_leave_nothing(store: &TestStore) {
    let listed = || printed(store, &["ls", "--json"]);
    let timed_out = start(store, "cancelled-by-time", "3s");
    let signalled = start(store, "cancelled-by-signal", "10m");
    wait_until("a further process waits", PATIENCE, || listed().contains("cancelled-by-signal"));
    kill_process(Pid::from_child(&signalled.0), Signal::TERM).unwrap();
    let (code, message) = signalled.end();
    assert!(matches!(code, None | Some(143)), "{code:?}: {message}");
    timed_out.ends_with(75);
    let left = listed();
    assert!(!left.contains("cancelled") && !store.journal().contains("cancelled"), "{left}");
}

fn each_resource_has_one_user_while_processes_wait(store: TestStore) {
    let store = store.patient();
    let names = (0..12).map(|number| format!("process-{number}"));
    let mut alive: BTreeMap<_, _> = names.map(|name| (name.clone(), start(&store, &name, "10m"))).collect();
    wait_until("three processes work", PATIENCE, || store.journal().lines().count() >= RESOURCES.len());
    cancelled_calls_leave_nothing(&store);
    // The other users keep their resources, so a waiter must notice exactly those that become free.
    for freed in [&[2][..], &[2], &[0, 1, 2], &[1], &[0, 2], &[0], &[0, 1, 2]] {
        wait_until("no resource stays free", SOON, || {
            RESOURCES.iter().all(|one| alive.contains_key(&user_of(&store, one)))
        });
        let mut users: Vec<_> =
            freed.iter().map(|index| alive.remove(&user_of(&store, RESOURCES[*index])).unwrap()).collect();
        users.iter_mut().for_each(Instance::close_input);
        users.into_iter().for_each(|user| user.ends_with(0));
    }
    assert!(alive.is_empty() && store.journal().lines().count() == 12, "{}", store.journal());
    assert_eq!(printed(&store, &["ls", "--json"]), "");
}

on_every!(@tests each_resource_has_one_user_while_processes_wait;
    on_local local "local";
    on_redis redis "redis";
    on_postgres postgres "sql";
    on_etcd etcd "etcd";
);
