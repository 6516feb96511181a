//! `dlock run`: runs a command under a lock.

mod acquire;
mod hold;

use crate::cli::{RunArgs, StoreArgs};
use crate::exit::{self, Failure, LOST, USAGE, print_message};
use crate::signals::Signals;
use crate::supervisor::{self, Settings};
use crate::{messages, store, text};
use acquire::Acquired;
use dlocks::{Clock, ErrorKind, Lock, LockGuard, Locks, LostCause, Moment};
use hold::{Hold, Outcome};
use std::process::ExitCode;
use std::time::Duration;

/// The default for `--grace`, unless the TTL or `--max-hold` is short.
const DEFAULT_GRACE: Duration = Duration::from_secs(5);
/// How long before the lease's deadline the job gets SIGKILL, unless the TTL or `--max-hold` is short. Timers fire late, and a process
/// takes time to die.
const KILL_MARGIN: Duration = Duration::from_millis(100);
/// The time limit for releasing the lock after an error or a termination signal.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) async fn run(store: &StoreArgs, args: RunArgs) -> Result<ExitCode, Failure> {
    supervisor::check_system()?;
    let mut signals = Signals::new()?;
    supervisor::reap_orphans()?;
    messages::print_library_events(args.verbose);
    let status = run_under_lock(store, &args, &mut signals).await;
    messages::flush().await;
    if status.is_ok() {
        signals.die_if_interrupted();
    }
    status.map(ExitCode::from)
}

async fn run_under_lock(store: &StoreArgs, args: &RunArgs, signals: &mut Signals) -> Result<u8, Failure> {
    warn(store, args)?;
    let clock = Clock::system();
    let asked = clock.now();
    let label_of_url = crate::store::given_url(store)?.and_then(|url| url.param("label").map(str::to_owned));
    let label = args.label.clone().or(label_of_url).unwrap_or_else(|| acquire::default_label(args));
    let wait_until = args.wait.map(|limit| asked + limit);
    let locks = tokio::select! {
        locks = acquire::connect(store, &label, wait_until) => locks?,
        number = signals.next() => return Ok(exit::of_signal(number)),
    };
    let mut lock = acquire::lock(&locks, args, wait_until);
    let parked_for = args.at_least.filter(|_| args.exit_early && locks.backend().can_park());
    if let Some(least) = parked_for {
        lock = lock.at_least(least);
    }
    let settings = settings(&lock, args)?;
    if args.verbose {
        let prefix = store.prefix.as_ref().map_or_else(String::new, |prefix| format!(" with the prefix {prefix:?}"));
        print_message(&format!("asking {} for the lock {:?}{prefix}", store::url(store)?, args.key));
    }
    let acquired = tokio::select! {
        acquired = acquire::acquire(&locks, &lock, store, args) => acquired,
        number = signals.next() => {
            // Closing the client removes its entry from the lock's queue.
            finish(signals, locks.close()).await;
            return Ok(exit::of_signal(number));
        }
    };
    let guard = match acquired {
        Ok(Acquired::Guard(guard)) => guard,
        Ok(Acquired::HeldByOthers(message)) => {
            finish(signals, locks.close()).await;
            if args.skip_code != 0 || args.verbose {
                print_message(&message);
            }
            return Ok(args.skip_code);
        }
        Err(failure) => {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, locks.close()).await;
            return Err(failure);
        }
    };
    let started = clock.now();
    if args.verbose {
        let waited = text::duration(started.since(asked));
        print_message(&format!("got the lock {:?} after {waited}, with the token {}", args.key, guard.token()));
    }
    let hold = Hold { locks: &locks, guard: &guard, store, args, settings, started };
    let Outcome { status, has_started, was_told_to_end } = match hold.run_command(signals).await {
        Ok(outcome) => outcome,
        Err(failure) => {
            guard.cancel_at_least();
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, guard.release()).await;
            return Err(failure);
        }
    };
    // Release the lock at once if the command did not start, or if a termination signal has arrived.
    let keeps = has_started && !was_told_to_end && (status == 0 || !args.release_on_failure);
    if !keeps {
        guard.cancel_at_least();
    }
    let least = args.at_least.filter(|least| clock.now() < started + *least);
    if least.is_some() && was_told_to_end && status == 0 {
        messages::queue(&format!(
            "a signal has ended --at-least for the lock {:?}, so the job may run again",
            args.key
        ));
    }
    let least = least.filter(|_| keeps);
    let kept_until = least.filter(|_| parked_for.is_some()).map(|least| started + least);
    if let Some(least) = least.filter(|_| parked_for.is_none()) {
        if args.verbose {
            let left = text::duration((started + least).since(clock.now()));
            messages::queue(&format!("keeping the lock for another {left} because of --at-least"));
        }
        tokio::select! {
            () = clock.sleep_until(started + least) => {}
            () = signals.terminated() => {}
            cause = guard.lost() => {
                messages::queue(&format!("the lock {:?} was lost after the command had ended: {cause}", args.key));
                let close = async {
                    let _ = guard.release().await;
                    let _ = locks.close().await;
                };
                let _ = tokio::time::timeout(RELEASE_TIMEOUT, close).await;
                return Ok(status);
            }
        }
    }
    release(&locks, guard, args, kept_until, signals).await.map(|()| status)
}

