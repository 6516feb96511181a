//! The `dlock` command for locks in a folder: `folder-lock --url folder:/var/lib/locks run deploy -- ./deploy`.

use dlock_core::Registry;
use std::process::ExitCode;

fn main() -> ExitCode {
    dlock_cli::main(Registry::new().with(outside_backend::driver()))
}
