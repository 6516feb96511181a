//! Several processes elect a leader, and an observer sees each change: `cargo run --example leader`

use dlocks::{Held, Locks, memory::Memory};
use futures_util::StreamExt;
use std::time::Duration;

/// Does the leader's work. If the lease is lost, the client drops this future and campaigns again.
async fn lead(held: Held) {
    println!("this process is the leader, with the fencing token {}", held.token());
    tokio::time::sleep(Duration::from_millis(100)).await;
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    // Clients of one store behave like separate processes.
    let store = Memory::new();
    let election = || Locks::new(store.another_client()).map(|locks| locks.election("scheduler"));
    let mut changes = election()?.poll_every(Duration::from_millis(20)).changes();
    tokio::spawn(async move {
        while let Some(Ok(leader)) = changes.next().await {
            println!("the leader is {:?}", leader.map(|leader| leader.address));
        }
    });
    tokio::try_join!(election()?.run("10.0.0.1:80", lead), election()?.run("10.0.0.2:80", lead))?;
    Ok(())
}
