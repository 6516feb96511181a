//! [`Index`]: keeps listings from reading the rows of unused locks.
//!
//! All statements also work without it. It makes each write more costly, so only a table with many such rows gets it.

use super::Found;
use crate::connections::{Session, Statement};
use crate::database::SqlDatabase;
use crate::error::{Caller, is_refused, no_row};
use crate::lock_table::LockTable;
use crate::statements::reply::Row;
use crate::statements::table_name::TableName;
use dlock_core::{Clock, Diagnosis, Error, Moment, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// With this many rows of unused locks, a table needs the index.
const MANY_ROWS: i64 = 10_000;

/// With fewer, a table should lose the index. The gap keeps the advice steady while `purge_after` deletes rows.
const FEW_ROWS: i64 = MANY_ROWS / 2;

/// With this many, it needs `purge_after`. The client counts no further, because that would take long.
pub(crate) const TOO_MANY_ROWS: i64 = 100_000;

const TIME_TO_BUILD: Duration = Duration::from_secs(3_600);

/// How often the client asks what a build waits for. After the first interval, other clients can see the build, so it
/// needs no claim.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The SQL for the index of one table.
#[derive(Debug)]
pub struct IndexStatements {
    /// Returns a row if the table has the index, or is getting it. The number is 1 if the index is ready. The token is
    /// the id of the session that builds it.
    pub find: String,
    /// Returns the number of rows of unused locks, up to `TOO_MANY_ROWS`.
    pub count_idle: String,
    /// Returns the number 1, unless another client is about to change the index. Two builds at once would deadlock.
    pub claim: String,
    pub end_claim: String,
    /// These add the index while clients use the table. Each needs a request of its own.
    pub build: Vec<String>,
    pub drop: String,
    /// Returns the id of the session for which a build waits, as the token. `None` if a build gives up instead.
    pub blocker: Option<String>,
    /// Whether an interrupted build leaves its index behind.
    pub can_be_unfinished: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Missing,
    /// Another session is at work.
    Building,
    /// A build was interrupted.
    Unfinished,
    Ready,
}

impl State {
    fn of(found: Option<&Row>) -> Self {
        match found {
            None => Self::Missing,
            Some(Row { number: Some(1), .. }) => Self::Ready,
            Some(Row { token: Some(_), .. }) => Self::Building,
            Some(_) => Self::Unfinished,
        }
    }
}

const BUILDING: &str =
    "another session is building the index for listings; until it has finished, listings read every row";

pub(crate) struct Index<'a, DB: SqlDatabase> {
    table: &'a LockTable<DB>,
    /// These have the table's full name, because its owner may have another `search_path`.
    sql: IndexStatements,
}

impl<'a, DB: SqlDatabase> Index<'a, DB> {
    pub(crate) fn of(table: &'a LockTable<DB>, found: &Found) -> Self {
        // The statements can't take a name that needs quotes.
        let full_name = found.full_name.as_ref().filter(|name| !name.contains('"')).map(|name| TableName::plain(name));
        Self { table, sql: DB::statements(full_name.as_ref().unwrap_or(&table.name), table.options.pooler).index }
    }

    async fn ask(&self, sql: &str) -> Result<Option<Row>> {
        Ok(self.table.run(sql, &[], Moment::MAX).await?.rows.into_iter().next())
    }

    async fn state(&self) -> Result<State> {
        Ok(State::of(self.ask(&self.sql.find).await?.as_ref()))
    }

    async fn idle_rows(&self) -> Result<i64> {
        self.ask(&self.sql.count_idle).await?.and_then(|row| row.number).ok_or_else(no_row)
    }

    /// Adds the index if the table needs it, and returns the message for `dlock init`, which succeeds without the index
    /// too. The `summary` about the table comes last, because the command then says that it is ready.
    pub(crate) async fn add(&self, summary: String) -> String {
        let cause =
            |error: Error| std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        match self.is_wanted().await {
            Ok(true) => {}
            Ok(false) => return summary,
            Err(error) => return format!("can't tell whether listings need an index ({})\n{summary}", cause(error)),
        }
        let cause = match self.build().await {
            Ok(State::Ready) => return format!("{summary}; added its index for listings"),
            Ok(State::Building) => return format!("{BUILDING}\n{summary}"),
            Ok(State::Missing | State::Unfinished) => "another table or index has its name".to_owned(),
            Err(error) => cause(error),
        };
        let drop = self.sql.can_be_unfinished.then_some(&self.sql.drop);
        let statements: Vec<_> = drop.into_iter().chain(&self.sql.build).map(String::as_str).collect();
        format!(
            "the index for listings is missing ({cause}); as the table's owner, run `dlock init` again, or run each \
             of these lines on its own, outside a transaction:\n  {};\n{summary}",
            statements.join(";\n  ")
        )
    }

    async fn is_wanted(&self) -> Result<bool> {
        Ok(self.state().await? != State::Ready && self.idle_rows().await? >= MANY_ROWS)
    }

