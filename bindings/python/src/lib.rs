//! The module `dlocks._native`. It gives Python dlock's futures, and `python/dlocks` builds the public API from them.
//!
//! Python's threads poll the futures, and no Rust thread ever calls Python. So renewals need no GIL, and a cancelled
//! call is a dropped future. `python/dlocks/_native.pyi` has the types of this module.
#![cfg(unix)]

mod bell;
mod call;
mod candidate;
mod client;
mod error;
mod exit;
mod held;
mod log;
mod process;
mod runs;
mod settings;
mod shards;
mod slot;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::{
        bell::Bell,
        call::Call,
        candidate::Candidate,
        client::{Client, Config},
        exit::Exit,
        held::{Held, Loan},
        log::{log_has_records, take_log},
        process::leak,
        runs::Runs,
        settings::{JobSettings, LockSettings, Target},
        shards::{ShardSettings, SpawnedShards},
        slot::Slot,
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
