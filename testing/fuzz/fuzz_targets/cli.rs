//! Fuzzes the command line. All arguments must be accepted or refused without a panic.
#![no_main]
#![allow(dead_code)]

extern crate dlock_core as dlocks;

#[path = "../../../dlock-cli/src/cli.rs"]
mod cli;
#[path = "../../../dlock-cli/src/context.rs"]
mod context;
#[path = "../../../dlock-cli/src/help.rs"]
mod help;

/// `cli.rs` uses this constant, but its value does not matter for this test.
mod exit {
    pub(crate) const HELD_BY_OTHERS: u8 = 75;
}

use clap::Parser;
use libfuzzer_sys::fuzz_target;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

fuzz_target!(|bytes: &[u8]| {
    let words = bytes.split(|byte| *byte == b'\n').map(OsStr::from_bytes);
    if let Err(error) = cli::Cli::try_parse_from([OsStr::new("dlock")].into_iter().chain(words)) {
        assert!(!error.to_string().is_empty());
    }
});
