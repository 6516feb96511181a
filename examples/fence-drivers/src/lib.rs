//! Fenced transactions with drivers that dlock does not use. Each function begins a transaction that only the latest
//! exclusive holder can enter. Commit it, even if you only read.

use dlocks::Held;
use dlocks::fence::SqlFence;

pub type Failure = Box<dyn std::error::Error + Send + Sync>;

pub async fn begin_with_tokio_postgres<'c>(
    client: &'c mut tokio_postgres::Client,
    fence: &SqlFence,
    held: &Held,
) -> Result<tokio_postgres::Transaction<'c>, Failure> {
    let admission = fence.admit(held.key().as_str(), held.token())?;
    let transaction = client.transaction().await?;
    transaction.batch_execute(&fence.limit_pauses()).await?;
    transaction.batch_execute(&admission.script).await?;
    admission.check(transaction.query_one(&admission.query, &[]).await?.try_get("token")?)?;
    held.check()?;
    Ok(transaction)
}

pub async fn begin_with_sqlx(
    pool: &sqlx::PgPool,
    fence: &SqlFence,
    held: &Held,
) -> Result<sqlx::PgTransaction<'static>, Failure> {
    use sqlx::{Executor, Row};
    let admission = fence.admit(held.key().as_str(), held.token())?;
    let mut transaction = pool.begin().await?;
    // sqlx does not prepare a plain string.
    transaction.execute(&*fence.limit_pauses()).await?;
    transaction.execute(&*admission.script).await?;
    admission.check(transaction.fetch_one(&*admission.query).await?.try_get("token")?)?;
    held.check()?;
    Ok(transaction)
}
