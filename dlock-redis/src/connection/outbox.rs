//! [`Outbox`]: the calls that wait for the next request of a connection.

use crate::protocol::call::{Call, Form};
use dlock_core::Moment;
use redis::{RedisResult, Value};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

#[derive(Default)]
pub(crate) struct Outbox {
    pub(crate) waiting: Mutex<Vec<Waiting>>,
    pub(crate) in_flight: AtomicUsize,
    /// Locked while a `WAIT` is in flight. A `WAIT` blocks everything behind it, so several of them would add up their
    /// time limits.
    pub(crate) wait_in_flight: tokio::sync::Mutex<()>,
}

pub(crate) struct Waiting {
    pub(crate) call: Arc<Call>,
    pub(crate) form: Form,
    pub(crate) answer_by: Moment,
    pub(crate) reply: oneshot::Sender<RedisResult<Value>>,
}
