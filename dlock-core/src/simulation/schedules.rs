//! Jobs that run themselves, with a limit on their attempts.

use super::call::Call;
use super::chance::{pick, up_to};
use super::jobs::{Occasion, PERIOD, Task};
use super::model::Rule;
use crate::{Held, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// No other kind of call uses this key, so all its callers have the same limit.
const KEY: &str = "scheduled";
const ATTEMPTS: u32 = 2;

impl Call {
    /// Lets a job run itself for a while, and then stops it in order.
    pub(super) async fn spawn_job(&self) -> Result<()> {
        let lock = self.process.locks.lock(KEY);
        let job = self.process.locks.job(&lock).once_per(PERIOD).attempts(ATTEMPTS);
        let unfinished = Arc::new(AtomicUsize::new(0));
        let running = unfinished.clone();
        let call = self.clone();
        let first = Occasion::period_at(self.clock().wall());
        let spawned = job.spawn(move |held: Held| {
            let call = call.clone();
            let running = running.clone();
            let number = Occasion::period_at(held.scheduled_at().expect("the run has a period"));
            let task = Task { lock: lock.clone(), occasion: Occasion::Period(number), is_forced: false };
            running.fetch_add(1, Ordering::Relaxed);
            call.job_begins(&task, &held);
            call.count_attempt(number);
            async move {
                call.clock().sleep(up_to(pick(&[1, 1_000]))).await;
                running.fetch_sub(1, Ordering::Relaxed);
                call.job_ends(&task, held)
            }
        })?;
        self.clock().sleep(up_to(15_000)).await;
        let last = Occasion::period_at(self.clock().wall());
        spawned.stop().await?;
        if self.world.has_had_faults() {
            return Ok(());
        }
        if unfinished.load(Ordering::Relaxed) > 0 {
            self.violation(Rule::EachPeriodRuns, "has dropped its work at an orderly stop");
        }
        let missed = (first + 1..last).find(|period| !self.world.model().attempts.contains_key(period));
        missed.into_iter().for_each(|period| self.violation(Rule::EachPeriodRuns, format_args!("has missed {period}")));
        Ok(())
    }

    fn count_attempt(&self, period: u64) {
        let count = *self.world.model().attempts.entry(period).and_modify(|count| *count += 1).or_insert(1);
        if count > ATTEMPTS {
            self.violation(Rule::AttemptsAreLimited, format_args!("makes attempt {count} for period {period}"));
        }
        if period > Occasion::period_at(self.clock().wall()) && !self.world.has_had_faults() {
            self.violation(Rule::EachPeriodRuns, format_args!("runs before period {period}"));
        }
    }
}
