//! [`SqlGates`]: one advisory or named lock per key, in whose queue the server orders the waiters (rules G1 to G5).

mod take;

use crate::connections::{SEEMS_POOLED, Session, SharedSession};
use crate::dialect::Dialect;
use crate::error::{Caller, Problem, classify, has_state, is_locked, is_refused, mysql_number, no_row};
use crate::lock_table::LockTable;
use crate::statements::Arg;
use crate::statements::inbox::Version;
use crate::statements::reply::{Reply, snapshot};
use crate::statements::swap::Swap;
use async_trait::async_trait;
use dlock_core::__private::gate::{Entered, Gate, Gates, LONGEST_HOLD, MAX_TAKES, Take, Then, Visit};
use dlock_core::backend::record::{Change, Snapshot, SwapOutcome};
use dlock_core::{Clock, Effect, LockKey, Moment, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use take::TakeArgs;
use tokio::sync::{Semaphore, watch};

/// How long a write waits for the gate's connection, if another statement has borrowed it.
const BORROWED: Duration = Duration::from_millis(50);

const REFUSED: &str = "the database rejected a statement of the server-side queue, so it no longer orders this \
                       client's waiters; with pooler=true in the URL, the client sends no such statement";

#[derive(Debug)]
pub(crate) struct SqlGates<DB: Dialect> {
    table: Arc<LockTable<DB>>,
    /// Gates leave nearly half of the pool to other statements.
    slots: Arc<Semaphore>,
    /// Each request that waits at a gate has a clone.
    waiting: Arc<()>,
}

impl<DB: Dialect> SqlGates<DB> {
    pub(crate) fn new(table: Arc<LockTable<DB>>) -> Self {
        let slots = table.connections.pool.options().get_max_connections().div_ceil(2) as usize;
        Self { table, slots: Arc::new(Semaphore::new(slots)), waiting: Arc::default() }
    }

    pub(crate) fn are_usable(&self) -> bool {
        self.table.connections.has_sessions.load(Ordering::Relaxed)
    }

    fn failed(&self, error: sqlx::Error) -> Result<Option<Entered<Version>>> {
        match classify(&error) {
            // If the cause lies elsewhere, the record's own statement reports it.
            (Problem::Conflict | Problem::Right | Problem::Unsupported, Effect::NotApplied) => Ok(None),
            // On MySQL, the take stays in effect if the read behind it meets a locked table.
            _ if is_locked(&error) && mysql_number(&error).is_some() => {
                Err(self.table.explain(error, Caller::Store).with_effect(Effect::Unknown))
            }
            _ => Err(self.table.explain(error, Caller::Store)),
        }
    }

    /// Fails if the gate is closed only because its owner waits for a locked row. The caller would otherwise report a
    /// busy lock (rule G5).
    async fn check_row(
        &self,
        entered: Entered<Version>,
        take: &Take,
        visit: &Visit,
    ) -> Result<Option<Entered<Version>>> {
        let LockTable { connections, sql, .. } = &*self.table;
        if is_closed_without_a_holder(&entered) {
            let args = TakeArgs::new(take, visit);
            if let Err(error) = connections.run(&sql.gate.await_row, &args.args(), visit.answer_by).await {
                return self.failed(error);
            }
        }
        Ok(Some(entered))
    }

    /// Sends the statement in a task of its own. If the caller has gone by the reply, the gate opens at once.
    async fn send(&self, take: &Take, visit: &Visit) -> sqlx::Result<Option<(Passed<DB>, Reply)>> {
        let LockTable { connections, sql, .. } = &*self.table;
        let Ok(slot) = self.slots.clone().try_acquire_owned() else { return Ok(None) };
        let Some(mut session) = connections.session(slot, visit.answer_by - visit.wait).await? else { return Ok(None) };
        let waiting = (!visit.wait.is_zero()).then(|| self.waiting.clone());
        // The server may refuse a further connection when a renewal needs it.
        if visit.has_leases && !connections.has_more_than(Arc::strong_count(&self.waiting) - 1).await {
            session.give_back();
            return Ok(None);
        }
        let args = TakeArgs::new(take, visit);
        let query = match waiting {
            Some(_) => connections.statement(&sql.gate.wait, &args.args()).waiting_at_gate(),
            None => connections.statement(&sql.gate.look, &args.args()),
        };
        let table = self.table.clone();
        let key = visit.key.clone();
        let answer_by = visit.answer_by;
        let request = connections.runtime.spawn(async move {
            let reply = table.connections.closed.run_until_cancelled(session.send(query, answer_by)).await;
            drop(waiting);
            let reply = reply.unwrap_or_else(|| Err(sqlx::Error::WorkerCrashed));
            // A failed statement may have left the session with the gate.
            if reply.as_ref().is_err_and(|error| has_state(error, &["55P03"])) {
                open(&table, &key, session, None).await;
                return Ok(None);
            }
            let reply = reply?;
            let id = reply.rows.last().and_then(|row| row.token);
            Ok(Some((Passed::new(table, key, session, id), reply)))
        });
        request.await.unwrap_or(Err(sqlx::Error::WorkerCrashed))
    }
}

#[async_trait]
impl<DB: Dialect> Gates<Version> for SqlGates<DB> {
    async fn enter(&self, take: &Take, visit: &Visit) -> Result<Option<Entered<Version>>> {
        let sent = Clock::system().now();
        let error = match self.send(take, visit).await {
            Ok(None) => return Ok(None),
            Ok(Some((passed, reply))) => {
                // A record that dlock can't read is not idle, so the statement has not changed it.
                let found = snapshot(reply.rows.last().ok_or_else(no_row)?, sent)?;
                let gate = passed.id.map(|_| Box::new(passed) as Box<dyn Gate<Version>>);
                return self.check_row(Entered::new(gate, found), take, visit).await;
            }
            Err(error) => error,
        };
        note_refusal(&self.table, &error);
        self.failed(error)
    }

    async fn take_where_open(&self, takes: &[(Take, Visit)]) -> Result<Vec<Result<Option<Entered<Version>>>>> {
        let [(take, visit)] = takes else {
            let mut replies = take::many(&self.table, takes).await?;
            // A wait for one row would delay the other keys, so such a request goes on in its record.
            for entered in replies.iter_mut().flatten() {
                entered.take_if(|entered| is_closed_without_a_holder(entered));
            }
            return Ok(replies);
        };
        let entered = take::one(&self.table, take, visit).await.unwrap_or_else(|error| {
            // A trigger or a constraint may have refused only this key.
            if is_refused(&error) && classify(&error).0 == Problem::Other {
                self.table
                    .connections
                    .warn_once("the database rejected a request for a lock; trying another statement", &error);
            } else {
                note_refusal(&self.table, &error);
            }
            self.failed(error)
        });
        Ok(vec![match entered {
            Ok(Some(entered)) => self.check_row(entered, take, visit).await,
            other => other,
        }])
    }

    fn max_takes(&self) -> usize {
        if self.table.updates_many.load(Ordering::Relaxed) { MAX_TAKES } else { 1 }
    }
}

/// A busy lock also has no holder between two holds, but its last token, which is a time, is then recent (rule F1).
fn is_closed_without_a_holder(entered: &Entered<Version>) -> bool {
    let Snapshot { record, version: Some(_), reading: Some(now), .. } = &entered.snapshot else { return false };
    let since_grant = Duration::from_micros(now.unix_micros.saturating_sub(record.last_token));
    entered.is_closed && since_grant > LONGEST_HOLD * 2 && record.holders.iter().all(|holder| holder.expires < now.at)
}

/// The session of an answered request. Other statements may borrow its connection until the gate opens.
#[derive(Debug)]
struct Passed<DB: Dialect> {
    table: Arc<LockTable<DB>>,
    session: SharedSession<DB>,
    /// The server's id for the session, if it has the gate.
    id: Option<i64>,
    until: watch::Sender<Moment>,
}

impl<DB: Dialect> Passed<DB> {
    fn new(table: Arc<LockTable<DB>>, key: LockKey, session: Session<DB>, id: Option<i64>) -> Self {
        let clock = Clock::system();
        let (until, mut changes) = watch::channel(clock.now() + LONGEST_HOLD);
        if id.is_none() {
            session.give_back();
            return Self { table, session: SharedSession::default(), id, until };
        }
        let this = Self { session: table.connections.share(session), table: table.clone(), id, until };
        let session = this.session.clone();
        this.table.connections.runtime.spawn(async move {
            loop {
                let until = *changes.borrow_and_update();
                if !matches!(clock.timeout_at(until, changes.changed()).await, Some(Ok(()))) {
                    break;
                }
            }
            let _errand = table.connections.errands.read().await;
            let session = session.lock().await.take();
            if let Some(session) = session {
                open(&table, &key, session, id).await;
            }
        });
        this
    }
}

/// Opens the session's gate. If that fails, the connection is closed, which opens the gate too.
async fn open<DB: Dialect>(table: &LockTable<DB>, key: &LockKey, mut session: Session<DB>, id: Option<i64>) {
    let answer_by = table.connections.limit(Moment::MAX);
    match session.send(table.connections.statement(&table.sql.gate.open, &[Arg::key(key)]), answer_by).await {
        Ok(reply) => {
            check_session(table, id, &reply);
            session.give_back();
        }
        Err(error) => note_refusal(table, &error),
    }
}

/// Turns the gates off if the server has refused one of their statements.
fn note_refusal<DB: Dialect>(table: &LockTable<DB>, error: &sqlx::Error) {
    // A missing right on the table has nothing to do with the gate.
    let concerns_table = classify(error).0 == Problem::Right && !error.to_string().contains("pg_");
    if is_refused(error) && !concerns_table {
        table.connections.do_without_sessions(REFUSED, error);
    }
}

/// Behind a transaction pooler, the gate stays with another session, until the server ends that for being idle.
fn check_session<DB: Dialect>(table: &LockTable<DB>, id: Option<i64>, reply: &Reply) {
    if id.zip(reply.rows.first().and_then(|row| row.token)).is_some_and(|(before, now)| before != now) {
        table.connections.do_without_sessions(SEEMS_POOLED, &"a connection has changed its session");
    }
}

#[async_trait]
impl<DB: Dialect> Gate<Version> for Passed<DB> {
    fn keep_until(&self, until: Moment) {
        self.until.send_replace(until);
    }

    async fn swap(
        &self,
        change: &Change<Version>,
        kept: Option<&str>,
        then: Then,
    ) -> Option<Result<SwapOutcome<Version>>> {
        change.expected.as_ref()?;
        let clock = Clock::system();
        let mut shared = clock.timeout_at(clock.now() + BORROWED, self.session.clone().lock_owned()).await?;
        let mut session = shared.take()?;
        let LockTable { connections, sql, .. } = &*self.table;
        let swap = Swap::new(change, kept);
        let statement = match then {
            Then::Keep => &sql.gate.update,
            Then::OpenUnflushed => &sql.gate.update_and_open_unflushed,
            _ => &sql.gate.update_and_open,
        };
        let query = connections.statement(statement, &swap.args());
        let (table, id, answer_by) = (self.table.clone(), self.id, connections.limit(change.answer_by));
        let write = connections.runtime.spawn(async move {
            let reply = match session.send(query, answer_by).await {
                Err(error) if classify(&error).0 == Problem::Conflict => Reply::default(),
                reply => reply.inspect_err(|error| note_refusal(&table, error))?,
            };
            if reply.affected > 0 && then != Then::Keep {
                check_session(&table, id, &reply);
                session.give_back();
            } else {
                *shared = Some(session);
            }
            Ok(reply)
        });
        let reply = write.await.unwrap_or(Err(sqlx::Error::WorkerCrashed));
        Some(reply.map_err(|error| self.table.explain(error, Caller::Store)).and_then(|reply| swap.outcome(&reply)))
    }
}
