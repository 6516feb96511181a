//! [`Swap`]: the arguments and the outcome of a statement that writes one record.

use super::Arg;
use super::columns::Columns;
use super::inbox::{Version, with_inbox};
use super::reply::{Reply, reading, snapshot};
use crate::connections::listen::notifications;
use dlock_core::backend::record::{Change, SwapOutcome};
use dlock_core::{Clock, Moment, Result};

pub(crate) struct Swap<'a> {
    change: &'a Change<Version>,
    version: Version,
    record: String,
    columns: Columns,
    notifications: String,
    sent: Moment,
}

impl<'a> Swap<'a> {
    pub(crate) fn new(change: &'a Change<Version>, kept: Option<&str>) -> Self {
        Self {
            change,
            version: Version::written(dlock_core::backend::random_id().cast_signed(), kept),
            record: with_inbox(change.next.encode(), kept),
            columns: Columns::of(&change.next),
            notifications: serde_json::json!(notifications(change)).to_string(),
            sent: Clock::system().now(),
        }
    }

    pub(crate) fn args(&self) -> Vec<Arg<'_>> {
        let mut args = self.columns.args(self.version.version, &self.record, self.change.key.as_str());
        args.extend([Arg::Int(expected_number(self.change)), Arg::Text(&self.notifications)]);
        args
    }

    pub(crate) fn outcome(&self, reply: &Reply) -> Result<SwapOutcome<Version>> {
        if reply.affected == 0 {
            return Ok(SwapOutcome::Conflict(reply.rows.first().map(|row| snapshot(row, self.sent)).transpose()?));
        }
        Ok(SwapOutcome::Written { version: Some(self.version.clone()), reading: reading(reply.number, self.sent) })
    }
}

/// The value that the change expects in the column `version`.
pub(crate) fn expected_number(change: &Change<Version>) -> Option<i64> {
    change.expected.as_ref().map(|expected| expected.version)
}
