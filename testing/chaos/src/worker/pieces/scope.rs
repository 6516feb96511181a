//! Scopes that take two locks in any order, and start again after a deadlock.

use super::body::Run;
use crate::history::{WorkerEvent, now};
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::Task;
use crate::worker::{error_text, keys};
use dlocks::ErrorKind;
use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

/// How long a scope holds its first lock alone, so that cycles can form.
const BETWEEN_LOCKS: Duration = Duration::from_millis(30);

enum Outcome {
    Done,
    Failed,
    Deadlock,
}

impl Task {
    pub(super) async fn work_in_scope(&self, rng: &mut ChaCha8Rng) -> bool {
        let mut keys = keys::SCOPES;
        keys.shuffle(rng);
        let [outer, mut inner] = [keys[0], keys[1]].map(|key| Operation::on(key, rng));
        // A wait must last two seconds to find its cycle.
        if rng.random_bool(0.7) {
            inner.wait = Wait::Forever;
        }
        loop {
            match self.take_both(&outer, &inner).await {
                Outcome::Deadlock if self.worker.must_work() => {}
                outcome => return matches!(outcome, Outcome::Done),
            }
        }
    }

    async fn take_both(&self, outer: &Operation, inner: &Operation) -> Outcome {
        let locks = &self.worker.locks;
        let scope = locks.scope();
        let id = self.begin_part(outer, now());
        let result = match outer.wait {
            Wait::Try => Some(scope.try_acquire(outer.lock(locks)).await),
            _ => outer.unless_cancelled(scope.acquire(outer.lock(locks))).await.map(|acquired| acquired.map(Some)),
        };
        let Some(guard) = self.guard_of(id, result) else { return Outcome::Failed };
        let holding = self.holding(id, outer, guard.held());
        tokio::time::sleep(BETWEEN_LOCKS).await;

        let again = scope.acquire(outer.lock(locks)).await;
        self.check_error(&again);
        if again.is_ok_and(|again| again.token() != guard.token()) {
            self.record(
                id,
                WorkerEvent::Failed { error: "a scope has got its own lock with another token".to_owned() },
            );
        }

        let run = Run::new(self, std::slice::from_ref(inner));
        let started = now();
        let outcome = match inner.unless_cancelled(scope.run(inner.lock(locks), |held| run.body(vec![held]))).await {
            Some(Err(error)) if error.kind() == ErrorKind::Deadlock => {
                let event = WorkerEvent::NotAcquired { why: "deadlock".to_owned(), error: Some(error_text(&error)) };
                self.record(self.begin_part(inner, started), event);
                Outcome::Deadlock
            }
            result => {
                holding.work().await;
                if run.finish(result.map(|ran| ran.map(Some))) { Outcome::Done } else { Outcome::Failed }
            }
        };
        drop(holding);
        if outer.releases {
            self.released(id, &guard.release().await);
        }
        outcome
    }
}
