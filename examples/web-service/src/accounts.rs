//! Changes an account under its lock.

use crate::failure::Failure;
use dlocks::sql::fence::Fence;
use dlocks::{Held, Locks};
use sqlx::Postgres;
use std::time::Duration;

/// Runs `work` while this task holds the account's lock, and stops it if the lock is lost.
pub(crate) async fn locked<T, F: Future<Output = Result<T, Failure>>>(
    locks: &Locks,
    account: i64,
    work: impl FnOnce(Held) -> F,
) -> Result<T, Failure> {
    let lock = locks.lock(format!("accounts/{account}")).group("accounts");
    let guard = lock.wait_at_most(Duration::from_secs(5)).max_hold(Duration::from_secs(30)).acquire().await?;
    let finished = guard.run(work).await.map_err(Failure::Interrupted)?;
    // The fence has judged the writes, so a late loss must not make the caller repeat them.
    if let Some(loss) = finished.loss {
        tracing::warn!(error = %loss.chain(), "the lock was lost at the end of the work");
    }
    finished.output
}

/// Both the read and the write carry the token, so the database refuses a holder that was paused between them.
pub(crate) async fn add(fence: &Fence<Postgres>, held: Held, account: i64, amount: u32) -> Result<i64, Failure> {
    let resource = held.key().as_str();
    let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1").bind(account);
    let balance: Option<i64> =
        fence.run(resource, &held, async |db| read.fetch_optional(db).await.map_err(Failure::from)).await?;

    // A real service would call another system here, which is too slow for a transaction.
    let balance = balance.unwrap_or(0) + i64::from(amount);

    let write = sqlx::query("INSERT INTO accounts VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET balance = $2");
    fence
        .run(resource, &held, async |db| {
            write.bind(account).bind(balance).execute(db).await?;
            Ok(balance)
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use axum::response::IntoResponse;
    use dlocks::memory::Memory;
    use std::sync::Arc;

    #[tokio::test]
    async fn lost_lock_stops_unfinished_work_but_keeps_a_result() {
        let memory = Memory::new();
        let locks = Locks::new(memory.clone()).unwrap();
        let endless = locked(&locks, 7, async |_| {
            assert!(memory.lose("accounts/7"));
            std::future::pending::<Result<(), _>>().await
        });
        assert!(matches!(endless.await, Err(Failure::Interrupted(_))));
        assert!(locked(&locks, 7, async |_| Ok(memory.lose("accounts/7"))).await.unwrap());
    }

    #[tokio::test]
    async fn outage_is_reported_and_the_service_recovers() {
        let memory = Memory::new();
        let locks = Locks::builder(Arc::new(memory.clone())).op_timeout(Duration::from_millis(200)).build().unwrap();
        memory.set_available(false);
        let failure = locked(&locks, 7, async |_| Ok(())).await.unwrap_err();
        assert_eq!(failure.into_response().status(), StatusCode::SERVICE_UNAVAILABLE);
        memory.set_available(true);
        locked(&locks, 7, async |_| Ok(())).await.unwrap();
    }
}
