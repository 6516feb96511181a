//! [`Run`]: records a call that runs a body under locks, such as `Lock::run`.

use crate::history::{AcquisitionId, Nanos, WorkerEvent, now};
use crate::worker::holding::deadline;
use crate::worker::operation::Operation;
use crate::worker::task::Task;
use crate::worker::{error_text, kind_name};
use dlocks::{Error, Held};
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) struct Run<'a> {
    task: &'a Task,
    id: AcquisitionId,
    /// One operation for each lock.
    operations: &'a [Operation],
    started: Nanos,
    has_run: AtomicBool,
}

impl<'a> Run<'a> {
    pub(super) fn new(task: &'a Task, operations: &'a [Operation]) -> Self {
        Self { task, id: task.next_id(), operations, started: now(), has_run: AtomicBool::new(false) }
    }

    /// The body of the call. `locks` has the order of the operations. The body works under the last lock.
    pub(super) async fn body(&self, locks: Vec<Held>) {
        let task = self.task;
        self.has_run.store(true, Ordering::Relaxed);
        task.record(self.id, WorkerEvent::BodyStarted);
        let hold = |(operation, held)| task.holding(task.begin_part(operation, self.started), operation, held);
        let holdings: Vec<_> = self.operations.iter().zip(locks.clone()).map(hold).collect();
        if let Some(last) = holdings.last() {
            last.work().await;
        }
        drop(holdings);
        let at = now();
        let until = locks.iter().map(|held| if held.is_valid() { deadline(held) } else { 0 }).min().unwrap_or_default();
        task.worker.record(self.id, at, WorkerEvent::BodyReturned { until });
    }

    /// Records the result, which is `None` if the call was cancelled. Returns whether the caller has got an output.
    pub(super) fn finish(self, result: Option<Result<Option<()>, Error>>) -> bool {
        let task = self.task;
        let has_output = matches!(result, Some(Ok(Some(()))));
        if !self.has_run.into_inner() {
            task.guard_of(task.begin_part(&self.operations[0], self.started), result);
        } else if let Some(result) = result {
            task.check_error(&result);
            let how =
                result.as_ref().map_or_else(kind_name, |_| if has_output { "output" } else { "skipped" }.to_owned());
            task.record(self.id, WorkerEvent::RunFinished { how, error: result.as_ref().err().map(error_text) });
        }
        has_output
    }
}
