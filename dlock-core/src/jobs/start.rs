//! How a call of a job gets its lock, or learns that it need not run.

use super::turn::{Skip, Turn};
use crate::client::retry::{Stake, Verdict};
use crate::client::watchdog::while_polled;
use crate::types::ledger::{Ledger, Occasion, Run, USUAL_SKEW, millis, millis_at, time_at};
use crate::types::orders::Orders;
use crate::{Error, ErrorKind, HolderId, Job, JobGuard, LockGuard, LockInfo, Moment, Result, backoff};
use std::time::Duration;

/// How long a command whose time is up waits to learn why.
const LAST_LOOK: Duration = Duration::from_secs(2);

/// The caller must [start](JobGuard::start) the guard.
pub(super) type Begun = Result<JobGuard, Skip>;

/// Marks a call of `dlock run`, which a scheduler starts again at each time. Such a call never waits longer than it was told to.
#[derive(Clone, Debug)]
pub(super) struct Command {
    /// The holders of the commands around this one.
    pub(super) outer: Vec<HolderId>,
}

impl Job {
    /// When a call that waits must give up.
    pub(super) fn time_limit(&self) -> Option<Moment> {
        self.lock.0.wait_at_most.map(|limit| self.locks.clock().now() + limit)
    }

    /// A command leaves when the next one starts, or the commands would pile up behind a run that hangs.
    fn next_command_at(&self, turn: &Turn) -> Option<Moment> {
        let [_, end] = turn.scheduled_bounds().filter(|_| self.command.is_some() && !self.is_forced)?;
        let clock = self.locks.clock();
        Some(clock.now() + time_at(end).duration_since(clock.wall()).unwrap_or_default())
    }

    pub(super) async fn start(&self, turn: &Turn) -> Result<Begun> {
        self.warn_of_monday(&turn.report);
        turn.wait_for_period().await;
        let store = &turn.book.store;
        let leaves_at = self.next_command_at(turn);
        let limit = self.time_limit().map(|limit| leaves_at.map_or(limit, |at| at.min(limit)));
        let mut time_up = if self.waits { limit.or(leaves_at) } else { Some(Moment::MIN) };
        let mut retry = match limit {
            None if self.waits && self.command.is_none() => {
                store.retry(Stake::Wait, Moment::MAX).within_outage(store.outage(self.lock.requested_ttl()?))
            }
            limit => store.retry(Stake::Wait, limit.unwrap_or(Moment::MIN)),
        };
        let mut outage = None;
        let begun = loop {
            let look = self.look(turn);
            let seen = match outage.take().zip(limit) {
                Some((error, limit)) => store.clock.timeout_at(limit, look).await.unwrap_or(Err(error)),
                None => look.await,
            };
            let begun = match seen {
                Ok(seen) => self.start_after(turn, seen, time_up).await,
                Err(error) => Err(error),
            };
            match begun.map_err(|error| retry.judge(error)) {
                Ok(Some(begun)) => break Ok(begun),
                // This call's own lock, which is still being released, is no run elsewhere.
                Ok(None) if !self.waits => time_up = Some(turn.book.in_op_timeout()),
                Ok(None) => {}
                Err(Verdict::Again(error)) => {
                    if error.kind() != ErrorKind::LeaseLost {
                        turn.report.trying_again(&error);
                        outage = Some(error);
                    }
                    retry.sleep().await;
                }
                Err(Verdict::TooLate(error) | Verdict::Final(error)) => break Err(error),
            }
        };
        if self.command.is_some() { self.explain(turn, begun, leaves_at).await } else { begun }
    }

    /// Nobody reads the outcome of a command that cron has started, so this warns about each skip that looks wrong.
    async fn explain(&self, turn: &Turn, mut begun: Result<Begun>, leaves_at: Option<Moment>) -> Result<Begun> {
        let clock = self.locks.clock();
        let is_held = begun
            .as_ref()
            .map_or_else(|error| error.kind() == ErrorKind::TimedOut, |begun| matches!(begun, Err(Skip::Elsewhere(_))));
        let look = async { Ok::<_, Error>((turn.book.read().await?, self.locks.inspect(&self.lock.0.key).await?)) };
        if is_held && let Some(Ok((ledger, info))) = clock.timeout_at(clock.now() + LAST_LOOK, look).await {
            let overdue_at = ledger.history(turn.book.name.clone(), true, clock.wall()).overdue_at;
            match (turn.done_in(&ledger), running(&ledger, &info)) {
                (Some(done), _) => begun = Ok(Err(Skip::Done(done))),
                (None, Some(run)) if is_other(run, turn) => turn.report.blocked(Some(run)),
                _ if self.waits && leaves_at.is_some_and(|at| at <= clock.now()) => {
                    turn.report.left_for_the_next_time()
                }
                (None, Some(_)) => {}
                (None, None) => {
                    let overdue_at = overdue_at.filter(|at| *at <= clock.wall() && turn.occasion.is_some());
                    overdue_at.into_iter().for_each(|at| turn.report.blocked_and_overdue(millis_at(at)));
                }
            }
        }
        let due = self.due_at.map_or(turn.now(), millis_at);
        let is_far = turn.scheduled_bounds().is_some_and(|[start, _]| due > start + millis(USUAL_SKEW));
        if is_far && matches!(begun, Ok(Err(Skip::Done(_)))) {
            turn.report.started_at_a_strange_time(due);
        }
        begun
    }

