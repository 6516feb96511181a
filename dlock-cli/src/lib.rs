//! The `dlock` command as a library, for a build with stores of your own.
//!
//! ```no_run
//! fn main() -> std::process::ExitCode {
//!     // Add your store with `.with(driver)`.
//!     dlock_cli::main(dlocks::registry())
//! }
//! ```

mod cli;
#[cfg(unix)]
mod command_line;
mod commands;
mod context;
#[cfg(unix)]
mod crontab;
mod environment;
mod exit;
mod help;
mod keys;
mod messages;
#[cfg_attr(not(unix), path = "signals_elsewhere.rs")]
mod signals;
mod store;
#[cfg(unix)]
mod supervisor;
mod switches;
mod text;
mod usage;
mod waiting;

use dlocks::Registry;
use std::process::ExitCode;

/// Runs `dlock` with the arguments of this process and the stores of `registry`, and returns its exit status.
///
/// Call it first in your `main`, and outside a tokio runtime. `dlock run` starts the program again to supervise its
/// command, so any code before this call runs several times.
pub fn main(registry: Registry) -> ExitCode {
    #[cfg(unix)]
    if let Some(code) = supervisor::run_internal(&registry) {
        return code;
    }
    let mut cli = match cli::Cli::read(&registry) {
        Ok(cli) => cli,
        Err(error) => return usage::report(error),
    };
    #[cfg(unix)]
    command_line::hide_secrets(&registry, &cli.urls());
    cli.store.context.registry = registry;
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
