//! Fencing in your own database: a holder that has lost its lock can neither read nor write.
//!
//! A holder may lose its lock without noticing. [`Fence::run`] runs your statements in a transaction. The transaction
//! first compares the holder's fencing token with the largest token seen for the resource. Use it for reads as well as
//! writes:
//!
//! ```no_run
//! # mod dlocks { pub use dlock_core::*; pub use dlock_sql as sql; }
//! use dlocks::sql::fence::Fence;
//! type Failure = Box<dyn std::error::Error + Send + Sync>;
//!
//! async fn withdraw(fence: &Fence<sqlx::Postgres>, held: &dlocks::Held) -> Result<i64, Failure> {
//!     fence.run("account/7", held, async |db| {
//!         let sql = "UPDATE account SET balance = balance - 10 WHERE id = 7 RETURNING balance";
//!         let balance: i64 = sqlx::query_scalar(sql).fetch_one(db).await?;
//!         if balance < 0 { Err("the account is overdrawn".into()) } else { Ok(balance) }
//!     }).await
//! }
//! ```
//!
//! Once the new holder has read the data using its token, the database rejects the previous holder. If that read did
//! not use the token, the previous holder could still write afterwards. The new holder would then overwrite that
//! change.
//!
//! The lock itself may be in another store, such as Redis. Keep the fence's rows during a [move](dlock_core::StoreMove)
//! to another store, because the tokens keep growing.
//!
//! `Pool` and `Transaction` come from `sqlx` 0.9. For other drivers, [`SqlFence`](dlock_sql_fence::SqlFence) has the
//! statements.

mod admission;
mod failure;
mod transactions;

use crate::database::SqlDatabase;
use admission::{TABLE, check_not_aborted, enter, refused};
use dlock_core::{Effect, FencingToken, Result};
#[cfg(doc)]
use dlock_core::{Error, ErrorKind, fence::StaleToken};
use failure::failed;
use sqlx::{Connection, Pool, Transaction};
use transactions::Session;

pub use transactions::Fence;

/// Runs `body` in a transaction and commits it. Fails if a later holder has already used `resource`.
///
/// The transaction begins with [`admit`], so no earlier holder can write afterwards. Use `run` for every read and write
/// under the lock. You can call it more than once.
///
/// If `body` fails, the transaction is rolled back. `body` has no timeout, so if a holder freezes in it, later holders
/// get errors. Prefer [`Fence::run`], which ends such a transaction, and lets the body return its own error type.
///
/// # Cancel safety
/// If the future is dropped before the commit, nothing changes. If the future is dropped during the commit, the
/// transaction may or may not be committed.
///
/// # Errors
/// The same errors as [`admit`]. If a statement in `body` fails, the source of the error is the `sqlx::Error`, and a
/// permanent one, such as a duplicate key, is not retryable.
/// [`Error::effect`] tells whether the transaction may have been committed.
pub async fn run<DB: SqlDatabase, T>(
    pool: &Pool<DB>,
    resource: &str,
    token: FencingToken,
    body: impl AsyncFnOnce(&mut DB::Connection) -> sqlx::Result<T>,
) -> Result<T> {
    let refused = |error| refused::<DB>(error, TABLE);
    // On MySQL, sqlx rolls a dropped transaction back only once it has seen the response to `BEGIN`.
    let mut session = Session { connection: pool.acquire().await.map_err(refused)?, is_clean: false };
    let mut transaction = Connection::begin(&mut *session.connection).await.map_err(refused)?;
    session.is_clean = true;
    admit(&mut transaction, resource, token).await?;
    let output = body(&mut transaction).await.map_err(|error| failed(error).with_effect(Effect::NotApplied))?;
    check_not_aborted::<DB>(&mut transaction).await?;
    transaction.commit().await.map_err(failed)?;
    Ok(output)
}

/// Fails if `resource` has already been used with a larger token. Otherwise, stores `token` in the `dlock_fences`
/// table. The resource name must be 1 to 255 bytes long. Call `admit` yourself only if you do not use [`run`].
///
/// Call `admit` before the transaction reads or writes anything else. Commit the transaction even if your own
/// statements only read, because a rollback would also remove the token that `admit` has stored.
///
/// The next call to `admit` for the same resource waits until this transaction ends, but for at most 14 s.
///
/// # Cancel safety
/// Cancel-safe: the token is stored only when you commit the transaction.
///
/// # Errors
/// - [`ErrorKind::LeaseLost`], with a [`StaleToken`] as its source, if the table already contains a larger token for
///   `resource`. Roll back the transaction.
/// - [`ErrorKind::InvalidConfig`] if the table is missing. The message contains the SQL that creates it.
/// - [`ErrorKind::Unavailable`] if the database does not respond, or if another transaction keeps the row locked for
///   too long. Under `REPEATABLE READ` or `SERIALIZABLE` isolation, this error can also mean that a concurrent
///   transaction has stored a token for `resource`.
pub async fn admit<DB: SqlDatabase>(
    transaction: &mut Transaction<'_, DB>,
    resource: &str,
    token: FencingToken,
) -> Result<()> {
    admit_in(transaction, TABLE, resource, token).await
}

/// Like [`admit`], but stores the token in a different table, such as `app.dlock_fences`.
///
/// # Cancel safety
/// Cancel-safe: the token is stored only when you commit the transaction.
///
/// # Errors
/// The same errors as [`admit`].
pub async fn admit_in<DB: SqlDatabase>(
    transaction: &mut Transaction<'_, DB>,
    table: &str,
    resource: &str,
    token: FencingToken,
) -> Result<()> {
    let admission = DB::fence().table(table)?.admit(resource, token)?;
    enter::<DB>(transaction, table, resource, &admission).await
}

/// Like [`admit`], for the [`fence_floor`](dlock_core::Held::fence_floor) of a shared lock or a permit. Fails only if a
/// later exclusive holder has used `resource`. After the commit, the fence rejects all earlier exclusive holders.
///
/// Other readers wait until this transaction ends. With [`Fence::run`], they don't.
///
/// # Cancel safety
/// Cancel-safe: the floor is stored only when you commit the transaction.
///
/// # Errors
/// The same errors as [`admit`].
pub async fn admit_shared<DB: SqlDatabase>(
    transaction: &mut Transaction<'_, DB>,
    resource: &str,
    floor: FencingToken,
) -> Result<()> {
    let admission = DB::fence().admit_shared(resource, floor)?;
    enter::<DB>(transaction, TABLE, resource, &admission).await
}
