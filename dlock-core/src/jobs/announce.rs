//! Stores a replica's schedule as the job's plan (rule N6).

use super::call::JobCall;
use super::notes::Decision;
use super::plan::{self, Check};
use super::rules::Replica;
use crate::job_formats::orders::Orders;
use crate::time::millis::{Millis, millis_at};
use crate::{Job, Result};

impl Job {
    /// Returns whether this call has changed the plan. Of the replicas that start together, only one writes.
    pub(super) async fn announce(&self, call: JobCall, check: Check) -> Result<bool> {
        let Some(present) = call.span() else { return Ok(false) };
        self.locks.0.connect().await?;
        let announce = async move {
            let ledger = call.notes.read().await?;
            let decide = |orders: &mut Orders| {
                let Some(plan) = plan::to_announce(&call.timetable(&ledger, orders), present, check) else {
                    return Ok(Decision::Leave(false));
                };
                if let Some(time) = plan.dropped {
                    call.report.dropped(time);
                }
                orders.announce(plan);
                Ok(Decision::Write(true))
            };
            call.notes.change_orders(decide).await
        };
        self.locks.0.store.calls.call(announce).await
    }

    /// Announces the schedule again if the store has lost it. That makes only an owed time due, so it does not undo
    /// `forget`.
    pub(super) async fn check_plan(&self, check: Check) -> Result<bool> {
        let Some(period) = self.schedule.as_ref().or(self.period.as_ref()) else { return Ok(false) };
        let times = Some(period.to_text(millis_at(self.locks.clock().wall())));
        self.locks.0.connect().await?;
        if self.notes()?.read_orders().await?.plan.is_some_and(|plan| plan.times == times) {
            return Ok(false);
        }
        let call = self.spawned_call(Replica { since: Millis::MAX, ..Replica::default() })?;
        self.announce(call, check).await
    }
}
