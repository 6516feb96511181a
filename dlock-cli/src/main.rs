//! `dlock`: runs a command under a distributed lock, and shows who holds which lock.

mod cli;
mod commands;
mod environment;
mod exit;
mod help;
#[cfg(unix)]
mod messages;
#[cfg(unix)]
mod signals;
mod store;
#[cfg(unix)]
mod supervisor;
mod switches;
mod text;
mod usage;

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = supervisor::run_internal() {
        return code;
    }
    let cli = match cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage::report(error),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return exit::fail(exit::Failure::new(exit::SOFTWARE, format!("can't start the async runtime: {error}")));
        }
    };
    let done = runtime.block_on(commands::run(cli));
    // Don't wait for blocking work that is still running, such as a DNS lookup.
    runtime.shutdown_background();
    done.unwrap_or_else(exit::fail)
}
