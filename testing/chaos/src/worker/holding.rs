//! [`Holding`]: uses a held lock, and records what happens to it.

use super::operation::{Operation, Wait};
use super::task::Task;
use super::{error_text, kind_name};
use crate::history::{AcquisitionId, Mode, Nanos, Recorder, Timed, WorkerEvent, WorkerRecord, cause_name, millis, now};
use crate::resource::{Request, Response};
use crate::suspensions::SuspensionMonitor;
use dlocks::{Error, ErrorKind, Held, LostCause, Moment};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::sleep;

/// A connection to the resource. Don't use it again after a request was cancelled.
pub(super) type Connection = BufReader<TcpStream>;

/// A task's use of a lock. Dropping this value records the start of the release, so drop it before the guard.
pub(super) struct Holding<'a> {
    task: &'a Task,
    pub(super) id: AcquisitionId,
    operation: &'a Operation,
    pub(super) held: Held,
}

impl Task {
    pub(super) async fn connect_to_resource(&self) -> Connection {
        let address = (Ipv4Addr::LOCALHOST, self.worker.options.resource);
        let stream = TcpStream::connect(address).await.expect("the resource listens");
        stream.set_nodelay(true).expect("a TCP stream");
        BufReader::new(stream)
    }

    /// Records a request for one lock, whose call starts now.
    pub(super) fn begin(&self, operation: &Operation) -> AcquisitionId {
        let limit_ms = match operation.wait {
            Wait::AtMost(limit) => Some(millis(limit)),
            _ => None,
        };
        self.record_start(operation, now(), limit_ms)
    }

    /// Records a request that is a part of a larger call. Such a call may release other locks after its time limit.
    pub(super) fn begin_part(&self, operation: &Operation, call_started: Nanos) -> AcquisitionId {
        self.record_start(operation, call_started, None)
    }

    fn record_start(&self, operation: &Operation, at: Nanos, limit_ms: Option<u64>) -> AcquisitionId {
        let id = self.next_id();
        let Operation { key, mode, ttl, .. } = *operation;
        self.worker.record(
            id,
            at,
            WorkerEvent::AcquireStarted { key: key.to_owned(), mode, ttl_ms: millis(ttl), limit_ms },
        );
        id
    }

    /// Returns the guard of a call, or records why there is none. `result` is `None` if the call was cancelled.
    pub(super) fn guard_of<G>(&self, id: AcquisitionId, result: Option<Result<Option<G>, Error>>) -> Option<G> {
        let (why, error) = match result {
            Some(Ok(Some(guard))) => return Some(guard),
            Some(Ok(None)) => ("held".to_owned(), None),
            Some(Err(error)) => (kind_name(&error), Some(error_text(&error))),
            None => ("cancelled".to_owned(), None),
        };
        self.record(id, WorkerEvent::NotAcquired { why, error });
        None
    }

    /// Records that the task has got the lock.
    pub(super) fn holding<'a>(&'a self, id: AcquisitionId, operation: &'a Operation, held: Held) -> Holding<'a> {
        let at = now();
        let acquired = WorkerEvent::Acquired {
            token: held.token().0,
            floor: held.fence_floor().map(|floor| floor.0),
            holder: held.holder().to_string(),
            until: deadline(&held),
        };
        let worker = &self.worker;
        worker.record(id, at, acquired);
        if let Some(time) = operation.at_least {
            self.record(id, WorkerEvent::KeptAtLeast { ms: millis(time) });
        }
        // The holders of a burst release their locks at once.
        if worker.options.checks && operation.writes > 0 {
            tokio::spawn(record_renewals_and_loss(id, held.clone(), worker.recorder.clone(), worker.monitor.clone()));
        }
        Holding { task: self, id, operation, held }
    }

    /// Records the result of a call that has ended a hold.
    pub(super) fn released<T>(&self, id: AcquisitionId, result: &Result<T, Error>) {
        let how = result.as_ref().map_or_else(kind_name, |_| "released".to_owned());
        self.record(id, WorkerEvent::ReleaseFinished { how, error: result.as_ref().err().map(error_text) });
    }

