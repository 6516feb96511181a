//! [`Prepared`]: lets PostgreSQL plan the frequent statements once per connection.
//!
//! Planning takes the server about a millisecond. The driver would prepare a statement in a round trip of its own, so the client sends
//! `PREPARE` together with the first `EXECUTE`.

use crate::statements::{Arg, Query, in_text};
use sqlx::AssertSqlSafe;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Precedes the last statement of a request if one plan suits all its arguments.
pub(crate) const FREQUENT: &str = "/* frequent */ ";

/// The states of errors by which the server says that the session is not the one that the client has prepared.
pub(crate) const OTHER_SESSION: [&str; 2] = ["26000", "42P05"];

/// A request whose last statement is prepared.
#[derive(Debug)]
pub struct Prepared {
    name: u64,
    before: String,
    prepare: String,
    execute: String,
}

impl Prepared {
    /// Returns `None` unless the request has a [`FREQUENT`] statement.
    pub(crate) fn new(sql: &str, args: &[Arg<'_>], literal: fn(Arg<'_>) -> String) -> Option<Self> {
        let (before, statement) = sql.split_once(FREQUENT)?;
        let mut hasher = DefaultHasher::new();
        statement.hash(&mut hasher);
        let name = hasher.finish();
        let types: Vec<_> = args.iter().map(|arg| if matches!(arg, Arg::Int(_)) { "bigint" } else { "text" }).collect();
        let values: Vec<_> = args.iter().copied().map(literal).collect();
        Some(Self {
            name,
            before: in_text(before, args, literal),
            prepare: format!("PREPARE dlock_{name:x} ({}) AS {statement}; ", types.join(", ")),
            execute: format!("EXECUTE dlock_{name:x} ({})", values.join(", ")),
        })
    }

    /// The request for a session that has the statements `known`. If that list is empty, the session may have any.
    pub(crate) fn query(&self, known: &mut Vec<u64>) -> Query {
        let Self { name, before, prepare, execute } = self;
        let start = if known.is_empty() { "DEALLOCATE ALL; SET plan_cache_mode = force_generic_plan; " } else { "" };
        let prepare = if known.contains(name) { "" } else { prepare };
        known.extend((!prepare.is_empty()).then_some(name));
        AssertSqlSafe(format!("{before}{start}{prepare}{execute}"))
    }
}
