//! How a call of a job gets its lock, or learns that it need not run.

use super::call::{JobCall, Skip, Try};
use super::job::Caller;
use super::notes::JobNotes;
use super::turns::{self, Turn};
use crate::client::watchdog::{while_polled, while_polled_within};
use crate::flow::retry::{Retry, Stake, Verdict};
use crate::job_formats::ledger::{Ledger, Run};
use crate::job_formats::orders::Orders;
use crate::{Error, ErrorKind, Job, JobGuard, LockGuard, LockInfo, Moment, Result, backoff};
use futures_util::future::{Either, maybe_done, select};
use std::pin::pin;

impl Job {
    /// When a call that waits must give up.
    pub(super) fn time_limit(&self) -> Option<Moment> {
        self.lock.0.wait_at_most.map(|limit| self.locks.clock().now() + limit)
    }

    /// For a wait that ends with its period. That end limits the wait for other holders, but says nothing about the
    /// store (rule T6).
    pub(super) fn first_answer_by(mut self, limit: Moment) -> Self {
        self.lock.0.first_answer_by = limit;
        self
    }

    /// Begins a run for a caller that is not spawned. The caller must [start](JobGuard::start) the guard.
    pub(super) async fn start(&self, call: &JobCall) -> Result<Result<JobGuard, Skip>> {
        self.warn_of_monday(&call.report);
        call.wait_for_period().await;
        if let Caller::Command { .. } = self.caller {
            return Box::pin(self.start_as_command(call)).await;
        }
        let store = &call.notes.store;
        let limit = self.time_limit();
        let retry = if self.waits && limit.is_none() {
            store.retry(Stake::Wait, Moment::MAX).within_outage(store.outage(self.lock.requested_ttl()?))
        } else {
            store.retry(Stake::Wait, limit.unwrap_or(Moment::MIN))
        };
        self.keep_trying(call, retry, limit, limit).await
    }

    /// A call that waits outlasts an outage until `outage_limit`, and a busy lock until `lock_limit`.
    pub(super) async fn keep_trying(
        &self,
        call: &JobCall,
        mut retry: Retry<'_>,
        outage_limit: Option<Moment>,
        lock_limit: Option<Moment>,
    ) -> Result<Result<JobGuard, Skip>> {
        let mut time_up = if self.waits { lock_limit } else { Some(Moment::MIN) };
        let mut outage = None;
        loop {
            let look = self.look(call);
            let seen = match (outage.take(), outage_limit) {
                (Some(error), Some(limit)) => self.locks.clock().timeout_at(limit, look).await.unwrap_or(Err(error)),
                _ => look.await,
            };
            let tried = match seen {
                Ok((ledger, orders)) => match call.end_in(&call.timetable(&ledger, &orders).decide(call.target())) {
                    Some(ended) => Ok(ended),
                    None => self.take_while_polled(call, ledger, time_up).await,
                },
                Err(error) => Err(error),
            };
            match tried.map_err(|error| retry.judge(error)) {
                Ok(Try::Begun(guard)) => return Ok(Ok(guard)),
                Ok(Try::Skipped(skip)) => return Ok(Err(skip)),
                // This call's own lock, which is still being released, is no run elsewhere.
                Ok(Try::Again) if !self.waits => time_up = Some(call.notes.in_op_timeout()),
                Ok(Try::Again | Try::Waiting(_)) => {}
                Err(Verdict::Again(error)) => {
                    if error.kind() != ErrorKind::LeaseLost {
                        if call.notes.store.count_failure("job", &error) {
                            call.report.trying_again(&error);
                        }
                        outage = Some(error);
                    }
                    retry.sleep().await;
                }
                Err(Verdict::TooLate(error) | Verdict::Final(error)) => return Err(error),
            }
        }
    }

    /// Most callers find the work done. Under the lock, they would take each other for a running job.
    pub(super) async fn look(&self, call: &JobCall) -> Result<(Ledger, Orders)> {
        self.locks.0.connect().await?;
        self.lock.requested_ttl()?;
        let JobNotes { store, name, .. } = &call.notes;
        let no_orders = Orders::default();
        if call.rules.is_forced {
            return Ok((call.notes.read().await?, no_orders));
        }
        // Work that is done needs no orders, so a caller that keeps asking sends only one request.
        let seems_done = call.occasion.as_ref().is_some_and(|occasion| store.jobs().has_seen_done(name, occasion));
        let runs = pin!(call.notes.read());
        let mut orders = pin!(maybe_done(call.notes.read_orders()));
        let ledger = match seems_done {
            true => runs.await?,
            false => match select(runs, orders.as_mut()).await {
                Either::Left((ledger, _)) => ledger?,
                Either::Right(((), runs)) => runs.await?,
            },
        };
        if call.timetable(&ledger, &no_orders).success(call.target()).is_some() {
            call.occasion.iter().for_each(|occasion| store.jobs().remember_done(name, occasion));
            return Ok((ledger, no_orders));
        }
        orders.as_mut().await;
        Ok((ledger, orders.take_output().expect("the read has ended")?))
    }

    pub(super) async fn read_runs(&self, call: &JobCall) -> Result<Ledger> {
        self.locks.0.connect().await?;
        self.lock.requested_ttl()?;
        call.notes.read().await
    }

