//! Grants nothing for one TTL after PostgreSQL has promoted an asynchronous standby, which may lack leases that are
//! still valid (rule E16).
//!
//! Replies say which server has sent them. If that is another one than before, the client compares the server's
//! timeline with the [`Marker`] before it uses a grant.

pub(crate) mod marker;
mod watch;

pub(crate) use watch::ServerWatch;

use crate::diagnosis::Failover;
use crate::dialect::Dialect;
use crate::error::{Caller, has_state, is_refused, no_row};
use crate::lock_table::LockTable;
use crate::statements::Arg;
use crate::statements::reply::{Reply, Row};
use async_trait::async_trait;
use dlock_core::__private::Risk;
use dlock_core::backend::record::{Failovers, GrantPause};
use dlock_core::{Clock, Moment, Result, Ttl};
use marker::{History, Marker, ServerId};
use std::sync::Arc;
use std::time::Duration;
use watch::LONGEST_PAUSE;

/// The statements for the [`Marker`].
#[derive(Debug)]
pub struct PromotionStatements {
    /// Returns one row. Its `version` is the timeline, its `number` a time by which that has begun, and its `token` is
    /// 1 if the server has replayed a log in the last minutes.
    pub history: String,
    /// Returns one row. Its `number` is the earliest time at which this user can see the server as a primary, if any.
    pub first_sign: String,
    /// Writes the marker, unless another client has changed it. Arguments: key, version, record, expected version.
    pub mark: String,
}

const CAUSE: &str = "the database has promoted an asynchronous standby, which may lack locks that are still held";

/// After this time, a holder asks for its server on another connection, because a machine without power closes none.
const PROBE_HANGS_AFTER: Duration = Duration::from_secs(3);

fn remedy() -> String {
    format!("replicate synchronously to avoid this pause, or accept two holders with {}", Risk::Failover.setting())
}

impl<DB: Dialect> LockTable<DB> {
    /// Takes over a marker that the client has read while it connected, or else updates the marker.
    pub(crate) async fn meet_server(&self, server: Option<ServerId>, marker: &Row) -> Result<()> {
        if let Some(stored) = Marker::read(marker)
            && Some(stored.server) == server
        {
            self.learn(stored.server, &stored, marker)?;
        }
        self.check_server(self.connections.limit(Moment::MAX)).await
    }

    pub(crate) fn failover(&self) -> Failover {
        match self.sql.promotion {
            None => Failover::Invisible,
            Some(_) if self.connections.server.is_on() => Failover::Pauses,
            Some(_) if self.connections.server.is_hidden() => Failover::Hidden,
            Some(_) => Failover::Accepted,
        }
    }

    /// Waits until a lock with this TTL may be granted.
    pub(crate) async fn wait_out_pause(&self, ttl: Ttl) {
        let until = self.connections.server.grants_from(ttl);
        if Clock::system().now() < until {
            Clock::system().sleep_until(until).await;
        }
    }

    /// Sends a request only if the server has changed.
    pub(crate) async fn grant_pause(&self, ttl: Ttl, answer_by: Moment) -> Result<Option<GrantPause>> {
        self.check_server(answer_by).await?;
        let until = self.connections.server.grants_from(ttl);
        if until <= Clock::system().now() {
            return Ok(None);
        }
        let seconds = ttl.get().min(LONGEST_PAUSE).as_millis().div_ceil(1_000);
        let reason = format!("{CAUSE}; wait until {seconds} s after the promotion, {}", remedy());
        Ok(Some(GrantPause { until, reason }))
    }

    /// Keeps the marker current while a client only renews its locks.
    pub(crate) fn check_server_in_background(self: &Arc<Self>) {
        if self.connections.server.other().is_some() && self.server_check.try_lock().is_ok() {
            let this = self.clone();
            // After a failure, the next write or grant tries again.
            self.connections.runtime.spawn(async move { this.check_server(this.connections.limit(Moment::MAX)).await });
        }
    }