    /// Tries once. `None` if the future was not polled, and has given its lock back.
    pub(super) async fn try_start(&self, turn: &Turn, time_up: Option<Moment>) -> Result<Option<Begun>> {
        self.start_after(turn, self.look(turn).await?, time_up).await
    }

    /// Most callers find the work done. Under the lock, they would take each other for a running job.
    async fn look(&self, turn: &Turn) -> Result<(Ledger, Orders)> {
        let ledger = self.read_runs(turn).await?;
        let is_decided = turn.is_forced || turn.success_in(&ledger).is_some();
        Ok((ledger, if is_decided { Orders::default() } else { turn.book.read_orders().await? }))
    }

    pub(super) async fn read_runs(&self, turn: &Turn) -> Result<Ledger> {
        self.locks.0.connect().await?;
        self.lock.requested_ttl()?;
        turn.book.read().await
    }

    async fn start_after(&self, turn: &Turn, seen: (Ledger, Orders), time_up: Option<Moment>) -> Result<Option<Begun>> {
        let (ledger, orders) = seen;
        if let Some(skip) = turn.skip(&ledger, &orders, false) {
            return Ok(Some(Err(skip)));
        }
        let begun = while_polled(&turn.book.store, self.clone().take(turn.clone(), ledger, time_up)).await;
        if begun.is_none() {
            tracing::warn!(key = %turn.book.name, "the lock was released, because the job's future was not polled for a second");
        }
        begun.transpose()
    }

    /// `ledger` was read just before.
    async fn take(mut self, turn: Turn, ledger: Ledger, time_up: Option<Moment>) -> Result<Begun> {
        self.lock.0.wait_at_most = time_up.map(|time_up| time_up.since(self.locks.clock().now()));
        let lock = match self.acquire().await {
            Ok(lock) => lock,
            Err(error) => {
                let info = error.lock_info().filter(|_| !self.waits).cloned().ok_or(error)?;
                let running = running(&ledger, &info);
                if self.command.is_some() {
                    return Ok(Err(Skip::Elsewhere(info)));
                }
                if !matches!(turn.occasion, Some(Occasion::Id(_))) || running.is_some_and(|run| turn.is_for(run)) {
                    if let Some(run) = running.filter(|run| is_other(run, &turn)) {
                        turn.report.blocked(Some(run));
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

    async fn acquire(&self) -> Result<LockGuard> {
        match self.command.as_ref().filter(|command| self.waits && !command.outer.is_empty()) {
            Some(Command { outer }) => {
                Ok(self.locks.all([&self.lock]).inside(outer.clone()).acquire().await?.into_guards().remove(0))
            }
            None => self.lock.acquire().await,
        }
    }

    /// Resolves when another caller has taken up this id, or when the lock stays with a holder that records no run.
    async fn reason_to_leave(&self, turn: &Turn) -> Result<Skip> {
        let clock = self.locks.clock();
        let mut pauses = backoff();
        let mut last_seen = None;
        let mut recorded_by = Moment::MAX;
        loop {
            clock.sleep(pauses.next().unwrap_or_default()).await;
            let (ledger, orders) = self.look(turn).await?;
            if let Some(skip) = turn.skip(&ledger, &orders, false) {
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

/// Whether a run does not do the work of this call: it is for another id, or for an earlier period.
fn is_other(run: &Run, turn: &Turn) -> bool {
    let is_earlier = |[own, _]: [u64; 2]| run.period().is_none_or(|[start, ..]| start < own);
    turn.occasion.is_some() && !turn.is_for(run) && turn.bounds().is_none_or(is_earlier)
}
