//! Jobs that run themselves, with a limit on their attempts. `life` is a simulation of its own, for real schedules over
//! months.

#[cfg(feature = "calendar")]
mod life;
#[cfg(feature = "calendar")]
mod model;
#[cfg(feature = "calendar")]
mod times;

use super::call::Call;
use super::chance::{one_in, pick, up_to};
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
        // A job with a key of its own has no other replica that could make up for its mistakes.
        let key = if one_in(3) { format!("{KEY}/{}", self.number) } else { KEY.to_owned() };
        let lock = self.process.locks.lock(&key);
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
            call.count_attempt(held.name(), number);
            async move {
                call.clock().sleep(up_to(pick(&[1, 1_000]))).await;
                running.fetch_sub(1, Ordering::Relaxed);
                call.job_ends(&task, held)
            }
        })?;
        self.clock().sleep(up_to(15_000)).await;
        let last = Occasion::period_at(self.clock().wall());
        spawned.stop().await?;
        if !self.world.is_calm_since(self.began) {
            return Ok(());
        }
        if unfinished.load(Ordering::Relaxed) > 0 {
            self.violation(Rule::EachPeriodRuns, "has dropped its work at an orderly stop");
        }
        (first + 1..last).for_each(|period| self.check_period(&key, period));
        Ok(())
    }

    /// The job has lived through this period without a fault.
    fn check_period(&self, key: &str, period: u64) {
        let attempts = self.world.model().attempts.get(&(key.to_owned(), period)).copied().unwrap_or(0);
        let occasion = Occasion::Period(period);
        let is_done =
            self.world.model().successes.iter().any(|run| run.covers(key, occasion) && run.occasion == occasion);
        self.world.model().meet(Rule::EachPeriodRuns);
        self.meet_if(Rule::FailedWorkIsRepeated, attempts > u32::from(is_done));
        if attempts == 0 {
            self.violation(Rule::EachPeriodRuns, format_args!("has missed {period}"));
        } else if !is_done && attempts < ATTEMPTS {
            self.violation(Rule::FailedWorkIsRepeated, format_args!("has given up {period} after {attempts} attempts"));
        }
    }

    fn count_attempt(&self, key: &str, period: u64) {
        let count =
            *self.world.model().attempts.entry((key.to_owned(), period)).and_modify(|count| *count += 1).or_insert(1);
        self.meet_if(Rule::AttemptsAreLimited, count == ATTEMPTS);
        if count > ATTEMPTS {
            self.violation(Rule::AttemptsAreLimited, format_args!("makes attempt {count} for period {period}"));
        }
        if period > Occasion::period_at(self.clock().wall()) && self.world.is_calm_since(self.began) {
            self.violation(Rule::EachPeriodRuns, format_args!("runs before period {period}"));
        }
    }
}