    async fn check_server(&self, answer_by: Moment) -> Result<()> {
        let watch = &self.connections.server;
        let Some(sql) = &self.sql.promotion else { return Ok(()) };
        if watch.other().is_none() {
            return Ok(());
        }
        // The turn only saves requests, and the task that has it may not be polled.
        let clock = Clock::system();
        let _turn = clock.timeout_at(clock.now() + answer_by.since(clock.now()) / 2, self.server_check.lock()).await;
        let Some(cause) = watch.other() else { return Ok(()) };
        let request = format!("{}; {}", sql.history, self.sql.read);
        let reply = match self.repeat(&request, &[Arg::Key(marker::KEY)], answer_by).await {
            Ok(reply) => reply,
            // With the state 55000, some services refuse the functions of the log.
            Err(error) if is_refused(&error) || has_state(&error, &["55000"]) => {
                tracing::info!(%error, "the database does not tell this client whether it has failed over");
                watch.turn_off();
                return Ok(());
            }
            Err(error) => return Err(self.explain(error, Caller::Store)),
        };
        let (mut history, row) = read(&reply).ok_or_else(no_row)?;
        let stored = Marker::read(row);
        if history.may_lack_leases(stored)
            && let Some(sign) = self.first_sign(&sql.first_sign, history.server, answer_by).await
        {
            history.promoted_by = history.promoted_by.min(sign);
        }
        let next = Marker::next(stored, history);
        self.learn(cause, &next, row)?;
        if stored != Some(next) {
            self.store_marker(&sql.mark, &next, row.version, answer_by).await;
        }
        Ok(())
    }

    /// The last checkpoint may be hours younger than the promotion. This request only shortens a pause, so it may fail.
    async fn first_sign(&self, sql: &str, server: ServerId, answer_by: Moment) -> Option<i64> {
        let reply = self.try_briefly(sql, &[], answer_by).await?.ok()?;
        if reply.server == Some(server) { reply.rows.first()?.number } else { None }
    }

    /// Without this write, the next client comes to the same result by itself. So a row policy, a user who may only
    /// read, or a synchronous standby that is down makes no call fail.
    async fn store_marker(&self, sql: &str, marker: &Marker, expected: Option<i64>, answer_by: Moment) {
        let record = marker.record();
        let args = [Arg::Key(marker::KEY), Arg::Int(Some(marker.server.0)), Arg::Text(&record), Arg::Int(expected)];
        if let Some(Err(error)) = self.try_briefly(sql, &args, answer_by).await {
            tracing::debug!(%error, "could not store which server is the primary");
        }
    }

    /// Runs a statement that the caller can do without. `None` if the reply takes long.
    async fn try_briefly(&self, sql: &str, args: &[Arg<'_>], answer_by: Moment) -> Option<sqlx::Result<Reply>> {
        let clock = Clock::system();
        let patience = answer_by.since(clock.now()).min(Duration::from_secs(5)) / 5;
        clock.timeout_at(clock.now() + patience, self.connections.run(sql, args, Moment::MAX)).await
    }

    /// `row` has the server's time.
    fn learn(&self, cause: ServerId, marker: &Marker, row: &Row) -> Result<()> {
        let age = marker.age_of_loss(row.number.ok_or_else(no_row)?);
        if self.connections.server.learn(cause, marker.server, age, Clock::system().now()) {
            tracing::warn!("{CAUSE}, so no lock is granted until its TTL, or a minute, has passed; {}", remedy());
        }
        Ok(())
    }
}

#[async_trait]
impl<DB: Dialect> Failovers for LockTable<DB> {
    fn count(&self) -> u64 {
        self.connections.server.changes()
    }

    async fn probe(&self) {
        let clock = Clock::system();
        if self.connections.server.is_silent(clock.now()) {
            // The statement keeps its own time limit, so a slow reply still names the server.
            let read = self.repeat(&self.sql.read, &[Arg::Key(marker::KEY)], Moment::MAX);
            clock.timeout_at(clock.now() + PROBE_HANGS_AFTER, read).await;
        }
    }
}

/// Returns the server's history, and the marker's row.
fn read(reply: &Reply) -> Option<(History, &Row)> {
    let [history, marker] = &reply.rows[..] else { return None };
    let was_standby = history.token == Some(1);
    Some((
        History { server: reply.server?, timeline: history.version?, promoted_by: history.number?, was_standby },
        marker,
    ))
}
