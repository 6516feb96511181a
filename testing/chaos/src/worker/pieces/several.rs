//! Several locks at once, while other tasks want single ones.

use super::body::Run;
use crate::history::now;
use crate::worker::keys;
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::{Task, pick};
use dlocks::{AllHeld, Held};
use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

impl Task {
    pub(super) async fn take_several(&self, rng: &mut ChaCha8Rng) -> bool {
        if rng.random_bool(0.4) {
            // These requests write the records that another worker releases in bulk.
            for _ in 0..rng.random_range(1..5) {
                self.take_once(&Operation::on(pick(rng, &keys::SEVERAL), rng)).await;
            }
            return false;
        }
        let mut keys = keys::SEVERAL;
        keys.shuffle(rng);
        let count = if rng.random_bool(0.5) { keys.len() } else { rng.random_range(2..5) };
        let operation = Operation::on(keys[0], rng);
        let parts: Vec<_> = keys[..count].iter().map(|key| Operation { key, ..operation.clone() }).collect();
        let all = self.worker.locks.all(parts.iter().map(|part| part.lock(&self.worker.locks)));
        let in_order = |held: &AllHeld| -> Vec<Held> {
            parts.iter().map(|part| held.get(part.key).expect("all keys are held").clone()).collect()
        };
        if rng.random_bool(0.7) {
            let run = Run::new(self, &parts);
            let body = |held: AllHeld| run.body(in_order(&held));
            let result = match operation.wait {
                Wait::Try => Some(all.try_run(body).await),
                _ => operation.unless_cancelled(all.run(body)).await.map(|ran| ran.map(Some)),
            };
            return run.finish(result);
        }
        let started = now();
        let result = match operation.wait {
            Wait::Try => Some(all.try_acquire().await),
            _ => operation.unless_cancelled(all.acquire()).await.map(|acquired| acquired.map(Some)),
        };
        let Some(Ok(Some(guard))) = result else {
            self.guard_of(self.begin_part(&operation, started), result);
            return false;
        };
        let hold = |(part, held)| self.holding(self.begin_part(part, started), part, held);
        let holdings: Vec<_> = parts.iter().zip(in_order(&guard)).map(hold).collect();
        holdings[0].work().await;
        drop(holdings);
        if operation.releases {
            self.check_error(&guard.release().await);
        }
        true
    }
}
