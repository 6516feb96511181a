//! [`Swap`]: the arguments and the outcome of a statement that writes one record.

use super::Arg;
use super::columns::Columns;
use super::reply::{Reply, reading, snapshot};
use crate::connections::listen::notifications;
use dlock_core::backend::record::{Change, SwapOutcome};
use dlock_core::{Clock, Moment, Result};

pub(crate) struct Swap<'a> {
    change: &'a Change<i64>,
    version: i64,
    record: String,
    columns: Columns,
    notifications: String,
    sent: Moment,
}

impl<'a> Swap<'a> {
    pub(crate) fn new(change: &'a Change<i64>) -> Self {
        Self {
            change,
            version: dlock_core::backend::random_id().cast_signed(),
            record: change.next.encode(),
            columns: Columns::of(&change.next),
            notifications: serde_json::json!(notifications(change)).to_string(),
            sent: Clock::system().now(),
        }
    }

    pub(crate) fn args(&self) -> Vec<Arg<'_>> {
        let mut args = self.columns.args(self.version, &self.record, self.change.key.as_str());
        args.extend([Arg::Int(self.change.expected), Arg::Text(&self.notifications)]);
        args
    }

    pub(crate) fn outcome(&self, reply: &Reply) -> Result<SwapOutcome<i64>> {
        if reply.affected == 0 {
            return Ok(SwapOutcome::Conflict(reply.rows.first().map(|row| snapshot(row, self.sent)).transpose()?));
        }
        Ok(SwapOutcome::Written { version: Some(self.version), reading: reading(reply.number, self.sent) })
    }
}
