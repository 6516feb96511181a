//! [`Crowding`]: the keys on which a client's writes are losing against those of other clients (rule T6).

use crate::types::mutex::locked;
use crate::{LockKey, Moment};
use std::cell::Cell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

/// A report that ends this long before a new one has surely ended.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

thread_local! {
    /// A renewal, a release and a break have no `Request` that could carry this value, and a call that is dropped at
    /// its time limit returns no error. A user's wrapper may stand between the client and the record's writer, but the
    /// same thread polls both.
    static REPORTED: Cell<Option<Moment>> = const { Cell::new(None) };
}

/// Says until when lost races explain the delay of the request that this thread is polling.
pub(crate) fn report(crowded_until: Moment) {
    REPORTED.set(REPORTED.get().max(Some(crowded_until)));
}

/// Remembers the last report for each key. It only chooses the message of a call that has run out of time, which has no
/// error of the backend.
#[derive(Debug, Default)]
pub(crate) struct Crowding(Mutex<HashMap<LockKey, Moment>>);

impl Crowding {
    /// Runs a request for `key`, and remembers what it [reports](report).
    pub(crate) async fn watch<F: Future>(&self, key: &LockKey, request: F) -> F::Output {
        let mut request = pin!(request);
        poll_fn(|context| self.observe(key, || request.as_mut().poll(context))).await
    }

    /// Like [`watch`](Self::watch), for one poll.
    pub(crate) fn observe<T>(&self, key: &LockKey, poll: impl FnOnce() -> T) -> T {
        let outer = REPORTED.take();
        let polled = poll();
        if let Some(until) = REPORTED.replace(outer) {
            self.remember(key, until);
        }
        polled
    }

    fn remember(&self, key: &LockKey, until: Moment) {
        let mut keys = locked(&self.0);
        if until == Moment::MIN {
            keys.remove(key);
            return;
        }
        // A key that the client never uses again gets no further report.
        if keys.len() == keys.capacity() {
            keys.retain(|_, other| *other + FORGOTTEN_AFTER > until);
        }
        keys.insert(key.clone(), until);
    }

    pub(crate) fn is_crowded(&self, key: &LockKey, now: Moment) -> bool {
        locked(&self.0).get(key).is_some_and(|until| now < *until)
    }
}
