//! Locks for stores such as etcd and ZooKeeper, which delete a client's entries when its session ends.
//!
//! A lock is a queue of entries, one for each acquisition, in the order in which the store created them. The first
//! entry holds the lock. With shared locks or permits, several entries can hold it at once:
//!
//! ```text
//! jobs/7:  x-0f9d…  exclusive, created at revision 12  (holds the lock)
//!          x-77b1…  exclusive, created at revision 15  (waits until x-0f9d… is gone)
//! ```
//!
//! - To acquire a lock, a client adds an entry and reads the queue. If other entries block the new one, the client
//!   watches them. When one of them is deleted, the client reads the queue again.
//! - To release the lock, the client deletes its entry.
//! - A client uses one session for all locks with similar TTLs, and sends three keep-alives per TTL. If the client
//!   dies, the store ends the session and deletes its entries. If a session is
//!   [full](SessionStore::entries_per_session), the client opens another.
//!
//! To support a new store, implement [`SessionStore`]. [`SessionBackend`] turns the store into a
//! [`LockBackend`](crate::LockBackend).

pub use crate::session::{
    EntryMetadata, EntryMove, EntryNames, Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue,
};
