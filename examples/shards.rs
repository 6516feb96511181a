//! Three replicas share twelve shards, and then one of them leaves: `cargo run --example shards`

use dlocks::{Held, Locks, SpawnedShards, memory::Memory};
use std::time::Duration;

const SHARDS: usize = 12;

async fn consume(_shard: usize, held: Held) -> dlocks::Result<()> {
    while !held.is_resigning() {
        held.check()?;
        tokio::time::sleep(Duration::from_millis(100)).await; // stands for a batch
    }
    Ok(())
}

async fn show_even_shares(replicas: &mut [SpawnedShards]) -> dlocks::Result<()> {
    let share = SHARDS / replicas.len();
    for (number, replica) in replicas.iter_mut().enumerate() {
        while replica.owned().len() != share {
            replica.changed().await?;
        }
        println!("replica {number} owns {:?}", replica.owned());
    }
    Ok(())
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    // Clients of one store behave like separate processes.
    let store = Memory::new();
    let mut replicas = Vec::new();
    for number in 0..3 {
        let locks = Locks::new(store.another_client())?;
        replicas.push(locks.shards("orders", SHARDS).spawn_fallible(format!("replica-{number}"), consume));
    }
    show_even_shares(&mut replicas).await?;

    println!("replica 2 leaves");
    replicas.remove(2).resign_within(Duration::from_secs(20)).await?;
    show_even_shares(&mut replicas).await
}
