//! Jobs that run once per period or once for an id. A run succeeds, fails or is dropped.

use crate::history::{WorkerEvent, now};
use crate::worker::keys;
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::{Task, pick, random_time};
use dlocks::{Held, JobOutcome};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const PERIOD: Duration = Duration::from_secs(2);

impl Task {
    pub(super) async fn run_once(&self, rng: &mut ChaCha8Rng) -> bool {
        let operation = Operation::on(pick(rng, &keys::ONCE), rng);
        // The clocks of the callers differ by up to a second.
        let due = SystemTime::now() - random_time(rng, 0..1_000);
        let turn = due.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / PERIOD.as_secs();
        let is_period = operation.key == keys::ONCE[0];
        let job = self.worker.locks.job(operation.lock(&self.worker.locks));
        let job = if is_period { job.once_per(PERIOD).due_at(due) } else { job.once_for(turn.to_string()) };
        let job = match operation.wait {
            Wait::Try => job,
            Wait::AtMost(limit) => job.wait_at_most(limit),
            Wait::Forever | Wait::CancelAfter(_) => job.wait(),
        };
        let id = self.begin_part(&operation, now());
        self.record(id, WorkerEvent::JobCalled { turn, is_period });
        let guard = match operation.unless_cancelled(job.begin()).await {
            Some(Ok(JobOutcome::Ran(guard))) => guard,
            Some(Ok(JobOutcome::AlreadyDone(run))) => {
                self.record(id, WorkerEvent::JobDone { token: run.token.0 });
                return false;
            }
            result => return self.guard_of::<()>(id, result.map(|begun| begun.map(|_| None))).is_some(),
        };
        self.holding(id, &operation, Held::clone(&guard)).work().await;
        match rng.random_range(0..5) {
            0 => drop(guard),
            1 => self.check_error(&guard.fail("by chance").await),
            _ => {
                let token = guard.token().0;
                self.record(id, WorkerEvent::JobSucceeds);
                let recorded = guard.succeed().await;
                self.check_error(&recorded);
                if recorded.is_ok() {
                    self.record(id, WorkerEvent::JobDone { token });
                }
            }
        }
        true
    }
}
