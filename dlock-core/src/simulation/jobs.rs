//! Jobs that record their runs, and what the model knows of them.

use super::chance::{below, one_in, pick, up_to};
use super::model::{Model, Rule};
use super::work::{Call, KEYS};
use crate::{Error, ErrorKind, Held, JobOutcome, Result};
use std::time::{Duration, SystemTime};

const PERIOD_SECONDS: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    Id(u64),
    Period(u64),
}

/// A body that has succeeded while its lock was valid.
pub(super) struct Success {
    process: usize,
    held: Held,
    occasion: Occasion,
    /// The calls that have begun the same work later.
    repeated_by: Vec<usize>,
}

impl Success {
    fn covers(&self, key: &str, occasion: Occasion) -> bool {
        let is_later =
            matches!((self.occasion, occasion), (Occasion::Period(own), Occasion::Period(other)) if own > other);
        self.held.name() == key && (is_later || self.occasion == occasion)
    }
}

impl Call {
    pub(super) async fn once(&self) -> Result<()> {
        let key = pick(KEYS);
        let lock = self.lock(key);
        let job = self.process.locks.job(&lock);
        let job = if one_in(2) { job.wait() } else { job };
        let (job, occasion) = if one_in(2) {
            let id = below(3);
            (job.once_for(id.to_string()), Occasion::Id(id))
        } else {
            // Some callers are late.
            let due = self.world.clock.wall() - up_to(pick(&[1, 8_000]));
            let period = due.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() / PERIOD_SECONDS;
            (job.once_per(Duration::from_secs(PERIOD_SECONDS)).due_at(due), Occasion::Period(period))
        };
        self.note(format_args!("wants {key} for {occasion:?}"));
        if one_in(6) {
            return self.wait(job.begin()).await.map(drop);
        }
        let body = async |held: Held| {
            self.acquired(&lock, &held);
            self.world.model().job_begins(self, &held, occasion);
            self.work().await;
            if one_in(3) {
                return Err(Error::new(ErrorKind::Unexpected, "the work has failed"));
            }
            self.note("has succeeded");
            self.world.model().successes.push(Success {
                process: self.process.id,
                held,
                occasion,
                repeated_by: Vec::new(),
            });
            Ok(())
        };
        if let JobOutcome::AlreadyDone(run) = self.impatiently(job.run(body)).await? {
            let mut model = self.world.model();
            if !model.successes.iter().any(|success| success.covers(key, occasion) && success.held.token() == run.token)
            {
                model.violation(Rule::OnlyDoneWorkIsSkipped, format_args!("call {} got {run:?}", self.number));
            }
        }
        Ok(())
    }
}

impl Model {
    fn job_begins(&mut self, call: &Call, held: &Held, occasion: Occasion) {
        if self.is_intact(call.process.id, held) {
            let earlier = self.successes.iter_mut().filter(|success| success.covers(held.name(), occasion));
            earlier.for_each(|success| success.repeated_by.push(call.number));
        }
    }

    /// Work may be repeated only after a crash, or with a warning.
    pub(super) fn judge_jobs(&mut self) {
        for Success { process, held, occasion, repeated_by } in std::mem::take(&mut self.successes) {
            if !repeated_by.is_empty() && !self.dead.contains(&process) && !self.was_warned(&held, "not recorded") {
                let what = format!("{occasion:?} of {} was repeated by the calls {repeated_by:?}", held.key());
                self.violation(Rule::BodyRunsOnce, what);
            }
        }
    }
}
