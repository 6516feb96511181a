//! Publishes the notifications that the script could not. In some services, a script may publish only within the slot
//! of its keys.

use super::link::Link;
use redis::Value;

/// Returns the script's own reply. `lock.lua` wraps it if the server has refused a notification.
pub(crate) async fn publish_unsent(link: &Link, reply: Value) -> Value {
    let Value::Array(parts) = &reply else { return reply };
    let [Value::BulkString(mark), Value::Array(unsent), own] = parts.as_slice() else { return reply };
    if mark != b"unsent" {
        return reply;
    }
    let mut pipeline = redis::pipe();
    for pair in unsent.chunks(2) {
        if let [Value::BulkString(channel), Value::BulkString(waiter)] = pair {
            pipeline.cmd("PUBLISH").arg(channel).arg(waiter);
        }
    }
    // A waiter without a notification asks again by itself (rule D4).
    if let Err(error) = Box::pin(pipeline.exec_async(&mut link.connection())).await {
        tracing::debug!(%error, "could not notify a waiter");
    }
    own.clone()
}
