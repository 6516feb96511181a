//! The engine for stores with compare-and-swap. [`crate::backend::record`] explains it.

// These files do no I/O, and read no clock except in `ClockReading::of_this_machine`. So the model checker in
// testing/model-check can run them with every possible order of events. The items that only it needs are hidden from
// the docs.
//
// - document.rs: `Record` and its JSON
// - transitions.rs: acquire, renew and remove, as functions of a record
// - store_clock.rs, expiry.rs: the time on the store's clock, and which entries have expired
// - planner.rs: whether a change needs a write, and when a waiter reads
// - inbox/: the edits that a client asks the next writer to apply, because it keeps losing
// - edit.rs, writer/: a caller's change as data, and the state machine that commits the changes of a record in groups
//
// These files connect them to a store:
//
// - store.rs, connect.rs: the traits that the author of a store implements
// - polling.rs: settings of stores that are polled, most of them over HTTP
// - commit.rs, send.rs: run that state machine for its callers, and send its requests
// - updater.rs: what the records of a client share
// - batches.rs: sends concurrent requests as one batch
// - gate.rs, entrance.rs: a lock of the server in front of the record, which orders the waiters
// - backend.rs, lease.rs: the `LockBackend` and its leases
// - acquire.rs: `try_acquire`, and the wait in the queue
// - pause.rs: holds both back while the store may have lost leases
// - failovers.rs: renews the leases with a long TTL when another server answers
// - purge.rs: deletes the records of unused locks

mod acquire;
mod backend;
mod batches;
mod commit;
mod connect;
mod document;
pub(crate) mod edit;
mod entrance;
mod expiry;
mod failovers;
pub mod gate;
mod inbox;
mod lease;
mod pause;
mod planner;
mod polling;
mod purge;
mod send;
mod store;
mod store_clock;
mod transitions;
mod updater;
pub(crate) mod writer;

use edit::Edit;

pub use crate::backend::notifier::WaiterNotifier;
pub use crate::flow::throttling::retry_throttled;
pub use backend::RecordBackend;
pub use connect::Connect;
pub use document::{Entry, Holder, Record, Waiter};
pub use expiry::{ExpiryTracker, ExpiryView};
pub use failovers::Failovers;
pub use inbox::{Inboxes, MAX_POSTS, WithInbox};
pub use pause::GrantPause;
pub use planner::{UpdatePlan, plan_update, time_to_next_read};
pub use polling::Polling;
pub use purge::{Purge, Purger};
pub use store::{Change, RecordStore, Snapshot, SwapOutcome};
pub use store_clock::{ClockReading, StoreClock, StoreNow, StoreTime};
pub use transitions::{AcquireKind, AcquireOutcome, MAX_QUEUE};
use transitions::{MAX_ENTRIES, MAX_TOKEN_LEAD};
