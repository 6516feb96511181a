//! The tasks that take plain locks, one by one or in bursts.

use super::holding::Holding;
use super::keys;
use super::operation::{Operation, Wait};
use super::task::{Task, random_time};
use crate::history::{AcquisitionId, Mode, millis, now};
use dlocks::{LockGuard, Locks};
use rand::Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Bursts begin only in the first two seconds of each period. The pause between them is longer than Redis keeps a
/// lock's last token.
const BURST_PERIOD: Duration = Duration::from_secs(12);

impl Task {
    pub(super) async fn take_plain_locks(self) {
        let mut rng = self.rng();
        let mut resource = self.connect_to_resource().await;
        while self.worker.must_work() {
            let operation = Operation::random(&mut rng);
            let acquire = self.acquire(&self.worker.locks, &operation);
            if let Some((id, guard)) = self.served(operation.key, acquire).await.flatten() {
                let holding = self.holding(id, &operation, guard.held());
                holding.work_over(&mut resource).await;
                self.release(holding, &operation, guard).await;
            }
            sleep(random_time(&mut rng, 0..30)).await;
        }
    }

    /// This must be the last task of a worker, because the tasks of a burst get the following numbers.
    pub(super) async fn run_bursts(self) {
        let mut rng = self.rng();
        let tasks: Vec<_> =
            (1..=400).map(|offset| Arc::new(Self::new(self.worker.clone(), self.index + offset))).collect();
        loop {
            // All workers share the clock, and so they share the pauses.
            let period = millis(BURST_PERIOD);
            let pause = period - now() / 1_000_000 % period + rng.random_range(0..2_000);
            tokio::select! {
                () = sleep(Duration::from_millis(pause)) => {}
                () = self.worker.stopped() => return,
            }
            let mode = if rng.random_bool(0.6) { Mode::Shared } else { Mode::Exclusive };
            let mut burst = tokio::task::JoinSet::new();
            for task in tasks.iter().take(rng.random_range(100..tasks.len())).cloned() {
                burst.spawn(async move { task.take_once(&Operation::of_burst(mode, task.index)).await });
            }
            burst.join_all().await;
            let order = |(key, task): (&'static String, Arc<Self>)| async move {
                task.take_once(&Operation { key, ..Operation::of_burst(Mode::Exclusive, task.index) }).await
            };
            let orders: tokio::task::JoinSet<_> = keys::ORDERS.iter().zip(tasks.clone()).map(order).collect();
            orders.join_all().await;
        }
    }

    /// Acquires, uses and releases one lock. Returns whether the task has got it.
    pub(super) async fn take_once(&self, operation: &Operation) -> bool {
        let Some((id, guard)) = self.acquire(&self.worker.locks, operation).await else { return false };
        let holding = self.holding(id, operation, guard.held());
        if operation.writes > 0 {
            holding.work().await;
        }
        self.release(holding, operation, guard).await;
        true
    }

    pub(super) async fn acquire(&self, locks: &Locks, operation: &Operation) -> Option<(AcquisitionId, LockGuard)> {
        let id = self.begin(operation);
        let lock = operation.lock(locks);
        let result = match operation.wait {
            Wait::Try => Some(lock.try_acquire().await),
            _ => operation.unless_cancelled(lock.acquire()).await.map(|acquired| acquired.map(Some)),
        };
        Some((id, self.guard_of(id, result)?))
    }

    pub(super) async fn release(&self, holding: Holding<'_>, operation: &Operation, guard: LockGuard) {
        let id = holding.id;
        drop(holding);
        if operation.releases {
            self.released(id, &guard.release().await);
        }
    }
}
