//! All that `dlock run` does before its command starts.

use super::hold::Taken;
use super::{history, options};
use crate::cli::{RunArgs, StoreArgs};
use crate::environment::Holding;
use crate::exit::{Failure, USAGE, print_message};
use crate::waiting::{Acquired, Wanted};
use crate::{environment, keys, messages, store, text};
use dlocks::{Clock, JobOutcome, LockGuard};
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
    let job = history::job(&locks, args, period, due)?;
    let max_hold = history::max_hold(store, job.as_ref(), args).await?;
    let settings = options::settings(ttl, max_hold, args)?;
    if let Some(start) = args.job.period_start(due) {
        let left = start.duration_since(SystemTime::now()).unwrap_or_default();
        locks.clock().sleep(left.min(args.job.lead(due))).await;
    }
    // A run that is done must not wait for the lock, which a forced run or a later one may hold for long.
    if history::report_if_done(store, job.as_ref(), args).await? {
        return Ok(Break(0));
    }

    let outer = environment::outer_locks();
    let mut wanted = Wanted {
        store,
        locks: &locks,
        limit: &args.limit,
        parts: args.keys.iter().map(|key| (key.as_str(), options::lock(&locks, key, args, max_hold))).collect(),
        is_any: args.any,
        is_quiet: args.is_quiet(),
        outer: &outer,
    };
    let own = reenter(&mut wanted, args).await?;
    let guards = match acquire(&wanted, args).await? {
        Acquired::Guards(guards) => guards,
        Acquired::HeldByOthers(_) if history::report_if_done(store, job.as_ref(), args).await? => return Ok(Break(0)),
        Acquired::HeldByOthers(message) => {
            match history::suspicion(store, job.as_ref(), args, due).await? {
                Some(suspicion) => messages::queue(&format!("{message}; {suspicion}")),
                None if args.is_quiet() => {}
                None => messages::queue(&message),
            }
            return Ok(Break(args.skip_code));
        }
    };
    let started = locks.clock().now();

    let left = store.context.wait_until.map(|until| until.since(started)).unwrap_or_default();
    let job = match job.map(|job| job.wait_at_most(left)) {
        None => None,
        Some(job) => match store::retry(store, || job.begin_with(&guards[0])).await? {
            JobOutcome::Ran(job) => Some(job),
            JobOutcome::AlreadyDone(run) => {
                history::report_done(&run, args);
                return Ok(Break(0));
            }
            _ => return Ok(Break(args.skip_code)),
        },
    };
    let named = in_order(&args.keys, &own, &guards);
    Ok(Continue(Taken { locks, guards, named, outer, job, settings, max_hold, started }))
}

/// Returns the wanted locks that the jobs around this command hold. Their supervisors end this command too if they lose one.
async fn reenter<'a>(wanted: &mut Wanted<'a>, args: &RunArgs) -> Result<Vec<(&'a str, Holding)>, Failure> {
    let mut own = wanted.take_own().await?;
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

async fn acquire(wanted: &Wanted<'_>, args: &RunArgs) -> Result<Acquired, Failure> {
    if wanted.parts.is_empty() {
        return Ok(Acquired::Guards(Vec::new()));
    }
    if args.verbose {
        let prefix =
            wanted.store.prefix.as_ref().map_or_else(String::new, |prefix| format!(" with the prefix {prefix:?}"));
        print_message(&format!("asking {} for {}{prefix}", store::url(wanted.store)?, wanted.name()));
    }
    wanted.acquire().await
}

fn in_order(keys: &[String], own: &[(&str, Holding)], guards: &[LockGuard]) -> Vec<(String, Holding)> {
    let all: Vec<_> =
        guards.iter().map(|guard| (guard.name(), Holding::of(guard))).chain(own.iter().cloned()).collect();
    let found = keys.iter().filter_map(|key| all.iter().find(|(name, _)| name == key));
    found.map(|(key, holding)| ((*key).to_owned(), holding.clone())).collect()
}
