//! [`WriteOrder`]: lets the writes of one client to the same record run one after the other.

use crate::types::FastMap;
use crate::types::mutex::locked;
use crate::{Clock, LockKey, Moment};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::SetOnce;

/// Makes a client's write wait for its previous write to the same record. If the two writes overlapped, one would fail, and its retry
/// would have to compete with other clients.
///
/// Waiting only avoids conflicts. It is always safe to write without waiting, because each write is a compare-and-swap.
#[derive(Debug)]
pub(super) struct WriteOrder {
    clock: Clock,
    /// For each record that is being written, the signal of the newest write.
    newest: Mutex<FastMap<LockKey, Signal>>,
}

/// A write sets its signal when it ends. The value is the time at which the next write may start.
type Signal = Arc<SetOnce<Moment>>;

/// The client skips gaps that are shorter than this, because timers are not precise enough for them.
const SHORTEST_GAP: Duration = Duration::from_millis(2);

/// A write that has begun. Dropping this value lets the next write to the same record start.
pub(super) struct Write<'a> {
    order: &'a WriteOrder,
    key: &'a LockKey,
    previous: Option<Signal>,
    signal: Signal,
    /// When the write began. Only [`with_gap`](Self::with_gap) sets this field, to calculate how long to delay the next write.
    begun: Option<Moment>,
}

impl WriteOrder {
    pub(super) fn new(clock: Clock) -> Self {
        Self { clock, newest: Mutex::default() }
    }

    pub(super) fn begin<'a>(&'a self, key: &'a LockKey) -> Write<'a> {
        let signal = Signal::default();
        let previous = locked(&self.newest).insert(key.clone(), signal.clone());
        Write { order: self, key, previous, signal, begun: None }
    }
}

impl Write<'_> {
    /// Waits until the previous write to the same record has ended, but not beyond `limit`.
    pub(super) async fn wait_for_previous(&self, limit: Moment) {
        let Some(previous) = &self.previous else { return };
        let clock = &self.order.clock;
        if let Some(start) = clock.timeout_at(limit, previous.wait()).await {
            clock.sleep_until(limit.min(*start)).await;
        }
    }

    /// Delays the next write by twice the duration of this write. That is enough time for another client to read the record and
    /// join the queue.
    pub(super) fn with_gap(mut self) -> Self {
        self.begun = Some(self.order.clock.now());
        self
    }
}

impl Drop for Write<'_> {
    fn drop(&mut self) {
        let end_of_gap = self.begun.and_then(|begun| {
            let now = self.order.clock.now();
            let gap = now.since(begun) * 2;
            (gap >= SHORTEST_GAP).then_some(now + gap)
        });
        let _ = self.signal.set(end_of_gap.unwrap_or(Moment::MIN));
        let mut newest = locked(&self.order.newest);
        if newest.get(self.key).is_some_and(|newest| Arc::ptr_eq(newest, &self.signal)) {
            newest.remove(self.key);
        }
    }
}
