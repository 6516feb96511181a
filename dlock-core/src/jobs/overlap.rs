//! Records the result of a crontab's line with `overlap`, whose command runs without the lock.

use super::notes::Decision;
use crate::job_formats::ledger::Run;
use crate::job_formats::overlap::detail_of;
use crate::patterns::background::End;
use crate::time::millis::{millis, millis_at};
use crate::types::label;
use crate::{Held, Job, Request, Result, RunState};
use std::time::{Duration, SystemTime};

/// Adds the result to the run that has started under `held`. It changes no other entry, and makes no time due.
///
/// # Cancel safety
/// Cancel-safe: a call that has started is completed in the background.
///
/// # Errors
/// The same errors as [`Locks::inspect`](crate::Locks::inspect).
pub async fn record_result(job: &Job, held: &Held, started: SystemTime, took: Duration, end: End) -> Result<()> {
    let (Some(period), Some(scheduled_at)) = (&job.schedule, held.scheduled_at()) else { return Ok(()) };
    let detail = match &end {
        End::Succeeded => detail_of(RunState::Succeeded, None),
        End::Failed { detail, .. } => detail_of(RunState::Failed, Some(detail)),
        End::Interrupted => detail_of(RunState::Cancelled, None),
    };
    let run = Run {
        number: millis_at(started),
        attempt: 0,
        state: RunState::Succeeded,
        started: millis_at(started),
        token: held.token(),
        occasion: Some(period.occasion(period.span_at(millis_at(scheduled_at))?)?),
        duration: Some(millis(took)),
        holder: None,
        label: Some(job.stored_label()),
        detail: detail.map(|detail| label::cut(&detail, Request::MAX_LABEL_BYTES)),
        count: None,
        before: None,
        interrupted_after: None,
        times: None,
    };
    let notes = job.notes()?;
    let record = async move {
        let change =
            notes.change(|ledger| Ok(if ledger.add_result(&run) { Decision::Write(()) } else { Decision::Leave(()) }));
        change.await.map_err(|error| notes.store.in_context(error, "record the run of", &notes.name))
    };
    job.locks.0.store.calls.call(record).await
}
