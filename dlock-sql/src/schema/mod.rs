//! The tables' schema version, which is stored in the comment on the lock table.

pub(crate) mod index;

use crate::error::FOREIGN;
use crate::statements::reply::Row;
use dlock_core::{Error, ErrorKind, Result};
use std::cmp::Ordering;

/// The oldest schema that a client must know. A migration that a client can ignore keeps this number
/// (docs/COMPATIBILITY.md). Version 1 had no `expires` or `last_token` column, no fence table and no table comment.
pub(crate) const VERSION: i64 = 2;

/// What the database knows about the lock table.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// The schema version, or 0 if there is no table.
    pub(crate) version: i64,
    /// The table's name with its PostgreSQL schema.
    pub(crate) full_name: Option<String>,
    /// A table of the same name in another PostgreSQL schema. The default `search_path` begins with the user's own
    /// schema, so two users can mean two tables by one name.
    namesake: Option<String>,
}

impl Found {
    pub(crate) fn of(row: Option<Row>, names_schema: bool) -> Self {
        let Some(row) = row else { return Self::default() };
        let namesake = row.key.filter(|_| !names_schema).map(|name| String::from_utf8_lossy(&name).into_owned());
        Self { version: row.version.unwrap_or(0), full_name: row.record, namesake }
    }

    /// Fails if this user does not find the table, although another schema has it.
    pub(crate) fn refuse_second_table(&self) -> Result<()> {
        match &self.namesake {
            Some(other) if self.version == 0 => Err(Error::invalid_config(format!(
                "the database has the table {other}, which this client does not look for or may not see, and a second \
                 table would not exclude its clients; add table={other} to the URL, or name another schema in table= \
                 to keep the locks apart"
            ))),
            _ => Ok(()),
        }
    }

    /// Fails if the table must be created or updated, for a client that runs in the application's transaction.
    pub(crate) fn refuse_setup_in_transaction(&self, table: &str) -> Result<()> {
        self.refuse_second_table()?;
        let refusal = |problem: &str| {
            Error::invalid_config(format!(
                "the table {table} {problem}, and dlock can't set it up while the pool's only connection is in a \
                 transaction; run `dlock init`, or connect with create=true, before the transaction begins"
            ))
        };
        match self.version {
            0 => Err(refusal("is missing").not_set_up()),
            version if version < VERSION => Err(refusal("has an older schema")),
            _ => Ok(()),
        }
    }

    /// Describes the danger if there are two tables already.
    pub(crate) fn second_table(&self) -> Option<String> {
        let (own, other) = self.full_name.as_ref().zip(self.namesake.as_ref())?;
        Some(format!(
            "this client uses {own}, and does not exclude the clients of {other}; name one of them with table= in all \
             URLs"
        ))
    }
}

pub(crate) fn check(table: &str, version: i64) -> Result<()> {
    let (kind, advice) = match version.cmp(&VERSION) {
        Ordering::Equal => return Ok(()),
        Ordering::Less => {
            (ErrorKind::InvalidConfig, format!("run `dlock init` with this URL, or add create=true to it {FOREIGN}"))
        }
        Ordering::Greater => (ErrorKind::Unsupported, "update dlock on this machine".to_owned()),
    };
    Err(Error::new(kind, format!("the table {table} has schema {version}, and this dlock needs {VERSION}; {advice}")))
}

/// `before` is the schema version that `dlock init` found, or 0 if there was no table.
pub(crate) fn summary(table: &str, before: i64) -> Result<String> {
    check(table, before.max(VERSION))?;
    Ok(match before {
        0 => format!("created the table {table} and its table of fences (schema {VERSION})"),
        VERSION => format!("the table {table} is up to date (schema {VERSION})"),
        _ => format!("updated the table {table} from schema {before} to {VERSION}"),
    })
}

/// Returns the name of the `dlock_fences` table in the same schema.
pub(crate) fn fences_beside(table: &str) -> String {
    table.rsplit_once('.').map_or("dlock_fences".to_owned(), |(schema, _)| format!("{schema}.dlock_fences"))
}
