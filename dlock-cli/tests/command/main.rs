//! The tests of single commands, in one program.
#![allow(clippy::unwrap_used)]

mod bad_input;
#[path = "../common/mod.rs"]
mod common;
mod crash;
mod init;
mod inspect;
mod local;
mod outage;
mod parked;
#[cfg(feature = "sql")]
mod promotion;
mod run;
#[cfg(target_os = "linux")]
mod secrets;
mod urls;
