//! Locks for stores that have no built-in locking, such as DynamoDB, object stores, SQL databases, local files and
//! memory.
//!
//! The store must support compare-and-swap: a write that succeeds only if no other client has changed the value.
//!
//! # The record
//!
//! The store keeps one small JSON document per lock, its [`Record`]. Here, `api-1` holds the lock and `api-2` waits for
//! it:
//!
//! ```
//! use dlock_core::backend::record::Record;
//!
//! let record = Record::decode(br#"{
//!     "v": 1,
//!     "last_token": 1770000000000001,
//!     "last_exclusive": 1770000000000001,
//!     "holders": [{
//!         "id": "4f0c16e1", "mode": "exclusive", "ttl_ms": 30000, "label": "api-1", "since": 1770000000000001,
//!         "token": 1770000000000001, "floor": 1770000000000001, "expires": 1770000030000000
//!     }],
//!     "queue": [{
//!         "id": "c2a97b03", "mode": "exclusive", "ttl_ms": 30000, "label": "api-2", "since": 1770000004000000,
//!         "alive_until": 1770000019000000
//!     }]
//! }"#)?;
//! assert_eq!(record.holders[0].entry.label, "api-1");
//! assert_eq!(record.queue[0].entry.label, "api-2");
//! # Ok::<(), dlock_core::Error>(())
//! ```
//!
//! `expires` and `alive_until` are times on the store's clock, in microseconds.
//!
//! # How the record changes
//!
//! To update a record, a client reads it, computes the new contents, and writes them back with a compare-and-swap.
//! After a conflict with another client, the client starts over with the latest record.
//!
//! - **Acquire.** If the lock is free, the client adds itself to `holders`. Otherwise, the client adds itself to the
//!   end of `queue` and polls the record, more often if the queue moves quickly. It also reads the record after each
//!   notification.
//! - **Renewal.** A holder extends its `expires` time, and a waiter extends its `alive_until` time.
//! - **Release.** In a single write, the holder removes itself and moves the first waiter from `queue` to `holders`.
//!   The waiter sees the change when it reads the record.
//! - **Expiry.** Each write also removes expired entries and moves the next waiters to `holders`. A waiter sends its
//!   request again when the holder's lease expires.

// These files do no I/O, and read no clock except in `ClockReading::of_this_machine`. So the model checker in
// testing/model-check can run them with every possible order of events. The items that only it needs are hidden from
// the docs.
//
// - document.rs: `Record` and its JSON
// - transitions.rs: acquire, renew and remove, as functions of a record
// - store_clock.rs, expiry.rs: the time on the store's clock, and which entries have expired
// - planner.rs: whether a change needs a write, and when a waiter reads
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
#[doc(hidden)]
pub mod gate;
mod lease;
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
pub use crate::flow::throttling::{retry_throttled, warn_of_throttling};
#[doc(hidden)]
pub use crate::flow::urgency::is_urgent;
pub use backend::RecordBackend;
pub use connect::Connect;
pub use document::{Entry, Holder, Record, Waiter};
pub use expiry::{ExpiryTracker, ExpiryView};
pub use planner::{UpdatePlan, plan_update, time_to_next_read};
pub use polling::Polling;
pub use purge::{Purge, Purger};
pub use store::{Change, RecordStore, Snapshot, SwapOutcome};
pub use store_clock::{ClockReading, StoreClock, StoreNow, StoreTime};
#[doc(hidden)]
pub use transitions::MAX_TOKEN_LEAD;

pub use transitions::{AcquireKind, AcquireOutcome, MAX_ENTRIES, MAX_QUEUE};
