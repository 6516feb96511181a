//! Checks how the options of `dlock run` meet each other, and turns them into settings.

use crate::cli::{RunArgs, StoreArgs};
use crate::exit::{Failure, USAGE, print_message};
use crate::supervisor::Settings;
use crate::{store, text};
use dlocks::{Lock, Locks, Ticket};
use std::time::Duration;

/// Refuses or warns about options that can't do what the user evidently wants.
pub(super) fn check(args: &RunArgs) -> Result<(), Failure> {
    if args.max_hold.is_some_and(|limit| limit.is_zero()) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than 0s"));
    }
    if args.max_hold.is_some_and(|limit| args.at_least.is_some_and(|least| least >= limit)) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than --at-least"));
    }
    let outwaits = |least: Duration| !args.limit.try_once && args.limit.wait.is_none_or(|wait| wait >= least);
    if !args.any && args.at_least.is_some_and(|least| !least.is_zero() && outwaits(least)) {
        print_message(
            "with --at-least but without --try, every machine waits for its turn and then runs the command; add --try to run it once",
        );
    }
    Ok(())
}

/// The first option that works only if this command takes and releases the lock itself.
pub(super) fn needing_own_lock(args: &RunArgs) -> Option<&'static str> {
    first_given([
        (args.at_least.is_some(), "--at-least"),
        (args.job.once_per.is_some(), "--once-per"),
        (args.job.once_for.is_some(), "--once-for"),
        (args.job.history, "--history"),
    ])
}

pub(super) fn check_for_ticket(args: &RunArgs) -> Result<(), Failure> {
    let of_the_holder = [(args.shared, "--shared"), (args.permits.is_some(), "--permits")];
    if let Some(option) = first_given(of_the_holder).or(needing_own_lock(args)) {
        let message = format!("{option} has no meaning with a ticket, whose lock is already held; leave it out");
        return Err(Failure::new(USAGE, message));
    }
    if args.ttl.is_some_and(|ttl| ttl > Ticket::STEP_TTL) {
        let longest = text::duration(Ticket::STEP_TTL);
        let message = format!(
            "with a ticket, --ttl is at most {longest}; `dlock renew TICKET --for DURATION` gives the ticket more time"
        );
        return Err(Failure::new(USAGE, message));
    }
    args.ttl.map(dlocks::Ttl::new).transpose().map(drop).map_err(Failure::usage)
}

fn first_given(options: impl IntoIterator<Item = (bool, &'static str)>) -> Option<&'static str> {
    options.into_iter().find_map(|(is_given, option)| is_given.then_some(option))
}

pub(super) fn label(store: &StoreArgs, args: &RunArgs) -> Result<String, Failure> {
    let of_url = store::url(store)?.param("label").map(str::to_owned);
    Ok(args.label.clone().or(of_url).unwrap_or_else(|| default_label(args)))
}

/// The label does not contain the command's arguments, because they may be secret.
fn default_label(args: &RunArgs) -> String {
    let host = rustix::system::uname();
    let command = args.command();
    let program = command.first().map(std::path::Path::new).and_then(std::path::Path::file_name).unwrap_or_default();
    // Neither does it contain a whole command line that was quoted by mistake.
    let program = program.to_string_lossy();
    let program = program.split([' ', '=']).next().unwrap_or_default();
    format!("{} pid {} {program}", host.nodename().to_string_lossy(), std::process::id())
}

/// The time of `--at-least`, if the store keeps the lock after the job. It then shows a finished job, and no holder.
pub(super) fn parked_for(locks: &Locks, args: &RunArgs) -> Option<Duration> {
    let fits = |least: Duration| !args.shared && args.permits.is_none() && least <= locks.capabilities().ttl.max;
    args.at_least.filter(|least| locks.backend().can_park() && (args.exit_early || fits(*least)))
}

pub(super) fn lock(locks: &Locks, key: &str, args: &RunArgs, max_hold: Option<Duration>) -> Lock {
    let mut lock = locks.lock(key);
    if args.shared {
        lock = lock.shared();
    }
    if let Some(limit) = args.permits {
        lock = lock.permits(limit);
    }
    if let Some(ttl) = args.ttl {
        lock = lock.ttl(ttl);
    }
    if let Some(limit) = max_hold {
        lock = lock.max_hold(limit);
    }
    if let Some(least) = parked_for(locks, args) {
        lock = lock.at_least(least);
    }
    lock
}

/// Checks `--grace`, and returns the supervisor's settings.
pub(super) fn settings(ttl: Duration, max_hold: Option<Duration>, args: &RunArgs) -> Result<Settings, Failure> {
    let longest = max_hold.map_or(ttl, |limit| limit.min(ttl));
    let limit = longest / 3;
    let usual = Settings::for_hold_of(longest);
    let grace = match args.grace {
        Some(grace) if grace > limit => {
            let option = if longest < ttl { "--max-hold" } else { "the TTL" };
            let grace = text::duration(grace);
            let limit = text::duration(limit);
            let message = format!(
                "--grace {grace} is more than a third of {option}; write at most {limit}, or a longer --ttl or --max-hold"
            );
            return Err(Failure::new(USAGE, message));
        }
        Some(grace) => grace,
        None => usual.grace,
    };
    Ok(Settings { grace, linger: args.linger, signal_all: args.signal_all, ..usual })
}
