//! The case of the group `basics` that runs before any other client has connected.

use crate::case::declare;
use crate::context::{CaseContext, Client, OP_TIMEOUT, OrFail, PATIENCE, answered, inspect, joined, now, release};
use crate::delay::fail_with;
use dlock_core::backend::{Attempt, Lease};
use dlock_core::{Error, Result};
use futures_util::future::join_all;
use std::sync::Arc;

declare! {
    basics:
    first_clients_set_the_store_up_together Opening [];
}

const CLIENTS: usize = 8;

/// One of the first clients, and what it has got.
struct Starter {
    client: Client,
    /// The lease of the lock that all clients try.
    common: Option<Arc<dyn Lease>>,
}

/// A backend may set the store up when it connects, for its first lock, or for its first note.
async fn first_clients_set_the_store_up_together(context: CaseContext) {
    let starters = join_all((0..CLIENTS).map(|number| start(&context, number))).await;
    let leases: Vec<_> = starters.iter().filter_map(|starter| starter.common.as_ref()).collect();
    assert!(
        leases.len() <= 1,
        "the first clients race to set the store up, and one replaces the data of another: {} of them hold one lock",
        leases.len()
    );
    for (number, Starter { client, .. }) in starters.iter().enumerate() {
        let is_shown = inspect(client, &context.key("a")).await.is_held();
        assert!(
            is_shown || leases.iter().all(|lease| lease.deadline().at() <= now()),
            "the first clients race to set the store up, and one replaces the data of another: a held lock is gone"
        );
        if let Some(notes) = client.notes() {
            let name = context.key(&format!("note{}", (number + 1) % CLIENTS));
            let note = answered("read_note", || notes.read_note(&name)).or_fail("read_note").await;
            assert!(note.is_some(), "the first clients race to set the notes up: the note of one of them is gone");
        }
    }
    for lease in leases {
        release(lease).await;
    }
}

async fn start(context: &CaseContext, number: usize) -> Starter {
    let connect = async || {
        let harness = context.harness.clone();
        // A task of its own lets the clients overlap even if connecting blocks a thread.
        joined(tokio::spawn(async move { harness.client().await }).await)
    };
    let client = first_call("Harness::client", connect).await;
    let context = context.with_capabilities(client.capabilities());
    let request = context.request("a");
    let common = match first_call("try_acquire", async || client.try_acquire(&request).await).await {
        Attempt::Acquired(lease) => Some(lease),
        Attempt::Held(_) => None,
    };
    if let Some(notes) = client.notes() {
        let name = context.key(&format!("note{number}"));
        first_call("swap_note", async || notes.swap_note(&name, None, "first").await).await;
    }
    Starter { client, common }
}

/// Makes a call that must succeed. Repeats it only after a timeout, which a server that has just started can cause.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn first_call<T>(name: &str, call: impl AsyncFn() -> Result<T>) -> T {
    let end = now() + PATIENCE;
    loop {
        let sent = now();
        match answered(name, || call()).await {
            Ok(done) => return done,
            Err(error) if error.is_retryable() && now().since(sent) >= OP_TIMEOUT && sent < end => {}
            Err(error) => lost_the_race(name, &error),
        }
    }
}

fn lost_the_race(name: &str, error: &Error) -> ! {
    let failure = format!("{name} failed with {:?} in one of {CLIENTS}: {}", error.kind(), error.chain());
    fail_with(format!("the first clients race to set the store up: {failure}"), error)
}
