//! [`Action`]: an event in the model.

use crate::Operation;

/// An event in the model. A client is identified by its index, and a message by its position in the list of messages in
/// flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client starts an operation.
    Start(usize, Operation),
    /// A client stops waiting for the lock.
    GiveUp(usize),
    /// A message arrives.
    Deliver(usize),
    /// The network duplicates a request. The first copy arrives now, and the second copy can arrive later.
    Duplicate(usize),
    /// A client stops waiting for a reply, although its request may still arrive.
    Lose(usize),
    /// A client crashes, and a new client replaces it.
    Crash(usize),
    /// The store's clock jumps by this many milliseconds.
    Jump(i64),
    /// The store removes the record of the unused lock.
    Purge,
    /// One second passes.
    Tick,
}
