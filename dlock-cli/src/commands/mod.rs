//! One file per subcommand.

mod bench;
mod break_lock;
mod check;
mod deadlocks;
mod doctor;
#[cfg(feature = "exporter")]
mod exporter;
mod init;
mod ls;
mod manual;
mod move_store;
#[cfg(unix)]
mod run;
mod show;
mod ticket;

use crate::cli::{Cli, Command};
use crate::exit::{CONFIG, Failure, UNAVAILABLE, USAGE};
use crate::{environment, text};
use clap::CommandFactory;
use std::process::ExitCode;

/// Runs a subcommand. If the store is down or not set up, the error message contains the store's URL, without the password.
pub(crate) async fn run(cli: Cli) -> Result<ExitCode, Failure> {
    let store = cli.store.clone();
    // `dlock move` has two stores of its own.
    let has_one_store = !matches!(cli.command, Command::Move(_));
    Box::pin(run_command(cli)).await.map_err(|mut failure| {
        let is_about_the_store = [UNAVAILABLE, CONFIG].contains(&failure.code);
        if has_one_store
            && let Ok(url) = crate::store::given_url(&store)
            && let Some(url) = url.filter(|url| is_about_the_store && !url.hosts().is_empty())
        {
            failure.message.push_str(&format!(" (the store is {url})"));
        }
        failure
    })
}

async fn run_command(cli: Cli) -> Result<ExitCode, Failure> {
    let store = cli.store;
    match cli.command {
        #[cfg(unix)]
        Command::Run(args) => run::run(&store, args).await,
        #[cfg(not(unix))]
        Command::Run(_) => {
            Err(Failure::new(USAGE, "`dlock run` does not work on this system: it needs Unix process groups"))
        }
        Command::Acquire(args) => ticket::acquire(&store, args).await,
        Command::Renew { ticket, time } => ticket::renew(&store, &ticket, time).await,
        Command::Release { ticket } => ticket::release(&store, &ticket).await,
        Command::Deadlocks { json } => deadlocks::deadlocks(&store, json).await,
        Command::Ls { begin, json } => ls::ls(&store, &begin, json).await,
        Command::Show { key, json, quiet } => {
            show::show(&environment::with_own_prefix(store, &key), &key, json, quiet).await
        }
        Command::Break { key, holder, token } => {
            break_lock::break_lock(&environment::with_own_prefix(store, &key), &key, holder, token).await
        }
        Command::Init | Command::Check { .. } if store.prefix.is_some() => Err(Failure::new(
            USAGE,
            "--prefix has no meaning for `init` and `check`, which work on the whole store; leave it out",
        )),
        Command::Move(args) => move_store::move_store(&store, args).await,
        #[cfg(feature = "exporter")]
        Command::Exporter(args) => exporter::exporter(&store, args).await,
        #[cfg(not(feature = "exporter"))]
        Command::Exporter(_) => Err(Failure::new(
            CONFIG,
            "`dlock exporter` needs the cargo feature \"exporter\"; enable it and build dlock again",
        )),
        Command::Init => init::init(&store).await,
        Command::Doctor { json } => doctor::doctor(&store, json).await,
        Command::Check { filter, json } => check::check(&store, filter, json).await,
        Command::Bench { quick, json } => bench::bench(&store, quick, json).await,
        Command::Completions { shell } => {
            let mut completions = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "dlock", &mut completions);
            text::print(&String::from_utf8_lossy(&completions))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Manual { folder } => manual::manual(&folder),
    }
}

/// Resolves with the number of a signal that asks the process to end.
#[cfg(unix)]
async fn stop_signal() -> std::io::Result<i32> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => Ok(SignalKind::interrupt().as_raw_value()),
        _ = terminate.recv() => Ok(SignalKind::terminate().as_raw_value()),
    }
}

#[cfg(not(unix))]
async fn stop_signal() -> std::io::Result<i32> {
    tokio::signal::ctrl_c().await.map(|()| 2)
}
