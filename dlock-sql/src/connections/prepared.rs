//! [`Prepared`]: lets PostgreSQL plan the frequent statements once per connection.
//!
//! Planning takes the server about a millisecond. The driver would prepare a statement in a round trip of its own, so
//! the client sends `PREPARE` together with the first `EXECUTE`.

use crate::error::has_state;
use crate::statements::{Arg, Query, in_text};
use sqlx::AssertSqlSafe;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Precedes the last statement of a request if one plan suits all its arguments.
pub(crate) const FREQUENT: &str = "/* frequent */ ";

/// The states of errors by which the server says that the session is not the one that the client has prepared.
pub(crate) const OTHER_SESSION: [&str; 2] = ["26000", "42P05"];

/// Whether an administrator has taken away the language of [`FORGET`].
pub(crate) fn lacks_language(error: &sqlx::Error) -> bool {
    has_state(error, &["42501", "42704"]) && error.to_string().contains("plpgsql")
}

/// Makes the server keep one plan, which stays good when a small table grows. A scan that it can't avoid then seems
/// costly enough for the JIT compiler. Like all of dlock's changes to a session, these must do no harm if a pooler has
/// passed for a direct connection.
const ONE_PLAN: &str =
    "SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_seqscan = off; SET LOCAL jit = off; ";

/// Removes dlock's prepared statements from the session, and no others.
const FORGET: &str = "DO 'DECLARE own text; BEGIN FOR own IN SELECT name FROM pg_prepared_statements WHERE name ~ \
                      ''^dlock_[0-9a-f]+$'' LOOP EXECUTE ''DEALLOCATE '' || own; END LOOP; END'; ";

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
        let start = if known.is_empty() { FORGET } else { "" };
        let prepare = if known.contains(name) { "" } else { prepare };
        known.extend((!prepare.is_empty()).then_some(name));
        // `before` may wait for a gate, and all that follows it delays a hand-over.
        AssertSqlSafe(format!("{ONE_PLAN}{before}{start}{prepare}{execute}"))
    }
}
