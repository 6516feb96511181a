//! All that `dlock run` does before its command starts.

use super::hold::Taken;
use super::{history, options};
use crate::cli::{RunArgs, StoreArgs};
use crate::environment::Holding;
use crate::exit::{Failure, USAGE, print_message};
use crate::waiting::{Acquired, Wanted};
use crate::{environment, keys, messages, store, text};
use dlocks::{Clock, LockGuard};
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::SystemTime;

/// Breaks with the exit status if the command must not run.
pub(super) async fn take(
    store: &StoreArgs,
    args: &RunArgs,
    due: SystemTime,
) -> Result<ControlFlow<u8, Taken>, Failure> {
    options::check(args)?;
    let asked = Clock::system().now();
    let taken = match args.ticket() {
        Some(ticket) => Continue(borrow_ticket(store, args, ticket).await?),
        None => Box::pin(take_keys(store, args, due)).await?,
    };
    if args.verbose
        && let Continue(taken) = &taken
    {
        let waited = text::duration(taken.started.since(asked));
        for (key, holding) in &taken.named {
            print_message(&format!("got the lock {key:?} after {waited}, with the token {}", holding.token));
        }
    }
    Ok(taken)
}

async fn borrow_ticket(store: &StoreArgs, args: &RunArgs, ticket: &str) -> Result<Taken, Failure> {
    let ticket = ticket.parse().map_err(Failure::usage)?;
    options::check_for_ticket(args)?;
    let locks = crate::commands::ticket::connect(store, args.ttl, Some(options::label(store, args)?)).await?;
    let left = || store.context.wait_until.map(|until| until.since(locks.clock().now())).unwrap_or_default();
    let [guard, step] = store::retry(store, || locks.borrow_ticket(&ticket, Some(left()))).await?;
    Ok(Taken {
        settings: options::settings(guard.ttl(), args.max_hold, args)?,
        max_hold: args.max_hold,
        started: locks.clock().now(),
        named: vec![(guard.name().to_owned(), Holding::of(&guard))],
        guards: vec![guard, step],
        outer: environment::outer_locks(),
        job: None,
        locks,
    })
}

async fn take_keys(store: &StoreArgs, args: &RunArgs, due: SystemTime) -> Result<ControlFlow<u8, Taken>, Failure> {
    keys::check(&args.keys, args.any || args.all)?;
    let period = args.job.period().map_err(Failure::usage)?;
    let locks = store::connect(store, Some(options::label(store, args)?)).await?;
    let ttl = options::lock(&locks, &args.keys[0], args, args.max_hold).requested_ttl()?;
    let settings = options::settings(ttl, args.max_hold, args)?;
    let outer = environment::outer_locks();
    let mut wanted = Wanted {
        store,
        locks: &locks,
        limit: &args.limit,
        parts: args.keys.iter().map(|key| (key.as_str(), options::lock(&locks, key, args, args.max_hold))).collect(),
        is_any: args.any,
        is_quiet: args.is_quiet(),
        outer: &outer,
    };
    let job = history::job(&wanted, args, period, due)?;
    let own = wanted.take_own().await?;
    // Work that is done needs no lock of its own.
    if let Some(job) = job.as_ref().filter(|_| !own.is_empty())
        && let Some(run) = store::retry(store, || job.done()).await?
    {
        history::report_done(&run, args);
        return Ok(Break(0));
    }
    let own = reenter(own, &mut wanted, args)?;
    if args.verbose && !wanted.parts.is_empty() {
        let prefix = store.prefix.as_ref().map_or_else(String::new, |prefix| format!(" with the prefix {prefix:?}"));
        print_message(&format!("asking {} for {}{prefix}", store::url(store)?, wanted.name()));
    }
    let (guards, job, usual) = match job {
        Some(job) => match history::begin(&job, &wanted, args).await? {
            Continue(mut job) => {
                let (guard, usual) = dlocks::internal::take_lock(&mut job).unzip();
                (Vec::from_iter(guard), Some(job), usual.flatten())
            }
            Break(status) => return Ok(Break(status)),
        },
        None if wanted.parts.is_empty() => (Vec::new(), None, None),
        None => match wanted.acquire().await? {
            Acquired::Guards(guards) => (guards, None, None),
            Acquired::HeldByOthers(message) => {
                if !args.is_quiet() {
                    messages::queue(&message);
                }
                return Ok(Break(args.skip_code));
            }
        },
    };
    let started = locks.clock().now();
    let max_hold = usual.into_iter().chain(args.max_hold).min();
    let settings = if usual.is_some() { options::settings(ttl, max_hold, args)? } else { settings };
    let named = in_order(&args.keys, &own, &guards);
    Ok(Continue(Taken { locks, guards, named, outer, job, settings, max_hold, started }))
}

/// Checks the wanted locks that the jobs around this command hold. Their supervisors end this command too if they lose one.
fn reenter<'a>(
    mut own: Vec<(&'a str, Holding)>,
    wanted: &mut Wanted<'a>,
    args: &RunArgs,
) -> Result<Vec<(&'a str, Holding)>, Failure> {
    if let Some(((key, _), option)) = own.first().zip(options::needing_own_lock(args)) {
        let message = format!(
            "this command already runs under the lock {key:?}; give {option} to the outer `dlock run`, or use another key"
        );
        return Err(Failure::new(USAGE, message));
    }
    if args.any && !own.is_empty() {
        own.truncate(1);
        wanted.parts.clear();
    }
    Ok(own)
}

fn in_order(keys: &[String], own: &[(&str, Holding)], guards: &[LockGuard]) -> Vec<(String, Holding)> {
    let all: Vec<_> =
        guards.iter().map(|guard| (guard.name(), Holding::of(guard))).chain(own.iter().cloned()).collect();
    let found = keys.iter().filter_map(|key| all.iter().find(|(name, _)| name == key));
    found.map(|(key, holding)| ((*key).to_owned(), holding.clone())).collect()
}
