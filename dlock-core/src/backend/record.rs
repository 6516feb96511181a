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
//!
//! On a busy key, a distant client can lose every compare-and-swap. If the store has [`Inboxes`], the client then posts
//! its change, and the next writer applies it.

pub use crate::record::{
    Change, ClockReading, Connect, Entry, Failovers, GrantPause, Holder, Inboxes, MAX_POSTS, MAX_QUEUE, Polling, Purge,
    Purger, Record, RecordBackend, RecordStore, Snapshot, StoreTime, SwapOutcome, Waiter, WaiterNotifier, WithInbox,
    retry_throttled,
};