    /// Records an error of a call that concerns no single hold, unless faults explain it.
    pub(super) fn check_error<T>(&self, result: &Result<T, Error>) {
        let is_expected = |error: &&Error| matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::LeaseLost);
        if let Some(error) = result.as_ref().err().filter(|error| !is_expected(error)) {
            self.record(self.next_id(), WorkerEvent::Failed { error: error_text(error) });
        }
    }
}

impl Holding<'_> {
    /// Reads and writes the resource over a connection of its own.
    pub(super) async fn work(&self) {
        self.work_over(&mut self.task.connect_to_resource().await).await;
    }

    pub(super) async fn work_over(&self, resource: &mut Connection) {
        let Self { id, operation, held, .. } = self;
        let mut request = Request {
            id: *id,
            key: operation.key.to_owned(),
            mode: operation.mode,
            token: held.token().0,
            floor: held.fence_floor().map(|floor| floor.0),
            base: None,
        };
        for _ in 0..operation.writes {
            tokio::select! {
                () = sleep(operation.work) => {}
                () = self.task.worker.stopped() => break,
            }
            request.base = None;
            let Some(read) = self.send(&request, resource).await else { break };
            if operation.mode == Mode::Exclusive {
                sleep(operation.work / 2).await;
                request.base = Some(read.value);
                if self.send(&request, resource).await.is_none() {
                    break;
                }
            }
        }
    }

    /// Sends a request to the resource. Returns `None` if the lock is no longer valid, or if the resource refused the
    /// request.
    async fn send(&self, request: &Request, resource: &mut Connection) -> Option<Response> {
        let Self { task, operation, held, .. } = self;
        let worker = &task.worker;
        let at = now();
        // In a control run, the worker acts as if its lease never ended.
        let valid = !worker.options.checks || held.is_valid();
        let until = if worker.options.checks { deadline(held) } else { Moment::MAX.as_nanos() };
        worker.record(request.id, at, WorkerEvent::ValidityChecked { valid, until });
        if !valid {
            return None;
        }
        if !operation.delay_after_check.is_zero() {
            sleep(operation.delay_after_check).await;
        }
        let mut line = serde_json::to_vec(request).expect("a request is JSON");
        line.push(b'\n');
        worker.record(request.id, now(), WorkerEvent::RequestSent);
        resource.get_mut().write_all(&line).await.expect("the resource is running");
        let mut text = String::new();
        resource.read_line(&mut text).await.expect("the resource is running");
        let response: Response = serde_json::from_str(&text).expect("the resource responds");
        worker.record(request.id, now(), WorkerEvent::ResponseReceived { accepted: response.accepted });
        response.accepted.then_some(response)
    }
}

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.task.record(self.id, WorkerEvent::ReleaseStarted);
    }
}

pub(super) fn deadline(held: &Held) -> u64 {
    held.valid_until().as_nanos()
}

async fn record_renewals_and_loss(
    id: AcquisitionId,
    held: Held,
    recorder: Arc<Recorder>,
    monitor: Arc<SuspensionMonitor>,
) {
    let record = |event| recorder.record(&Timed::now(WorkerRecord { id, event }));
    let lost = held.lost();
    tokio::pin!(lost);
    let mut valid_until = held.valid_until();
    let mut last_deadline = deadline(&held);
    loop {
        tokio::select! {
            biased;
            cause = &mut lost => {
                if cause != LostCause::Released {
                    monitor.record_waits_for_a_cpu();
                    record(WorkerEvent::Lost { cause: cause_name(cause), until: last_deadline });
                }
                return;
            }
            renewed_until = held.renewed(valid_until) => {
                valid_until = renewed_until;
                // `Moment::MIN` means that the store has ended the lease.
                if renewed_until > Moment::MIN {
                    last_deadline = renewed_until.as_nanos();
                    record(WorkerEvent::Renewed { until: last_deadline });
                }
            }
        }
    }
}
