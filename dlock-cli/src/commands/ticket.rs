//! `dlock acquire`, `dlock renew` and `dlock release`: hold a lock across the steps of a pipeline.

use crate::cli::{AcquireArgs, StoreArgs};
use crate::exit::{self, Failure, HELD_BY_OTHERS, SOFTWARE, USAGE, print_message};
use crate::{store, text};
use dlocks::{Effect, LockGuard, Locks, Ticket};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

/// How long `dlock` waits for the lock before it prints a message about the wait.
const QUIET_WAIT: Duration = Duration::from_secs(1);

pub(crate) async fn acquire(store: &StoreArgs, args: AcquireArgs) -> Result<ExitCode, Failure> {
    check_time(args.time)?;
    store::note_private_store(store)?;
    let locks = store::connect(store, args.label.clone()).await?;
    let printed = tokio::select! {
        printed = take_and_print(&locks, &args) => printed.map(|()| ExitCode::SUCCESS),
        number = super::stop_signal() => Ok(exit::of_signal(number?).into()),
    };
    // This removes the queue entry, and frees a lock whose ticket nobody has seen.
    let _ = locks.close().await;
    printed
}

async fn take_and_print(locks: &Locks, args: &AcquireArgs) -> Result<(), Failure> {
    let guard = take(locks, args).await?;
    let ticket = guard.into_ticket(args.time).await.map_err(|error| without_ticket(error, args))?;
    let line = match args.json {
        true => serde_json::json!({ "ticket": ticket, "key": args.key, "token": ticket.token() }).to_string(),
        false => ticket.to_string(),
    };
    let mut output = std::io::stdout();
    let printed = writeln!(output, "{}", text::printable_json(&line)).and_then(|()| output.flush());
    if let Err(error) = printed {
        locks.adopt(&ticket).await?.release().await?;
        return Err(Failure::new(SOFTWARE, format!("could not print the ticket, and released the lock: {error}")));
    }
    Ok(())
}

/// The store may have made the ticket although its reply was lost, and this process can't wait until it is back.
fn without_ticket(error: dlocks::Error, args: &AcquireArgs) -> Failure {
    let may_stay = error.effect() == Effect::Unknown;
    let Failure { code, mut message } = error.into();
    if may_stay {
        let time = text::duration(args.time);
        let key = text::quoted(&args.key);
        message += &format!(
            "; the lock may stay held for {time}: if `dlock show {key}` names this ticket, free it with `dlock break {key}`"
        );
    }
    Failure::new(code, message)
}

async fn take(locks: &Locks, args: &AcquireArgs) -> Result<LockGuard, Failure> {
    let mut lock = locks.lock(&args.key);
    // A store without tickets must be refused before the wait.
    lock.clone().at_least(args.time).requested_ttl()?;
    if args.try_once {
        let Some(guard) = lock.try_acquire().await? else {
            let holders =
                locks.inspect(&args.key).await.map_or_else(|_| "others".to_owned(), |info| text::holders(&info));
            return Err(Failure::new(
                HELD_BY_OTHERS,
                format!("could not get the lock {:?}: held by {holders}", args.key),
            ));
        };
        return Ok(guard);
    }
    if let Some(limit) = args.wait {
        lock = lock.wait_at_most(limit);
    }
    let mut acquire = lock.acquire();
    if let Ok(guard) = tokio::time::timeout(QUIET_WAIT, &mut acquire).await {
        return Ok(guard?);
    }
    let held = acquire.last_seen().map_or_else(String::new, |info| format!(", held by {}", text::holders(&info)));
    print_message(&format!("waiting for the lock {:?}{held}", args.key));
    Ok(acquire.await?)
}

pub(crate) async fn renew(store: &StoreArgs, ticket: &str, time: Duration) -> Result<ExitCode, Failure> {
    check_time(time)?;
    let ticket = read(ticket)?;
    let locks = store::connect_existing(store, print_message).await?;
    let renewed = locks.renew_ticket(&ticket, time).await;
    let _ = locks.close().await;
    renewed.map(|()| ExitCode::SUCCESS).map_err(failure)
}

pub(crate) async fn release(store: &StoreArgs, ticket: &str) -> Result<ExitCode, Failure> {
    let ticket = read(ticket)?;
    let locks = store::connect_existing(store, print_message).await?;
    let released = async { locks.adopt(&ticket).await?.release().await }.await;
    let _ = locks.close().await;
    released.map(|()| ExitCode::SUCCESS).map_err(failure)
}

/// Leaves out how the command works inside: a release adopts the ticket, and a missing lock file is an empty store in memory.
fn failure(error: dlocks::Error) -> Failure {
    let Failure { code, message } = error.into();
    Failure::new(code, message.trim_start_matches("memory: ").replacen("could not adopt", "could not release", 1))
}

fn read(ticket: &str) -> Result<Ticket, Failure> {
    let hint = "`dlock break KEY` takes a lock away without a ticket";
    ticket.parse().map_err(|error| Failure::new(USAGE, format!("{error}; {hint}")))
}

fn check_time(time: Duration) -> Result<(), Failure> {
    if !(Duration::from_secs(1)..=dlocks::Ttl::MAX_DURATION).contains(&time) {
        return Err(Failure::new(USAGE, format!("--for {} is out of range; use 1s to 24h", text::duration(time))));
    }
    Ok(())
}
