//! A replica that shares shards for some seconds, and whose work fails now and then.

use crate::history::now;
use crate::worker::keys;
use crate::worker::operation::Operation;
use crate::worker::task::{Task, random_time};
use dlocks::Held;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

impl Task {
    pub(super) async fn share_shards(self: &Arc<Self>, rng: &mut ChaCha8Rng) -> bool {
        let term = Operation::on(keys::FLEET, rng);
        let shards = self.worker.locks.shards(keys::FLEET, keys::SHARDS.len()).ttl(term.ttl).margin(term.margin);
        let shards = term.max_hold.into_iter().fold(shards, dlocks::Shards::max_hold);
        let has_owned = Arc::new(AtomicBool::new(false));
        let started = now();
        let work = {
            let task = self.clone();
            let has_owned = has_owned.clone();
            let term = term.clone();
            let mut rng = rng.clone();
            move |shard: usize, held: Held| {
                let task = task.clone();
                let term = Operation { key: keys::SHARDS[shard], ..term.clone() };
                let id = task.begin_part(&term, started);
                has_owned.store(true, Ordering::Relaxed);
                let fails = rng.random_bool(0.3);
                async move {
                    let holding = task.holding(id, &term, held);
                    holding.work().await;
                    if fails {
                        return Err("by chance");
                    }
                    // Work that returned earlier would be called again under the same lease.
                    holding.held.resigning().await;
                    Ok(())
                }
            }
        };
        // A restarted worker meets its dead namesake.
        let replica = shards.spawn_fallible(format!("worker {}", self.worker.options.worker), work);
        tokio::select! {
            () = tokio::time::sleep(random_time(rng, 1_000..8_000)) => {}
            () = self.worker.stopped() => {}
        }
        let limit = if term.releases { Duration::from_secs(2) } else { Duration::ZERO };
        self.check_error(&replica.resign_within(limit).await);
        has_owned.load(Ordering::Relaxed)
    }
}
