//! Fuzzes the parsing of Redis replies, which must never panic.
#![no_main]
#![allow(dead_code)]

/// `reply.rs` creates its errors with this function.
mod error {
    use dlock_core::{Error, ErrorKind};

    pub(crate) fn not_understood(what: &str) -> Error {
        Error::new(ErrorKind::Corrupt, what.to_owned())
    }
}
#[path = "../../../dlock-redis/src/protocol/reply.rs"]
mod reply;

use dlock_core::LockKey;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok(value) = redis::parse_redis_value(bytes) else { return };
    let key = LockKey::new("k").expect("a key");
    let _ = reply::Answer::read(&key, &value);
    let _ = reply::read_lock(&key, &value);
});