    /// Returns the state afterwards.
    async fn build(&self) -> Result<State> {
        if DB::replication(self.table).await?.cluster.is_some_and(|cluster| cluster.name == "Galera") {
            return Err(Error::invalid_config(
                "Galera stops all writes while it builds an index, so choose a quiet time",
            ));
        }
        let mut state = self.state().await?;
        for (from, statements) in
            [(State::Unfinished, std::slice::from_ref(&self.sql.drop)), (State::Missing, &self.sql.build[..])]
        {
            if state == from {
                let found = Box::pin(self.change(from, statements)).await;
                let found = found.map_err(|error| self.table.explain(error, Caller::Init))?;
                state = if found == from { self.state().await? } else { found };
            }
        }
        Ok(state)
    }

    async fn session(&self) -> sqlx::Result<Option<Session<DB>>> {
        let connections = &self.table.connections;
        let slot = Arc::new(Semaphore::new(1)).try_acquire_owned().map_err(|_| sqlx::Error::PoolClosed)?;
        connections.session(slot, connections.limit(Moment::MAX)).await
    }

    /// Runs the statements if the index is still in the state `from`. Returns the state that it has found.
    async fn change(&self, from: State, statements: &[String]) -> sqlx::Result<State> {
        let clock = Clock::system();
        // This session is closed afterwards, because the statements may change its settings.
        let mut session = self.session().await?.ok_or(sqlx::Error::PoolTimedOut)?;
        // Without a second connection, or the right to an advisory lock, the build goes without a claim.
        let mut claim = self.session().await.ok().flatten();
        if let Some(claiming) = &mut claim {
            let request = Statement::bare(&format!("{}; {}", self.sql.claim, self.sql.find));
            let found = match claiming.send(request, self.table.connections.limit(Moment::MAX)).await {
                Ok(reply) if reply.rows.first().is_some_and(|row| row.number == Some(1)) => {
                    State::of(reply.rows.get(1))
                }
                Ok(_) => State::Building,
                Err(error) if is_refused(&error) => from,
                Err(error) => return Err(error),
            };
            if found != from {
                self.end_claim(claim).await;
                return Ok(found);
            }
        }
        let answer_by = clock.now() + TIME_TO_BUILD;
        let mut work = Box::pin(async {
            for statement in statements {
                session.send(Statement::bare(statement), answer_by).await?;
            }
            Ok(from)
        });
        let mut reported = String::new();
        loop {
            let done = clock.timeout_at(clock.now() + REPORT_EVERY, &mut work).await;
            self.end_claim(claim.take()).await;
            if let Some(done) = done {
                return done;
            }
            let report = self.report().await;
            if report != reported {
                tracing::warn!(target: "dlock::init", "{report}; locks work meanwhile");
                reported = report;
            }
        }
    }

    /// If the statement fails, the connection is closed, which ends the claim too.
    async fn end_claim(&self, claim: Option<Session<DB>>) {
        let Some(mut session) = claim else { return };
        if session.send(Statement::bare(&self.sql.end_claim), self.table.connections.limit(Moment::MAX)).await.is_ok() {
            session.give_back();
        }
    }

    /// Says why a build takes long.
    async fn report(&self) -> String {
        let table = &self.table.options.table;
        if let Some(blocker) = &self.sql.blocker
            && let Ok(Some(Row { token: Some(process), .. })) = self.ask(blocker).await
        {
            let awaited = match process {
                0 => "a prepared transaction to end (see pg_prepared_xacts)".to_owned(),
                _ => format!("the transaction of the server's process {process} to end (see pg_stat_activity)"),
            };
            return format!("the index for listings of {table} waits for {awaited}");
        }
        format!("building the index for listings, which reads every row of {table}")
    }

    /// Adds the findings `index` and `rows`.
    pub(crate) async fn judge(&self, diagnosis: &mut Diagnosis) -> Result<()> {
        let idle = self.idle_rows().await?;
        let drop = &self.sql.drop;
        match self.state().await? {
            State::Ready if idle >= FEW_ROWS => diagnosis.ok("index", "listings read only the locks in use"),
            State::Ready => {
                let advice = format!(
                    "the index for listings slows each write, and helps only from {MANY_ROWS} unused locks on; unless \
                     you expect that many, run {drop}"
                );
                diagnosis.ok("index", advice);
            }
            State::Building => diagnosis.unknown("index", BUILDING),
            State::Missing | State::Unfinished if idle >= MANY_ROWS => diagnosis.warn(
                "index",
                "`dlock ls` reads every row, because the index for listings is missing; the table's owner can add it \
                 with `dlock init` while clients keep running",
            ),
            State::Missing => diagnosis.ok("index", format!("listings need no index below {MANY_ROWS} unused locks")),
            State::Unfinished => {
                diagnosis.warn(
                    "index",
                    format!("an interrupted build has left an index that only slows writes; run {drop}"),
                );
            }
        }
        let rows =
            format!("the table has {}{idle} rows of unused locks", if idle < TOO_MANY_ROWS { "" } else { "at least " });
        match self.table.options.purge_after {
            Some(_) => diagnosis.ok("rows", format!("{rows}, and purge_after deletes the old ones")),
            None if idle < TOO_MANY_ROWS => diagnosis.ok("rows", rows),
            None => {
                diagnosis.warn("rows", format!("{rows}; to delete the old ones, add purge_after=7d to a client's URL"))
            }
        }
        Ok(())
    }
}
