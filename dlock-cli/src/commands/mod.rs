//! One file per subcommand.

mod bench;
mod break_lock;
mod check;
#[cfg(unix)]
mod cron;
mod deadlocks;
mod doctor;
#[cfg(feature = "exporter")]
mod exporter;
mod init;
mod jobs;
mod ls;
mod manual;
mod move_store;
#[cfg(unix)]
mod run;
mod shards;
mod show;
mod steer;
mod ticket;

use crate::cli::{Cli, Command, PauseArgs};
use crate::exit::{self, CONFIG, Failure, UNAVAILABLE, USAGE};
use crate::signals::Signals;
use crate::{environment, keys, messages, store, text};
use dlocks::Clock;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// How long a command with a ticket tries to reach the store. If it gave up at once, the lock would block others for
/// its whole time.
const TICKET_WAIT: Duration = Duration::from_secs(30);

/// Runs a subcommand, and closes its clients. If the store is down or not set up, the error message contains the
/// store's URL, without the password.
pub(crate) async fn run(mut cli: Cli) -> Result<ExitCode, Failure> {
    let due = SystemTime::now();
    let limit = wait_limit(&cli.command);
    cli.store.context.tries_once = limit == Some(Duration::ZERO);
    if let Command::Run(args) = &cli.command
        && cli.store.context.tries_once
    {
        // The lock's own check refuses a wrong TTL, which is no fault of the store's settings.
        cli.store.context.ttl_of_attempt = args.ttl.filter(|ttl| dlocks::Ttl::new(*ttl).is_ok());
    }
    cli.store.context.wait_until = limit.filter(|limit| !limit.is_zero()).map(|limit| Clock::system().now() + limit);
    let store = cli.store.clone();
    // `dlock move` has two stores of its own.
    let has_one_store = !matches!(cli.command, Command::Move(_));
    print_warnings(&cli.command);
    let mut signals = must_clean_up(&cli.command).then(Signals::new).transpose()?;
    let done = match &mut signals {
        Some(signals) => {
            let done = Box::pin(run_until_signalled(cli, due, signals)).await;
            signals.finish(store::close(&store)).await;
            done.unwrap_or_else(|number| Ok(exit::of_signal(number).into()))
        }
        None => {
            prepare(&cli).await?;
            let done = Box::pin(run_command(cli)).await;
            store::close(&store).await;
            done
        }
    };
    messages::flush().await;
    if done.is_ok()
        && let Some(signals) = signals
    {
        signals.die_if_interrupted();
    }
    done.map_err(|mut failure| {
        let is_about_the_store = has_one_store && [UNAVAILABLE, CONFIG].contains(&failure.code);
        if let Some(url) = store::known_url().filter(|url| is_about_the_store && !url.hosts().is_empty()) {
            failure.message.push_str(&format!(" (the store is {url})"));
        }
        failure
    })
}

fn wait_limit(command: &Command) -> Option<Duration> {
    match command {
        Command::Run(args) if args.limit.try_once => Some(Duration::ZERO),
        Command::Acquire(args) if args.limit.try_once => Some(Duration::ZERO),
        Command::Run(args) if args.ticket().is_some() => args.limit.wait.or(Some(TICKET_WAIT)),
        Command::Run(args) => args.limit.wait,
        Command::Acquire(args) => args.limit.wait,
        Command::Renew { wait, .. } | Command::Release { wait, .. } => wait.or(Some(TICKET_WAIT)),
        _ => None,
    }
}

fn print_warnings(command: &Command) {
    match command {
        Command::Run(args) => messages::print_library_events(args.verbose),
        Command::Cron(args) if !args.check => messages::begin_log(),
        // These commands examine the store, and report its risks in their own form.
        Command::Doctor { .. } | Command::Init | Command::Check { .. } | Command::Move(_) => {}
        Command::Show { quiet: true, .. } => {}
        _ => messages::print_library_events(false),
    }
}

/// Whether a signal could leave a lock or a queue entry behind. A signal ends the other commands at once, even if they
/// are blocked on their output, unless they handle signals themselves.
fn must_clean_up(command: &Command) -> bool {
    use Command::{Acquire, Bench, Doctor, Forget, Init, Release, Renew, Run};
    matches!(command, Command::Cron(args) if !args.check)
        || matches!(command, Command::Pause(_) | Command::Resume { .. } | Command::Retry { .. })
        || matches!(
            command,
            Run(_) | Acquire(_) | Renew { .. } | Release { .. } | Forget { .. } | Init | Doctor { .. } | Bench { .. }
        )
}

