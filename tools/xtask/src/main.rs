//! `cargo xtask`: runs the project's own development tasks.

mod api;
#[cfg(feature = "bench")]
mod bench;
mod checks;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod ci_script;
mod compat;
mod dist;
mod faults;
mod fuzz;
mod install;
mod last_release;
mod lower_bounds;
mod minimum_rust;
mod notices;
mod old_manual;
mod package;
mod pages;
mod readme;
mod rustfmt;
mod servers;
mod services;
mod shell;
mod soak;
mod test;
mod tools;
mod verify;

use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// The project's own tasks
#[derive(Debug, Parser)]
#[command(name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Run the tests, doctests and examples, with real servers
    Test(test::Test),
    /// Install and build the servers of all stores
    Install(install::Install),
    /// Start servers, print their URLs, and keep them running
    Servers(servers::Servers),
    /// Measure dlock, and compare it with other locks
    #[cfg(feature = "bench")]
    Bench(bench::Bench),
    /// Measure dlock, and compare it with other locks
    #[cfg(not(feature = "bench"))]
    #[command(disable_help_flag = true)]
    Bench {
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<String>,
    },
    /// Test dlock's guarantees while servers, processes and connections fail
    Faults(faults::Faults),
    /// Run and replace clients for minutes, and fail if they leave entries behind or a figure keeps growing
    Soak(soak::Soak),
    /// Compare the Rust and Python APIs with the last release, and fail for changes that are not listed as intended
    Api(api::Api),
    /// Run the last release's manual, and compile its examples, with the checkout's crates
    OldManual,
    /// Run the command of the last release beside that of the checkout, on real servers
    Compat(compat::Compat),
    /// Feed random data to all code that parses external input
    Fuzz(fuzz::Fuzz),
    /// Run all checks that need no server: format, width, lints, docs, dependencies
    Verify {
        /// Also check each feature alone, macOS, Windows, the packages and the scratch services
        #[arg(long)]
        full: bool,
    },
    /// Run only the quickest checks of `verify`: width, links, format and spelling
    Text,
    /// Run only the slowest check of `verify`: clippy
    Lint,
    /// Add the library to scratch services that have their own database driver and TLS
    Services(services::Services),
    /// Compile each published package with the oldest Rust version that it supports
    MinimumRust,
    /// Compile each published package with the oldest versions of its dependencies that it allows
    LowerBounds(lower_bounds::LowerBounds),
    /// Find dead links and links from the manual to internal pages, and check the length of the guides
    Pages {
        /// Also check the pages that `cargo doc` has written
        #[arg(long)]
        rustdoc: bool,
    },
    /// Print the published packages, each after those that it depends on
    PublishOrder,
    /// Package every published crate, and run a service that depends on the packages
    Package {
        /// Also run the doctests of every package, with all of its features
        #[arg(long)]
        full: bool,
    },
    /// Build the static `dlock` command, its manual pages and completions, a Debian package and checksums
    Dist(dist::Dist),
    /// Write the licences of the foreign crates in a package into its folder, as LICENSE-THIRD-PARTY
    Notices(notices::Notices),
    /// Write the list of stores into README.md, and their timings and parameters into docs/reference
    Readme {
        /// Only check that the tables are up to date
        #[arg(long)]
        check: bool,
    },
}

fn main() -> ExitCode {
    shell::handle_interrupts();
    let result = match Cli::parse().task {
        Task::Test(options) => test::test(options),
        Task::Install(options) => install::install(&options),
        Task::Servers(options) => servers::servers(&options),
        #[cfg(feature = "bench")]
        Task::Bench(options) => bench::bench(&options),
        #[cfg(not(feature = "bench"))]
        Task::Bench { arguments } => shell::run(
            shell::cargo(&["run", "--quiet", "-p", "xtask", "--features", "bench", "--", "bench"]).args(arguments),
        ),
        Task::Faults(options) => faults::faults(&options),
        Task::Soak(options) => soak::soak(&options),
        Task::Api(options) => api::api(&options),
        Task::OldManual => old_manual::check(),
        Task::Compat(options) => compat::compat(&options),
        Task::Fuzz(options) => fuzz::fuzz(&options),
        Task::Verify { full } => verify::verify(full),
        Task::Text => verify::text(),
        Task::Lint => verify::lint(),
        Task::Services(options) => services::services(&options),
        Task::Dist(options) => dist::dist(&options),
        Task::Notices(options) => notices::notices(&options),
        Task::MinimumRust => minimum_rust::compile(),
        Task::LowerBounds(options) => lower_bounds::lower_bounds(&options),
        Task::Pages { rustdoc } => pages::check().and_then(|()| if rustdoc { pages::check_rustdoc() } else { Ok(()) }),
        Task::PublishOrder => package::print_order(),
        Task::Package { full } => package::package(full),
        Task::Readme { check } => readme::readme(check),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("xtask: {why}");
            ExitCode::FAILURE
        }
    }
}
