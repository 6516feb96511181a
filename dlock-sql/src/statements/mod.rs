//! [`Statements`]: the SQL for one lock table, and its arguments. In both dialects, `$1` to `$9` stand for the
//! arguments.

pub(crate) mod columns;
pub(crate) mod inbox;
pub(crate) mod reply;
pub(crate) mod rows;
pub(crate) mod swap;
pub(crate) mod table_name;

use crate::promotion::PromotionStatements;
use crate::schema::index::IndexStatements;
use dlock_core::LockKey;
use sqlx::AssertSqlSafe;
use std::time::Duration;

/// The maximum number of rows in a reply to [`Statements::unused`].
pub(crate) const PAGE: usize = 200;

/// Follows a note's name in the column `key`. No lock key has a control character, so listings of locks skip such a
/// row.
pub(crate) const NOTE_MARK: &str = "\u{1f}note";

/// True unless the record is idle. It also holds for records that dlock can't read, so that a listing reports them.
pub(crate) const NOT_IDLE: &str = r#"(record NOT LIKE '{"v":1,"last_token":%}' OR record LIKE '%]}')"#;

/// The statements for one lock table. The arguments of `insert` are: new version, record, holders, expiry, last token,
/// key. `update` also takes the expected version, and a JSON array of the channels to notify, each with its text.
#[derive(Debug)]
pub struct Statements {
    /// Creates the tables. Error messages show this SQL to the user.
    pub create: String,
    /// Creates the tables, or updates older ones.
    pub migrate: String,
    /// Like `migrate`, but fails if another schema has a table of the same name.
    pub create_only_table: String,
    /// Returns one row per setting that `dlock doctor` judges.
    pub settings: String,
    /// Returns the table's schema version, if the table exists. In PostgreSQL, the record is the table's full name,
    /// and the key is the full name of a table with the same name in another schema.
    pub schema_version: String,
    /// Returns one row, even if the lock does not exist. Argument: key.
    pub read: String,
    /// Returns the number 1 if the session is as dlock likes it: in PostgreSQL without signs of a pooler, in MySQL
    /// with `autocommit`. Returns the version 1 if the server can have gates, and the token 1 if replicas repeat
    /// the text of each statement.
    pub session: &'static str,
    /// Inserts a row. If the key already has a row, returns that row.
    pub insert: String,
    /// Updates a row. If the row had another version when the statement began, returns that row.
    pub update: String,
    /// Appends to the inbox of a record, and returns the row if it has done so. Arguments: key, post.
    pub post: String,
    /// Updates many locks, but skips rows that other transactions have locked. Arguments: [`rows::Rows`].
    pub update_many: String,
    /// Inserts many rows. If a key already has a row, the statement skips that key or inserts nothing. Takes the same
    /// arguments as `update_many`.
    pub insert_many: String,
    /// Returns one row for each key in the arguments, which are the same as those of `update_many`.
    pub read_many: String,
    /// Returns the locks whose keys begin with the argument. If no lock matches, returns one row in which the lock's
    /// columns are NULL.
    pub scan: String,
    /// Like `scan`, but only the rows in use, in a form that the index serves. The second argument says for how many
    /// seconds after its expiry a lease counts.
    pub scan_used: String,
    /// Like `scan`, but the index serves it, and it may leave out rows that are not notes. The record is NULL if the
    /// key contains the second argument.
    pub scan_notes: String,
    pub index: IndexStatements,
    /// Returns the rows that have been idle for a given number of seconds, ordered by key. Arguments: the last key of
    /// the previous page, and the minimum idle time in seconds.
    pub unused: String,
    /// Deletes a row that still has a version. Each write changes the version. Arguments: key, version.
    pub purge: String,
    /// Like `purge` for many rows, but skips those that other transactions have locked. Takes the same argument as
    /// `update_many`.
    pub purge_many: String,
    pub gate: GateStatements,
    /// `None` if a user can't see a failover.
    pub promotion: Option<PromotionStatements>,
}

/// The statements for the gates. The server ends a session that has a gate and stays idle for a second (rule G3).
#[derive(Debug)]
pub struct GateStatements {
    /// Takes the key's gate if it is free, and then carries out `Take::apply`. The last row is the record afterwards,
    /// with the session's id as its token if the session has the gate.
    ///
    /// Arguments: new version, the first of `Take::texts`, holders, expiry, number of further tokens, key, the second
    /// text, `Take::sent`, and the longest wait in milliseconds.
    pub look: String,
    /// Like `look`, but waits for the gate.
    pub wait: String,
    /// Like `look`, but only tests the gate. The row has a token if the gate is open.
    pub take: String,
    /// Like `take` for up to `MAX_TAKES` keys, with one row for each. It skips rows that other transactions have
    /// locked, and inserts in the order of the keys, so two such statements can't wait for each other. Arguments:
    /// [`rows::Rows`].
    pub take_many: String,
    /// Waits until no other transaction has locked the row. It has the arguments of `look`.
    pub await_row: String,
    /// Like [`Statements::update`], but changes the column `changed` only once per minute (rule G2).
    pub update: String,
    /// Like `update`, and opens the gate if it has written the row.
    pub update_and_open: String,
    /// The same for a record that becomes idle, without a flush where the database allows that.
    pub update_and_open_unflushed: String,
    /// Opens the session's gate. On PostgreSQL, each statement that does so returns the session's id as the token.
    /// Argument: key.
    pub open: String,
}

/// How the server should run one request.
#[derive(Clone, Copy, Debug)]
pub struct Terms<'a> {
    pub table: &'a str,
    /// How long a statement may wait for another transaction.
    pub lock_wait: Duration,
    /// The key that the request writes, if its row is probably locked. The request should then hardly wait.
    pub locked_row: Option<&'a [u8]>,
    /// Whether a pooler should see no setting in the request.
    pub hides_settings: bool,
    /// Whether the request runs in the application's transaction, whose isolation level it can't change.
    pub joins_transaction: bool,
    /// Whether the reply must say which server has sent it.
    pub asks_server: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Arg<'a> {
    Text(&'a str),
    /// MySQL stores keys as bytes, because its text columns would treat `a` and `A` as equal.
    Key(&'a [u8]),
    Int(Option<i64>),
}

impl<'a> Arg<'a> {
    pub(crate) fn key(key: &'a LockKey) -> Self {
        Self::Key(key.as_str().as_bytes())
    }
}

/// A statement with its arguments in its text.
pub(crate) type Query = AssertSqlSafe<String>;

/// Splits at each `separator`, except between backticks: MySQL has no escapes for the characters of a name.
pub(crate) fn split_outside_names(sql: &str, separator: char) -> impl Iterator<Item = &str> {
    let mut is_in_name = false;
    sql.split(move |character: char| {
        is_in_name ^= character == '`';
        character == separator && !is_in_name
    })
}

/// Replaces `$1` to `$9` with the arguments. A `$2` within an argument is left unchanged.
pub(crate) fn in_text<'a>(sql: &str, args: &[Arg<'a>], mut literal: impl FnMut(Arg<'a>) -> String) -> String {
    let mut parts = split_outside_names(sql, '$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let index = part.bytes().next().map_or(usize::MAX, |digit| usize::from(digit.wrapping_sub(b'1')));
        match args.get(index) {
            Some(arg) => {
                text.push_str(&literal(*arg));
                text.push_str(&part[1..]);
            }
            None => {
                text.push('$');
                text.push_str(part);
            }
        }
    }
    text
}
