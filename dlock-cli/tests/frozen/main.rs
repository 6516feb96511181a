//! What any release has stored opens in the checkout. `samples/README.md` says who wrote each sample.
//!
//! If a test fails, restore the code that reads the data. Never change a sample.
#![cfg(all(unix, feature = "local", feature = "redis"))]
#![allow(clippy::unwrap_used)]

mod crontab;
mod jobs;
mod locks;
mod restore;
mod sample;
mod servers;
mod switches;
