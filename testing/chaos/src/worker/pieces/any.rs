//! Any free one of several locks, while other tasks want single ones.

use crate::history::now;
use crate::worker::keys;
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::Task;
use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

impl Task {
    pub(super) async fn take_any(&self, rng: &mut ChaCha8Rng) -> bool {
        let mut keys = keys::ANY;
        keys.shuffle(rng);
        let operation = Operation::on(keys[0], rng);
        let keys = &keys[..rng.random_range(2..=keys.len())];
        let parts: Vec<_> = keys.iter().map(|key| Operation { key, ..operation.clone() }).collect();
        let any = self.worker.locks.any(parts.iter().map(|part| part.lock(&self.worker.locks)));
        let started = now();
        let result = match operation.wait {
            Wait::Try => Some(any.try_acquire().await),
            Wait::AtMost(limit) => Some(any.wait_at_most(limit).acquire().await.map(Some)),
            _ => operation.unless_cancelled(any.acquire()).await.map(|acquired| acquired.map(Some)),
        };
        let Some(Ok(Some(guard))) = result else {
            self.guard_of(self.begin_part(&operation, started), result);
            return false;
        };
        let part = parts.iter().find(|part| part.key == guard.name()).expect("the guard names a requested key");
        let holding = self.holding(self.begin_part(part, started), part, guard.held());
        holding.work().await;
        self.release(holding, part, guard).await;
        true
    }
}