/// Warns about options that can't do what the user evidently wants.
fn warn(store: &StoreArgs, args: &RunArgs) -> Result<(), Failure> {
    store::note_private_store(store)?;
    if args
        .at_least
        .is_some_and(|least| !least.is_zero() && !args.try_once && args.wait.is_none_or(|wait| wait >= least))
    {
        print_message(
            "with --at-least but without --try, every machine waits for its turn and then runs the command; add --try to run it once",
        );
    }
    Ok(())
}

/// Releases the lock after the job has ended, or leaves it in the store until `kept_until`. Fails only if the lock turns out to be lost.
async fn release(
    locks: &Locks,
    guard: LockGuard,
    args: &RunArgs,
    kept_until: Option<Moment>,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let key = &args.key;
    let release = async {
        let released = guard.release().await;
        if released.is_ok() {
            // Closing the client also ends its sessions in etcd and ZooKeeper.
            let _ = locks.close().await;
        }
        released
    };
    match finish(signals, release).await {
        None => messages::queue(&format!("the lock {key:?} could not be released in time; it is free after its TTL")),
        Some(Err(error)) if error.kind() == ErrorKind::LeaseLost => {
            return Err(lost(key, error.lost_cause().unwrap_or(LostCause::Expired)));
        }
        // The command finished while the lock was held, so a failed release does not change the exit status. The library has already
        // warned about a lock that it could not keep.
        Some(Err(_)) if kept_until.is_some() => {}
        Some(Err(error)) => messages::queue(&format!("{}; the lock is free after its TTL", error.chain())),
        Some(Ok(())) if args.verbose => messages::queue(&match kept_until {
            Some(until) => format!(
                "the store keeps the lock {key:?} for another {}",
                text::duration(until.since(locks.clock().now()))
            ),
            None => format!("released the lock {key:?}"),
        }),
        Some(Ok(())) => {}
    }
    Ok(())
}

/// Waits for `work` to finish. After a termination signal, waits at most [`RELEASE_TIMEOUT`].
async fn finish<T>(signals: &mut Signals, work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        biased;
        output = &mut work => return Some(output),
        () = signals.terminated() => {}
    }
    tokio::time::timeout(RELEASE_TIMEOUT, work).await.ok()
}

/// Checks `--grace`, `--max-hold` and `--at-least`, and returns the supervisor's settings.
fn settings(lock: &Lock, args: &RunArgs) -> Result<Settings, Failure> {
    if args.max_hold.is_some_and(|limit| limit.is_zero()) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than 0s"));
    }
    if args.max_hold.is_some_and(|limit| args.at_least.is_some_and(|least| least >= limit)) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than --at-least"));
    }
    let ttl = lock.requested_ttl()?;
    let longest = args.max_hold.map_or(ttl, |limit| limit.min(ttl));
    let limit = longest / 3;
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
        None => limit.min(DEFAULT_GRACE),
    };
    Ok(Settings { grace, margin: KILL_MARGIN.min(longest / 20), linger: args.linger, signal_all: args.signal_all })
}

fn lost(key: &str, cause: LostCause) -> Failure {
    Failure::new(LOST, format!("the lock {key:?} was lost: {cause}"))
}
