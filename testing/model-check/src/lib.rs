//! A model checker for [`dlock_core::backend::record`]. A few clients share one lock, and the checker tries every
//! possible ordering of a bounded number of events. The clients run the I/O-free parts of dlock's real code. The model
//! simulates everything else:
//!
//! - a store with compare-and-swap, and with takes that ignore the version,
//! - a network that delays, loses and duplicates messages,
//! - clients that are paused or crash,
//! - a clock that jumps.
//!
//! [`Setup`] limits the number of clients and events. [`Fault`] injects a violation that the model checker must detect.
//!
//! Each client of this model has one caller. [`group_commit`] covers the callers that share a client.

mod action;
mod client;
mod clock;
mod explore;
mod fault;
mod gate;
pub mod group_commit;
mod liveness;
mod network;
mod properties;
mod requests;
mod setup;
mod world;

pub use action::Action;
pub use client::{Client, Stage};
pub use explore::{Report, explore};
pub use fault::Fault;
pub use network::{Answer, Message, Operation};
pub use setup::Setup;
pub use world::World;
