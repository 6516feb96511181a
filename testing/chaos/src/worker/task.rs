//! [`Task`]: one task of a worker, which numbers its acquisitions and makes its own random choices.

use super::{SERVED_WITHIN, Worker, WorkerOptions};
use crate::history::{AcquisitionId, WorkerEvent, now};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::sleep;

pub(super) struct Task {
    pub(super) worker: Arc<Worker>,
    pub(super) index: u32,
    numbers: AtomicU32,
}

impl Task {
    pub(super) fn new(worker: Arc<Worker>, index: u32) -> Self {
        Self { worker, index, numbers: AtomicU32::new(0) }
    }

    pub(super) fn next_id(&self) -> AcquisitionId {
        let WorkerOptions { worker, restarts, .. } = self.worker.options;
        AcquisitionId { worker, restarts, task: self.index, number: self.numbers.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn record(&self, id: AcquisitionId, event: WorkerEvent) {
        self.worker.record(id, now(), event);
    }

    /// Returns a generator that depends only on the seed and on the task.
    pub(super) fn rng(&self) -> ChaCha8Rng {
        let WorkerOptions { worker, restarts, seed, .. } = self.worker.options;
        let mut own_seed = [0; 32];
        own_seed[..8].copy_from_slice(&seed.to_le_bytes());
        let numbers = [worker, restarts, self.index];
        let number_bytes = numbers.iter().flat_map(|number| number.to_le_bytes());
        own_seed[8..].iter_mut().zip(number_bytes).for_each(|(to, from)| *to = from);
        ChaCha8Rng::from_seed(own_seed)
    }

    /// Returns `None` if the call has not ended long after the last fault.
    pub(super) async fn served<T>(&self, what: &str, call: impl Future<Output = T> + Send) -> Option<T> {
        let overdue = async {
            self.worker.stopped().await;
            sleep(SERVED_WITHIN).await;
        };
        tokio::select! {
            output = call => return Some(output),
            () = overdue => {}
        }
        self.record(self.next_id(), WorkerEvent::NotServed { what: what.to_owned() });
        None
    }
}

/// A random time in this range of milliseconds.
pub(super) fn random_time(rng: &mut ChaCha8Rng, millis: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(millis))
}

pub(super) fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}
