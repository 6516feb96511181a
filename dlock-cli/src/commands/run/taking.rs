//! All that `dlock run` does before its command starts.

use super::history;
use super::hold::Taken;
use super::plan::{Keys, Plan, Target};
use crate::cli::StoreArgs;
use crate::environment::Holding;
use crate::exit::{Failure, USAGE, print_message};
use crate::waiting::{Acquired, Wanted};
use crate::{environment, messages, store, text};
use dlocks::{Clock, LockGuard, Ticket};
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::SystemTime;

/// Breaks with the exit status if the command must not run.
pub(super) async fn take(store: &StoreArgs, plan: &Plan, due: SystemTime) -> Result<ControlFlow<u8, Taken>, Failure> {
    let asked = Clock::system().now();
    let taken = match &plan.target {
        Target::Ticket(ticket) => Continue(borrow_ticket(store, plan, ticket).await?),
        Target::Keys(keys) => Box::pin(take_keys(store, plan, keys, due)).await?,
    };
    if plan.verbose
        && let Continue(taken) = &taken
    {
        let waited = text::duration(taken.started.since(asked));
        for (key, holding) in &taken.named {
            print_message(&format!("got the lock {key:?} after {waited}, with the token {}", holding.token));
        }
    }
    Ok(taken)
}

async fn borrow_ticket(store: &StoreArgs, plan: &Plan, ticket: &Ticket) -> Result<Taken, Failure> {
    let locks = crate::commands::ticket::connect(store, plan.ttl, Some(plan.label.clone())).await?;
    let left = || store.context.wait_until.map(|until| until.since(locks.clock().now())).unwrap_or_default();
    let [guard, step] = store::retry(store, || locks.borrow_ticket(ticket, Some(left()))).await?;
    Ok(Taken {
        settings: plan.settings(guard.ttl(), plan.max_hold)?,
        max_hold: plan.max_hold,
        started: locks.clock().now(),
        named: vec![(guard.name().to_owned(), Holding::of(&guard))],
        guards: vec![guard, step],
        outer: environment::outer_locks(),
        job: None,
        locks,
    })
}

async fn take_keys(
    store: &StoreArgs,
    plan: &Plan,
    keys: &Keys,
    due: SystemTime,
) -> Result<ControlFlow<u8, Taken>, Failure> {
    let locks = store::connect(store, Some(plan.label.clone())).await?;
    let ttl = plan.lock(&locks, &keys.names[0]).requested_ttl()?;
    let settings = plan.settings(ttl, plan.max_hold)?;
    let mut wanted = Wanted {
        store,
        locks: &locks,
        limit: &keys.limit,
        parts: keys.names.iter().map(|key| (key.as_str(), plan.lock(&locks, key))).collect(),
        is_any: keys.is_any,
        is_quiet: plan.is_quiet(),
        outer: environment::outer_locks(),
    };
    let job = match &keys.recording {
        Some(recording) => Some((history::job(&wanted, plan, recording, due)?, recording)),
        None => None,
    };
    let own = wanted.take_own().await?;
    // Work that is done needs no lock of its own.
    if !own.is_empty()
        && let Some((job, _)) = &job
        && let Some(run) = store::retry(store, || job.done()).await?
    {
        history::report_done(&keys.names[0], &run, plan);
        return Ok(Break(0));
    }
    let own = reenter(own, &mut wanted, keys)?;
    if plan.verbose && !wanted.parts.is_empty() {
        let prefix = store.prefix.as_ref().map_or_else(String::new, |prefix| format!(" with the prefix {prefix:?}"));
        print_message(&format!("asking {} for {}{prefix}", store::url(store)?, wanted.name()));
    }
    let (guards, job, usual) = match job {
        Some((job, recording)) => match history::begin(&job, &wanted, plan, recording).await? {
            Continue(mut job) => {
                let (guard, usual) = dlocks::__private::take_lock(&mut job).unzip();
                (Vec::from_iter(guard), Some(job), usual.flatten())
            }
            Break(status) => return Ok(Break(status)),
        },
        None if wanted.parts.is_empty() => (Vec::new(), None, None),
        None => match wanted.acquire().await? {
            Acquired::Guards(guards) => (guards, None, None),
            Acquired::HeldByOthers(message) => {
                if !plan.is_quiet() {
                    messages::queue(&message);
                }
                return Ok(Break(plan.skip_code));
            }
        },
    };
    let started = locks.clock().now();
    let max_hold = usual.into_iter().chain(plan.max_hold).min();
    let settings = if usual.is_some() { plan.settings(ttl, max_hold)? } else { settings };
    let named = in_order(&keys.names, &own, &guards);
    let outer = wanted.outer;
    Ok(Continue(Taken { locks, guards, named, outer, job, settings, max_hold, started }))
}

/// Checks the wanted locks that the jobs around this command hold. Their supervisors end this command too if they lose
/// one.
fn reenter<'a>(
    mut own: Vec<(&'a str, Holding)>,
    wanted: &mut Wanted<'a>,
    keys: &Keys,
) -> Result<Vec<(&'a str, Holding)>, Failure> {
    if let Some(((key, _), option)) = own.first().zip(keys.needing_own_lock) {
        let message = format!(
            "this command already runs under the lock {key:?}; give {option} to the outer `dlock run`, or use another \
             key"
        );
        return Err(Failure::new(USAGE, message));
    }
    if keys.is_any && !own.is_empty() {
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
