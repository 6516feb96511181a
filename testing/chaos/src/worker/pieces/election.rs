//! Candidates that lead for a short time.

use super::body::Run;
use crate::history::now;
use crate::worker::keys;
use crate::worker::operation::Operation;
use crate::worker::task::Task;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

impl Task {
    pub(super) async fn lead(&self, rng: &mut ChaCha8Rng) -> bool {
        let term = Operation::on(keys::ELECTION, rng);
        let election = self.worker.locks.election(term.key).ttl(term.ttl).margin(term.margin);
        let address = format!("worker {}", self.worker.options.worker);
        if rng.random_bool(0.7) {
            let run = Run::new(self, std::slice::from_ref(&term));
            let result = term.unless_cancelled(election.run(address, |held| run.body(vec![held]))).await;
            return run.finish(result.map(|ran| ran.map(Some)));
        }
        let id = self.begin_part(&term, now());
        let result = term.unless_cancelled(election.campaign(address)).await;
        let Some(leadership) = self.guard_of(id, result.map(|won| won.map(Some))) else { return false };
        self.holding(id, &term, leadership.held()).work().await;
        if term.releases {
            self.released(id, &leadership.resign().await);
        }
        true
    }
}
