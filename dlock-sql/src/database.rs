//! [`SqlDatabase`]: the databases that this crate supports.

use crate::connections::listen::Listener;
use crate::diagnosis::Replication;
use crate::dialect::Dialect;
use crate::lock_table::LockTable;
use async_trait::async_trait;
use dlock_core::Result;
use sqlx::Database;
use std::sync::Arc;

/// A database that can store locks and fences: PostgreSQL, MySQL or MariaDB. Only this crate can implement this trait.
#[async_trait]
pub trait SqlDatabase: Database + Dialect {
    /// Finds out for `dlock doctor` what the statement `settings` can't.
    #[doc(hidden)]
    async fn replication(_table: &LockTable<Self>) -> Result<Replication> {
        Ok(Replication::default())
    }

    /// Finishes connecting. `is_usual_session` is the answer to the statement `session`. Waiters in a record's queue
    /// poll if the result is `None`.
    #[doc(hidden)]
    async fn start(table: &Arc<LockTable<Self>>, is_usual_session: bool) -> Result<Option<Listener>>;
}
