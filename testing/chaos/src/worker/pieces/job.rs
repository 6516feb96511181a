//! Jobs with `at_least`. A job ends by a release, a drop, the end of `run`, a cancelled `run`, or `close`.

use super::body::Run;
use crate::history::WorkerEvent;
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::{Task, pick, random_time};
use crate::worker::{connect_once, keys};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use tokio::time::timeout;

fn random_job(rng: &mut ChaCha8Rng) -> Operation {
    let operation = Operation::on(pick(rng, &keys::JOBS), rng).impatient();
    Operation { at_least: Some(random_time(rng, 300..2_000)), releases: rng.random_bool(0.5), ..operation }
}

impl Task {
    pub(super) async fn run_job(&self, rng: &mut ChaCha8Rng) -> bool {
        let job = random_job(rng);
        if rng.random_bool(0.5) {
            return self.take_once(&job).await;
        }
        let lock = job.lock(&self.worker.locks);
        let run = Run::new(self, std::slice::from_ref(&job));
        let body = |held| run.body(vec![held]);
        let result = match job.wait {
            Wait::Try => Some(lock.try_run(body).await),
            _ => job.unless_cancelled(lock.run(body)).await.map(|ran| ran.map(Some)),
        };
        run.finish(result)
    }

    /// Connects a further client, and closes it while it holds one lock and waits for it again.
    pub(super) async fn close_during_job(&self, rng: &mut ChaCha8Rng) -> bool {
        let connected = connect_once(&self.worker.options.url).await;
        self.check_error(&connected);
        let Ok(locks) = connected else { return false };
        let job = random_job(rng);
        let Some((id, guard)) = self.acquire(&locks, &job).await else {
            self.check_error(&locks.close().await);
            return false;
        };
        let holding = self.holding(id, &job, guard.held());
        holding.work().await;
        let mut waiter = locks.lock(job.key).acquire();
        // The waiter gets the lock only if the job has lost it.
        let is_waiting = timeout(random_time(rng, 0..30), &mut waiter).await.is_err();
        drop(holding);
        let closed = locks.close().await;
        if closed.is_err() {
            self.released(id, &closed);
        }
        if guard.is_valid() || is_waiting && waiter.await.is_ok_and(|guard| guard.is_valid()) {
            self.record(id, WorkerEvent::Failed { error: "a guard of a closed client is valid".to_owned() });
        }
        true
    }
}