/// Fails with the number of a signal that has ended the command.
async fn run_until_signalled(
    cli: Cli,
    due: SystemTime,
    signals: &mut Signals,
) -> Result<Result<ExitCode, Failure>, i32> {
    #[cfg(not(unix))]
    let _ = due;
    match (signals.unless_signalled(prepare(&cli)).await?, &cli.command) {
        (Err(failure), _) => Ok(Err(failure)),
        #[cfg(unix)]
        (Ok(()), Command::Run(args)) => Ok(Box::pin(run::run(&cli.store, args, due, signals)).await),
        #[cfg(unix)]
        (Ok(()), Command::Cron(args)) => Ok(Box::pin(cron::cron(&cli.store, args, signals)).await),
        (Ok(()), _) => signals.unless_signalled(Box::pin(run_command(cli))).await,
    }
}

async fn prepare(cli: &Cli) -> Result<(), Failure> {
    match &cli.command {
        Command::Completions { .. } | Command::Manual { .. } | Command::Move(_) => return Ok(()),
        Command::Cron(args) if args.check => return Ok(()),
        Command::Show { key, .. } | Command::Break { key, .. } | Command::Forget { key } => keys::refuse_ticket(key)?,
        Command::Pause(PauseArgs { key, .. }) | Command::Resume { key } | Command::Retry { key } => {
            keys::refuse_ticket(key)?
        }
        Command::Ls { begin, .. } | Command::Jobs { begin, .. } => keys::refuse_ticket(begin)?,
        Command::Shards { key: Some(key), .. } => keys::refuse_ticket(key)?,
        _ => {}
    }
    store::read_ahead(&cli.store).await?;
    environment::warn_about_prefix(&cli.store);
    let keys = match &cli.command {
        Command::Run(args) => &args.keys[..],
        Command::Acquire(args) => &args.keys[..],
        Command::Show { key, .. } | Command::Break { key, .. } if environment::is_own_key(key) => &[],
        Command::Show { key, .. } | Command::Break { key, .. } | Command::Forget { key } => std::slice::from_ref(key),
        Command::Pause(PauseArgs { key, .. }) | Command::Resume { key } | Command::Retry { key } => {
            std::slice::from_ref(key)
        }
        Command::Ls { begin, .. } | Command::Jobs { begin, .. } if !begin.is_empty() => std::slice::from_ref(begin),
        Command::Shards { key, .. } => key.as_slice(),
        _ => &[],
    };
    environment::warn_about_outer_options(&cli.store, keys);
    Ok(())
}

async fn run_command(cli: Cli) -> Result<ExitCode, Failure> {
    let store = cli.store;
    match cli.command {
        // On Unix, `run_until_signalled` runs this command, and `cron` without `--check`.
        Command::Run(_) => {
            Err(Failure::new(USAGE, "`dlock run` does not work on this system: it needs Unix process groups"))
        }
        #[cfg(unix)]
        Command::Cron(args) => cron::check(&args.file).await,
        #[cfg(not(unix))]
        Command::Cron(_) => {
            Err(Failure::new(USAGE, "`dlock cron` does not work on this system: it needs Unix process groups"))
        }
        Command::Pause(args) => steer::pause(&store, &args).await,
        Command::Resume { key } => steer::resume(&store, &key).await,
        Command::Retry { key } => steer::retry(&store, &key).await,
        Command::Acquire(args) => ticket::acquire(&store, args).await,
        Command::Renew { ticket, time, .. } => ticket::renew(&store, &ticket, time).await,
        Command::Release { ticket, wait } => ticket::release(&store, &ticket, wait).await,
        Command::Jobs { begin, json } => jobs::jobs(&store, &begin, json).await,
        Command::Forget { key } => jobs::forget(&store, &key).await,
        Command::Shards { key, json } => shards::shards(&store, key.as_deref(), json).await,
        Command::Deadlocks { json } => deadlocks::deadlocks(&store, json).await,
        Command::Ls { begin, json } => ls::ls(&store, &begin, json).await,
        Command::Show { key, json, quiet } => {
            show::show(&environment::with_own_prefix(store, &key), &key, json, quiet).await
        }
        Command::Break { key, holder, token, force } => {
            break_lock::break_lock(&environment::with_own_prefix(store, &key), &key, holder, token, force).await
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
            clap_complete::generate(shell, &mut Cli::described(&store.context.registry), "dlock", &mut completions);
            text::print(&String::from_utf8_lossy(&completions))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Manual { folder } => manual::manual(&folder, &store.context.registry),
    }
}

/// Resolves with the number of a signal that asks the process to end.
async fn stop_signal() -> std::io::Result<i32> {
    Ok(Signals::new()?.terminated().await)
}
