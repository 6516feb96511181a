//! Sends one [`Statement`] on a connection.

use super::idle::Borrowed;
use super::prepared::{OTHER_SESSION, Prepared, lacks_language};
use super::{Connections, SEEMS_POOLED, is_wrong_server, lock_wait, timed_out};
use crate::dialect::Dialect;
use crate::error::{Problem, classify, has_state, is_locked};
use crate::statements::reply::Reply;
use crate::statements::{Arg, Query, Terms};
use dlock_core::backend::locked;
use dlock_core::{Clock, Moment};
use sqlx::AssertSqlSafe;
use std::pin::pin;
use std::sync::atomic::Ordering;

/// A statement as text, and in its prepared form if it has one.
pub(crate) struct Statement {
    text: Query,
    prepared: Option<Prepared>,
    preamble: Preamble,
    /// The key of the row for which the statement may have to wait.
    row: Option<Vec<u8>>,
}

/// The form of [`Dialect::preamble`] in front of a statement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preamble {
    None,
    OnlyPrecondition,
    Plain,
    Hidden,
}

impl Statement {
    /// A statement that must be alone in its request, or that begins or ends a transaction.
    pub(crate) fn bare(sql: &str) -> Self {
        Self { text: AssertSqlSafe(sql.to_owned()), prepared: None, preamble: Preamble::None, row: None }
    }

    /// Only tests the precondition.
    pub(super) fn probe() -> Self {
        Self { preamble: Preamble::OnlyPrecondition, ..Self::bare("SELECT 1") }
    }

    pub(super) fn for_pooler(self) -> Self {
        Self { preamble: Preamble::Hidden, ..self }
    }

    /// A long wait of this statement says nothing about the row.
    pub(crate) fn waiting_at_gate(self) -> Self {
        Self { row: None, ..self }
    }
}

impl<DB: Dialect> Connections<DB> {
    pub(crate) fn statement(&self, sql: &str, args: &[Arg<'_>]) -> Statement {
        let prepared = self.has_sessions.load(Ordering::Relaxed).then(|| DB::prepared(sql, args));
        // In each write of one row, the sixth argument is the key.
        let row = if let Some(Arg::Key(key)) = args.get(5) { Some(key.to_vec()) } else { None };
        Statement { text: DB::query(sql, args), prepared: prepared.flatten(), preamble: Preamble::Plain, row }
    }

    /// Sends a statement on this connection, and applies what its failure says about the other connections.
    pub(super) async fn exchange(
        &self,
        borrowed: &mut Borrowed<DB>,
        query: &Statement,
        answer_by: Moment,
    ) -> sqlx::Result<Reply> {
        let Statement { text, prepared, preamble, row } = query;
        let clock = Clock::system();
        let terms = Terms {
            table: self.found_table.get().unwrap_or(&self.table),
            hides_settings: *preamble == Preamble::Hidden,
            joins_transaction: self.joins_transaction.load(Ordering::Relaxed),
            asks_server: self.server.is_on(),
            lock_wait: lock_wait(self.op_timeout),
            locked_row: row.as_deref().filter(|row| self.locked_rows.suspects(row, clock.now())),
        };
        let precondition = || locked(&self.precondition).map(|sql| sql()).unwrap_or_default();
        let request = |query: &Query, terms: Terms<'_>| {
            let preamble = match preamble {
                Preamble::None => String::new(),
                Preamble::OnlyPrecondition => precondition(),
                Preamble::Plain | Preamble::Hidden => precondition() + &DB::preamble(&terms),
            };
            AssertSqlSafe(format!("{preamble}{}", query.0))
        };
        let send = async {
            if let Some(prepared) = prepared
                && self.prepares.load(Ordering::Relaxed)
            {
                // A session that has the client's prepared statements has named its server, and can't change it.
                let asks_server =
                    terms.asks_server && (borrowed.prepared.is_empty() || self.server.is_due(clock.now()));
                let request = request(&prepared.query(&mut borrowed.prepared), Terms { asks_server, ..terms });
                match DB::send(&mut borrowed.connection, request).await {
                    Err(error) if DB::hides_identity(&error) => borrowed.prepared.clear(),
                    Err(error) if has_state(&error, &OTHER_SESSION) => self.do_without_sessions(SEEMS_POOLED, &error),
                    Err(error) if lacks_language(&error) => {
                        self.prepares.store(false, Ordering::Relaxed);
                        self.warn_once("the database rejected PL/pgSQL, so it plans each statement again", &error);
                    }
                    reply => return reply.inspect_err(|_| borrowed.prepared.clear()),
                }
            }
            match DB::send(&mut borrowed.connection, request(text, terms)).await {
                Err(error) if DB::hides_identity(&error) => {
                    self.server.turn_off();
                    DB::send(&mut borrowed.connection, request(text, Terms { asks_server: false, ..terms })).await
                }
                reply => reply,
            }
        };
        let mut send = pin!(send);
        let reply = match clock.timeout_at(answer_by.min(clock.now() + terms.lock_wait), &mut send).await {
            Some(reply) => reply,
            None => {
                // In a MySQL session that is not dlock's, the server waits for much longer.
                if let Some(row) = &row {
                    self.locked_rows.add(row, clock.now());
                }
                clock.timeout_at(answer_by, send).await.unwrap_or_else(|| Err(timed_out()))
            }
        };
        match (&row, &reply) {
            // A statement that changes nothing may not have needed the row's lock.
            (Some(row), Ok(reply)) if reply.affected > 0 => self.locked_rows.remove(row),
            (Some(row), Err(error)) if is_locked(error) => self.locked_rows.add(row, clock.now()),
            _ => {}
        }
        match &reply {
            Ok(reply) => {
                self.answers.fetch_add(1, Ordering::Relaxed);
                if let Some(server) = reply.server {
                    self.server.observe(server, clock.now());
                }
            }
            Err(error) if is_wrong_server(error) => {
                // Reads still work, so a waiter would otherwise see a free lock, and no reason why it does not get it.
                if has_state(error, &["25006"]) {
                    self.warn_once("the database rejects writes, because it or this user is read-only", error);
                }
                if self.login.is_some() {
                    self.idle.discard_all();
                }
                self.demoted.notify_one();
            }
            Err(error) if classify(error).0 == Problem::Conflict || is_locked(error) => {}
            Err(_) => self.idle.return_all(),
        }
        reply
    }
}
