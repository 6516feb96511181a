//! `dlock`: runs a command under a distributed lock, and shows who holds which lock.

mod cli;
mod commands;
#[cfg(unix)]
mod events;
mod exit;
#[cfg(unix)]
mod foreground;
#[cfg(unix)]
mod signals;
mod store;
#[cfg(unix)]
mod supervisor;
mod text;

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = match cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { exit::USAGE.into() } else { ExitCode::SUCCESS };
        }
    };
    #[cfg(unix)]
    match &cli.command {
        cli::Command::Supervisor(args) => return supervisor::supervise(args),
        cli::Command::Launcher { command } => return supervisor::launch(command),
        _ => {}
    }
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