    /// Takes the lock, and decides again under it.
    async fn take_while_polled(&self, call: &JobCall, ledger: Ledger, time_up: Option<Moment>) -> Result<Try> {
        let take = self.clone().take(call.clone(), ledger, time_up, None);
        let begun = while_polled(&call.notes.store, take).await;
        if begun.is_none() {
            tracing::warn!(
                key = %call.notes.name,
                "the lock was released, because the job's future was not polled for a second"
            );
        }
        begun.unwrap_or(Ok(Try::Again))
    }

    /// Like [`take_while_polled`](Self::take_while_polled), for the task of a spawned job. Only a busy or blocked
    /// runtime leaves that task waiting, and a new attempt would add to the load. So the task has a TTL to go on.
    pub(super) async fn take_in_turn(
        mut self,
        call: &JobCall,
        ledger: Ledger,
        time_up: Moment,
        turn: Option<Turn>,
    ) -> Result<Try> {
        self.lock.0.is_spawned = true;
        let patience = self.lock.requested_ttl()?;
        let take = self.take(call.clone(), ledger, Some(time_up), turn);
        let begun = while_polled_within(&call.notes.store, patience, Box::pin(take)).await;
        if begun.is_none() {
            tracing::warn!(
                key = %call.notes.name,
                "the job starts later, because its tokio runtime was busy or blocked for longer than the TTL"
            );
        }
        begun.unwrap_or(Ok(Try::Again))
    }

    /// `ledger` was read just before. The turn ends when the run has begun, or has to wait for another holder.
    async fn take(
        mut self,
        call: JobCall,
        ledger: Ledger,
        time_up: Option<Moment>,
        mut turn: Option<Turn>,
    ) -> Result<Try> {
        self.lock.0.wait_at_most = time_up.map(|time_up| time_up.since(self.locks.clock().now()));
        let lock = match self.acquire(&mut turn).await {
            Ok(lock) => lock,
            Err(error) if self.waits => return Err(error),
            Err(error) => {
                let Some(info) = error.lock_info().cloned() else { return Err(error) };
                if let Caller::Command { .. } = self.caller {
                    return Ok(Try::Skipped(Skip::Elsewhere(info)));
                }
                let running = running(&ledger, &info);
                if call.target().id().is_none() || running.is_some_and(|run| call.is_served_by(run)) {
                    if running.is_some_and(|run| is_for_other_work(run, &call)) {
                        call.report.blocked(running);
                    }
                    return Ok(Try::Skipped(Skip::Elsewhere(info)));
                }
                // Nobody else may ever call this id, so the call waits behind the runs for other ids.
                self.lock.0.wait_at_most = None;
                tokio::select! {
                    biased;
                    lock = self.lock.acquire() => lock?,
                    ended = self.reason_to_leave(&call) => {
                        // During an outage, this wait would only delay the error.
                        if !ended.as_ref().is_err_and(Error::may_pass) {
                            self.lock.0.left_queue(None).await;
                        }
                        return ended;
                    }
                }
            }
        };
        let until = call.notes.in_op_timeout();
        let store = &self.locks.0.store;
        let key = lock.key().clone();
        let begin = store.calls.call(JobGuard::begin(call, lock.held(), Some(lock), until));
        begin.holding(&store.cleanups, &key).await?.unless_lost()
    }

    async fn acquire(&self, turn: &mut Option<Turn>) -> Result<LockGuard> {
        match &self.caller {
            Caller::Command { outer } if self.waits && !outer.is_empty() => {
                Ok(self.locks.all([&self.lock]).inside(outer.clone()).acquire().await?.into_guards().remove(0))
            }
            _ => turns::acquire(&self.locks.0.store, self.lock.acquire(), turn).await,
        }
    }

    /// Resolves when another caller has taken up this id, or when the lock stays with a holder that records no run.
    async fn reason_to_leave(&self, call: &JobCall) -> Result<Try> {
        let clock = self.locks.clock();
        let mut pauses = backoff();
        let mut last_seen = None;
        let mut recorded_by = Moment::MAX;
        loop {
            clock.sleep(pauses.next().unwrap_or_default()).await;
            let (ledger, orders) = self.look(call).await?;
            if let Some(ended) = call.end_in(&call.timetable(&ledger, &orders).decide(call.target())) {
                return Ok(ended);
            }
            let info = self.locks.inspect(&self.lock.0.key).await?;
            let holders: Vec<_> = info.holders.iter().map(|holder| holder.id.clone()).collect();
            let seen = Some((ledger.runs().first().cloned(), holders));
            if last_seen != seen {
                last_seen = seen;
                recorded_by = call.notes.in_op_timeout();
            }
            let must_leave = match running(&ledger, &info) {
                Some(run) => call.is_served_by(run),
                None => info.is_held() && clock.now() >= recorded_by,
            };
            if must_leave {
                return Ok(Try::Skipped(Skip::Elsewhere(info)));
            }
        }
    }
}

/// The run that holds the lock.
pub(super) fn running<'a>(ledger: &'a Ledger, info: &LockInfo) -> Option<&'a Run> {
    ledger.runs().first().filter(|run| info.holders.iter().any(|holder| run.holder.as_ref() == Some(&holder.id)))
}

/// Whether a run does not do the work of this call: it is for another id, or for an earlier period.
pub(super) fn is_for_other_work(run: &Run, call: &JobCall) -> bool {
    call.occasion.is_some() && !call.is_served_by(run)
}
