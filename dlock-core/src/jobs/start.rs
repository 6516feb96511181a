//! How a call of a job gets its lock, or learns that it need not run.

use super::turn::{Skip, Turn};
use crate::api::acquire::MAX_EXPIRED;
use crate::client::watchdog::while_polled;
use crate::types::ledger::{Ledger, Occasion, Run};
use crate::{ErrorKind, Job, JobGuard, LockInfo, LostCause, Moment, Result, backoff};

/// The caller must [start](JobGuard::start) the guard.
pub(super) type Begun = Result<JobGuard, Skip>;

impl Job {
    /// When a call that waits must give up.
    pub(super) fn time_limit(&self) -> Option<Moment> {
        self.lock.0.wait_at_most.map(|limit| self.locks.clock().now() + limit)
    }

    pub(super) async fn start(&self, turn: &Turn) -> Result<Begun> {
        turn.wait_for_period().await;
        let clock = self.locks.clock();
        let limit = self.time_limit();
        let mut time_up = if self.waits { limit } else { Some(Moment::MIN) };
        let mut pauses = backoff();
        let mut losses = 0;
        let mut outage = None;
        loop {
            // Most callers find the work done. Under the lock, they would take each other for a running job.
            let ledger = match outage.take().zip(limit) {
                Some((error, limit)) => clock.timeout_at(limit, self.look(turn)).await.unwrap_or(Err(error)),
                None => self.look(turn).await,
            };
            // A queued call outlasts more than a read does.
            let may_queue = self.waits && limit.is_none();
            let ledger =
                ledger.or_else(|error| if may_queue && error.may_pass() { Ok(Ledger::default()) } else { Err(error) });
            let begun = match ledger {
                Ok(ledger) => match turn.skip(&ledger, false) {
                    Some(skip) => return Ok(Err(skip)),
                    None => while_polled(&turn.book.store, self.clone().take(turn.clone(), ledger, time_up)).await,
                },
                Err(error) => Some(Err(error)),
            };
            let error = match begun {
                Some(Err(error)) => error,
                Some(begun) => return begun,
                None => {
                    tracing::warn!(key = %turn.book.name, "the lock was released, because the job's future was not polled for a second");
                    if !self.waits {
                        // This call's own lock, which is still being released, is no run elsewhere.
                        time_up = Some(turn.book.in_op_timeout());
                    }
                    continue;
                }
            };
            let is_loss = error.kind() == ErrorKind::LeaseLost;
            losses += usize::from(is_loss);
            if is_loss && losses < MAX_EXPIRED {
                continue;
            }
            let may_pass = error.may_pass() || (is_loss && error.lost_cause() != Some(LostCause::MaxHold));
            let next_try = clock.now() + pauses.next().unwrap_or_default();
            if !may_pass || limit.is_none_or(|limit| clock.now() >= limit) {
                return Err(error);
            }
            turn.report.trying_again(&error);
            clock.sleep_until(limit.map_or(next_try, |limit| limit.min(next_try))).await;
            if limit.is_some_and(|limit| clock.now() >= limit) {
                return Err(error);
            }
            outage = Some(error);
        }
    }

    pub(super) async fn look(&self, turn: &Turn) -> Result<Ledger> {
        self.locks.0.connect().await?;
        self.lock.requested_ttl()?;
        turn.book.read().await
    }

    /// `ledger` was read just before.
    async fn take(mut self, turn: Turn, ledger: Ledger, time_up: Option<Moment>) -> Result<Begun> {
        self.lock.0.wait_at_most = time_up.map(|time_up| time_up.since(self.locks.clock().now()));
        let lock = match self.lock.acquire().await {
            Ok(lock) => lock,
            Err(error) => {
                let info = error.lock_info().filter(|_| !self.waits).cloned().ok_or(error)?;
                let running = running(&ledger, &info);
                if !matches!(turn.occasion, Some(Occasion::Id(_))) || running.is_some_and(|run| turn.is_for(run)) {
                    if turn.period.is_some() && running.is_some_and(|run| is_earlier(run, &turn)) {
                        turn.report.blocked_by_an_earlier_period();
                    }
                    return Ok(Err(Skip::Elsewhere(info)));
                }
                // Nobody else may ever call this id, so the call waits behind the runs for other ids.
                self.lock.0.wait_at_most = None;
                tokio::select! {
                    biased;
                    lock = self.lock.acquire() => lock?,
                    skip = self.reason_to_leave(&turn) => return skip.map(Err),
                }
            }
        };
        let until = turn.book.in_op_timeout();
        self.locks.0.store.calls.call(JobGuard::begin(turn, lock.held(), Some(lock), until)).await
    }

    /// Resolves when another caller has taken up this id, or when the lock stays with a holder that records no run.
    async fn reason_to_leave(&self, turn: &Turn) -> Result<Skip> {
        let clock = self.locks.clock();
        let mut pauses = backoff();
        let mut last_seen = None;
        let mut recorded_by = Moment::MAX;
        loop {
            clock.sleep(pauses.next().unwrap_or_default()).await;
            let ledger = turn.book.read().await?;
            if let Some(skip) = turn.skip(&ledger, false) {
                return Ok(skip);
            }
            let info = self.locks.inspect(&self.lock.0.key).await?;
            let holders: Vec<_> = info.holders.iter().map(|holder| holder.id.clone()).collect();
            let seen = Some((ledger.runs().first().cloned(), holders));
            if last_seen != seen {
                last_seen = seen;
                recorded_by = turn.book.in_op_timeout();
            }
            let is_stranger = info.is_held() && clock.now() >= recorded_by;
            if running(&ledger, &info).map_or(is_stranger, |run| turn.is_for(run)) {
                return Ok(Skip::Elsewhere(info));
            }
        }
    }
}

/// The run that holds the lock.
fn running<'a>(ledger: &'a Ledger, info: &LockInfo) -> Option<&'a Run> {
    ledger.runs().first().filter(|run| info.holders.iter().any(|holder| run.holder.as_ref() == Some(&holder.id)))
}

fn is_earlier(run: &Run, turn: &Turn) -> bool {
    !turn.is_for(run) && run.period().map(|[start, ..]| start) < turn.bounds().map(|[start, _]| start)
}
