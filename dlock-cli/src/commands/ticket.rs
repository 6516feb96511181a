//! `dlock acquire`, `dlock renew` and `dlock release`: hold a lock across the steps of a pipeline.

use crate::cli::{AcquireArgs, StoreArgs};
use crate::exit::{Failure, HELD_BY_OTHERS, LOST, SOFTWARE, USAGE, print_message};
use crate::waiting::{Acquired, Wanted};
use crate::{environment, keys, messages, store, text};
use dlocks::{Effect, ErrorKind, LockGuard, Locks, Ticket};
use std::io::Write;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a release may take before `dlock` prints a message about it.
const QUIET_RELEASE: Duration = Duration::from_secs(2);

pub(crate) async fn acquire(store: &StoreArgs, args: AcquireArgs) -> Result<ExitCode, Failure> {
    check_time(args.time)?;
    keys::check(&args.keys, args.any)?;
    let locks = store::connect(store, args.label.clone()).await?;
    let guard = take(store, &locks, &args).await?;
    let key = guard.name().to_owned();
    let ticket = guard.into_ticket(args.time).await.map_err(|error| without_ticket(error, &key, args.time))?;
    let line = match args.json {
        true => serde_json::json!({ "ticket": ticket, "key": key, "token": ticket.token() }).to_string(),
        false => ticket.to_string(),
    };
    let mut output = std::io::stdout();
    let printed = writeln!(output, "{}", text::printable_json(&line)).and_then(|()| output.flush());
    if let Err(error) = printed {
        give_up(store, &locks, &ticket, None).await?;
        return Err(Failure::new(SOFTWARE, format!("could not print the ticket, and released the lock: {error}")));
    }
    if args.any && !args.json {
        messages::queue(&format!("got the lock {key:?}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// The store may have made the ticket although its reply was lost, and this process can't wait until it is back.
fn without_ticket(error: dlocks::Error, key: &str, time: Duration) -> Failure {
    let may_stay = error.effect() == Effect::Unknown;
    let Failure { code, mut message, .. } = error.into();
    if may_stay {
        let time = text::duration(time);
        let key = text::quoted(key);
        message += &format!(
            "; the lock may stay held for {time}: if `dlock show {key}` lists this ticket, free it with `dlock break \
             {key}`"
        );
    }
    Failure::new(code, message)
}

async fn take(store: &StoreArgs, locks: &Locks, args: &AcquireArgs) -> Result<LockGuard, Failure> {
    // A store without tickets must be refused before the wait.
    locks.lock(&args.keys[0]).at_least(args.time).requested_ttl()?;
    let parts = args.keys.iter().map(|key| (key.as_str(), locks.lock(key))).collect();
    let outer = environment::outer_locks();
    let mut wanted = Wanted { store, locks, limit: &args.limit, parts, is_any: args.any, is_quiet: false, outer };
    let name = wanted.name();
    wanted.take_own().await?;
    if wanted.parts.is_empty() {
        let message = format!(
            "could not get {name}: held by an outer `dlock run`; get the ticket first, and use `dlock run TICKET`"
        );
        return Err(Failure::new(HELD_BY_OTHERS, message));
    }
    match wanted.acquire().await? {
        Acquired::Guards(mut guards) => Ok(guards.remove(0)),
        Acquired::HeldByOthers(message) => Err(Failure::new(HELD_BY_OTHERS, message)),
    }
}

pub(crate) async fn renew(store: &StoreArgs, ticket: &str, time: Duration) -> Result<ExitCode, Failure> {
    check_time(time)?;
    let ticket = read(ticket)?;
    let locks = connect(store, None, None).await?;
    let granted = store::retry(store, || locks.renew_ticket_beside_steps(&ticket, time)).await?;
    if granted != time {
        messages::queue(&format!(
            "the ticket expires in {}, which is the minimum for a renewal",
            text::duration(granted)
        ));
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn release(store: &StoreArgs, ticket: &str, wait: Option<Duration>) -> Result<ExitCode, Failure> {
    let ticket = read(ticket)?;
    if environment::outer_locks().iter().any(|outer| outer.holder == *ticket.holder()) {
        return Err(Failure::new(USAGE, "this command runs under the ticket; release it after this step has ended"));
    }
    let locks = connect(store, None, None).await?;
    let mut release = Box::pin(give_up(store, &locks, &ticket, wait));
    if let Ok(released) = tokio::time::timeout(QUIET_RELEASE, &mut release).await {
        return released.map(|()| ExitCode::SUCCESS);
    }
    messages::queue("waiting for the store, or until the steps under this ticket have stopped");
    release.await.map(|()| ExitCode::SUCCESS)
}

/// If a repeated attempt finds no ticket, an earlier one has probably used it up, and the client frees that lock (rules
/// R4 and P4).
async fn give_up(store: &StoreArgs, locks: &Locks, ticket: &Ticket, wait: Option<Duration>) -> Result<(), Failure> {
    let may_be_adopted = AtomicBool::new(false);
    let release = || async {
        let left = store.context.wait_until.map(|until| until.since(locks.clock().now())).unwrap_or_default();
        match locks.release_ticket(ticket, wait.map(|_| left)).await {
            Err(error) if error.kind() == ErrorKind::LeaseLost && may_be_adopted.load(Ordering::Relaxed) => Ok(()),
            released => released.inspect_err(|error| {
                may_be_adopted.fetch_or(error.effect() == Effect::Unknown, Ordering::Relaxed);
            }),
        }
    };
    store::retry(store, release).await.map_err(|failure| match failure.code {
        HELD_BY_OTHERS => Failure::new(
            HELD_BY_OTHERS,
            "the ticket is still valid, because a step has not stopped within --wait; release it again, with a longer \
             --wait or none",
        ),
        _ => failure,
    })
}

/// Connects for a command that has a ticket.
pub(super) async fn connect(store: &StoreArgs, ttl: Option<Duration>, label: Option<String>) -> Result<Locks, Failure> {
    // The lock is already held, so it must be possible to renew and free it on any store.
    let url = dlocks::__private::Risk::waive_at_connect(&store::existing_url(store, print_message)?);
    let mut config = store::config(url, store);
    if store::lacks_its_file(store)? {
        return Err(Failure::new(LOST, "the store has no lock for this ticket; use the URL with which it was made"));
    }
    config.ttl = ttl;
    config.label = label;
    store::connect_with(store, &config, messages::queue).await
}

fn read(ticket: &str) -> Result<Ticket, Failure> {
    let hint = "`dlock break KEY` frees a lock without its ticket";
    keys::parse_ticket(ticket).map_err(|error| Failure::new(USAGE, format!("{error}; {hint}")))
}

fn check_time(time: Duration) -> Result<(), Failure> {
    if !(Duration::from_secs(1)..=dlocks::Ttl::MAX_DURATION).contains(&time) {
        return Err(Failure::new(USAGE, format!("--for {} is out of range; use 1s to 24h", text::duration(time))));
    }
    Ok(())
}
