//! A job that runs itself for a few periods, and is then stopped in order.

use crate::history::{WorkerEvent, now};
use crate::worker::keys;
use crate::worker::operation::Operation;
use crate::worker::task::{Task, random_time};
use dlocks::backend::locked;
use dlocks::{Held, RunState};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

const PERIOD: Duration = Duration::from_secs(1);

impl Task {
    pub(super) async fn spawn_job(self: &Arc<Self>, rng: &mut ChaCha8Rng) -> bool {
        let operation = Operation::on(keys::SPAWNED, rng);
        let job = self.worker.locks.job(operation.lock(&self.worker.locks)).once_per(PERIOD).attempts(keys::ATTEMPTS);
        let ran = Arc::new(Mutex::new(Vec::new()));
        let started = now();
        let work = {
            let task = self.clone();
            let ran = ran.clone();
            let mut rng = rng.clone();
            move |held: Held| {
                let task = task.clone();
                let operation = operation.clone();
                let id = task.begin_part(&operation, started);
                locked(&ran).push((id, held.token()));
                let fails = rng.random_bool(0.5);
                async move {
                    let start = held.scheduled_at().and_then(|start| start.duration_since(UNIX_EPOCH).ok());
                    task.record(
                        id,
                        WorkerEvent::JobCalled { turn: start.unwrap_or_default().as_secs(), is_period: true },
                    );
                    task.holding(id, &operation, held).work().await;
                    if fails {
                        return Err("by chance");
                    }
                    task.record(id, WorkerEvent::JobSucceeds);
                    Ok(())
                }
            }
        };
        let spawned = job.spawn(work);
        self.check_error(&spawned);
        let Ok(spawned) = spawned else { return false };
        tokio::select! {
            () = tokio::time::sleep(random_time(rng, 500..3_000)) => {}
            () = self.worker.stopped() => {}
        }
        self.check_error(&spawned.stop().await);
        let ran = std::mem::take(&mut *locked(&ran));
        let runs = job.history().await.map(|history| history.runs).unwrap_or_default();
        for (id, token) in &ran {
            if runs.iter().any(|run| run.token == *token && run.state == RunState::Succeeded) {
                self.record(*id, WorkerEvent::JobDone { token: token.0 });
            }
        }
        !ran.is_empty()
    }
}
