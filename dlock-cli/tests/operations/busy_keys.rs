//! A distant command whose writes all lose against those of near clients, in a store without inboxes.

use crate::common::{SOON, TestStore, stderr, wait_for_exit};
use dlock_fixtures::Relay;
use dlocks::{ErrorKind, Lock};
use std::time::Duration;
use tokio::runtime::Runtime;

const KEY: &str = "busy";
const CAUSE: &str = "other clients kept changing the lock";
/// Even on a busy machine, the near clients never stand still for this long.
const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Four clients keep taking and releasing the lock, until the runtime is dropped.
fn near_load(store: &TestStore, mode: fn(Lock) -> Lock) -> Runtime {
    let runtime = Runtime::new().unwrap();
    for _ in 0..4 {
        let lock = mode(runtime.block_on(dlocks::connect(&store.url)).unwrap().lock(KEY));
        runtime.spawn(async move {
            loop {
                let ran = lock.run(async |_| tokio::time::sleep(Duration::from_millis(10)).await).await;
                // A near client may lose too. But once the runtime ends, each call fails without yielding.
                if ran.is_err_and(|error| error.kind() == ErrorKind::Closed) {
                    break;
                }
            }
        });
    }
    runtime
}

/// Returns a slow network path to the store, and the URL that uses it.
fn distant(store: &TestStore) -> (Relay, String) {
    let relay = Relay::slow(store.server.as_ref().unwrap().port(), ROUND_TRIP);
    let url = dlock_fixtures::with_parameters(&relay.url(&store.url), "op_timeout=10s");
    (relay, url)
}

#[track_caller]
fn assert_names_the_cause(messages: &str) {
    let blames_others = ["not answer", "has failed", "held", "in use"].iter().any(|blame| messages.contains(blame));
    assert!(messages.contains(CAUSE) && !blames_others, "{messages}");
}

fn assert_wait_names_the_cause(mode: fn(Lock) -> Lock, options: &[&str]) {
    let store = TestStore::nats();
    let _load = near_load(&store, mode);
    let (_relay, url) = distant(&store);
    let output = store.output(&[&["run", "--url", &url, "--wait", "20s"], options, &[KEY, "--", "true"]].concat());
    assert_eq!(output.status.code(), Some(75), "{output:?}");
    assert_names_the_cause(&stderr(&output));
}

#[test]
#[ignore = "full: the command waits for twenty seconds"]
fn distant_wait_for_a_free_permit_names_the_cause() {
    assert_wait_names_the_cause(|lock| lock.permits(50), &["--permits", "50"]);
}

#[test]
#[ignore = "full: the command waits for twenty seconds"]
fn distant_writer_that_cannot_join_the_queue_names_the_cause() {
    assert_wait_names_the_cause(Lock::shared, &[]);
}

#[test]
#[ignore = "full: the permit must expire"]
fn distant_command_that_loses_its_permit_names_the_cause() {
    let store = TestStore::nats();
    let (_relay, url) = distant(&store);
    let script = "echo started >> $J; sleep 600";
    let command = store.start(&["run", "--url", &url, "--ttl", "15s", "--permits", "50", KEY, "-c", script], "started");
    let _load = near_load(&store, |lock| lock.permits(50));
    let (code, messages) = wait_for_exit(command, 2 * SOON);
    assert_eq!(code, Some(76), "{messages}");
    assert_names_the_cause(&messages);
    let loss = messages.lines().find(|line| line.contains("was lost"));
    assert!(loss.is_some_and(|loss| loss.contains(CAUSE)), "{messages}");
}
