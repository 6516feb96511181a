//! Repeats a subscription that the server has refused. Redis 8 refuses `SUBSCRIBE` while its memory is full, but still
//! lets holders renew and release their locks.

use super::context::Context;
use crate::error::from_redis;
use dlock_core::Result;
use dlock_core::backend::backoff;
use redis::RedisError;
use redis::aio::MultiplexedConnection;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_util::task::AbortOnDropHandle;

/// Knows whether a connection of the client lacks its subscription. Each such connection has a clone of the `Arc`.
#[derive(Default)]
pub(crate) struct Unsubscribed(Arc<()>);

impl Unsubscribed {
    /// Whether waiters must poll, because they may miss a notification.
    pub(crate) fn is_any(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// Starts a task that tries until the connection is subscribed or broken.
///
/// Fails if the connection is broken, or if a new client has a lasting problem, such as a missing permission.
pub(crate) fn repeat_after(
    refusal: RedisError,
    context: &Arc<Context>,
    mut connection: MultiplexedConnection,
) -> Result<AbortOnDropHandle<()>> {
    let is_broken = refusal.is_unrecoverable_error();
    let error = from_redis(refusal);
    if is_broken || !(error.is_retryable() || context.has_connected.load(Ordering::Relaxed)) {
        return Err(error);
    }
    tracing::warn!(
        error = %error.chain(),
        "the Redis server refuses SUBSCRIBE; waiters poll until it accepts it"
    );
    let unsubscribed = context.unsubscribed.0.clone();
    let context = context.clone();
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        for pause in backoff() {
            context.clock.sleep(pause).await;
            match connection.subscribe(&context.channel).await {
                Err(error) if !error.is_unrecoverable_error() => {}
                _ => break,
            }
        }
        drop(unsubscribed);
        // The waiters may have missed notifications (rule E5).
        context.waiters.notify_all();
    })))
}
