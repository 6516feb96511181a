//! What tests without a server share. This crate needs none of dlock's, so the unit tests of dlock-core can use it.

#[cfg(feature = "events")]
pub mod events;
pub mod seeds;
