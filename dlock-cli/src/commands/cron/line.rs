//! [`Line`]: one run of a line's command, under the supervisor of `dlock run`.

use crate::cli::StoreArgs;
use crate::crontab::CronJob;
use crate::environment::{self, Holding};
use crate::exit::{Failure, LOST, SIGNAL};
use crate::supervisor::{Event, Leash, Settings, SupervisedCommand};
use crate::{messages, text};
use dlocks::internal::{End, next_time};
use dlocks::{Held, Locks, LostCause, Moment};
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// The present runs. Each holds a receiver of the last signal that they must get.
#[derive(Clone, Default)]
pub(super) struct Runs(watch::Sender<Option<i32>>);

impl Runs {
    pub(super) fn join(&self) -> watch::Receiver<Option<i32>> {
        self.0.subscribe()
    }

    pub(super) fn count(&self) -> usize {
        self.0.receiver_count()
    }

    pub(super) fn signal(&self, number: i32) {
        self.0.send_replace(Some(number));
    }

    pub(super) async fn ended(&self) {
        self.0.closed().await;
    }
}

pub(super) struct Line {
    pub(super) job: Arc<CronJob>,
    pub(super) locks: Locks,
    pub(super) store: Arc<StoreArgs>,
    pub(super) held: Held,
}

impl Line {
    /// Only the command's own status is a success or a failure. Whatever else ends it, another replica may run it again.
    pub(super) async fn run(self, signals: watch::Receiver<Option<i32>>) -> End {
        let started = self.locks.clock().now();
        self.log(
            &self.held.scheduled_at().map_or("started".to_owned(), |at| format!("started for {}", text::time(at))),
        );
        let ended = self.supervise(signals).await;
        let took = text::duration(self.locks.clock().now().since(started));
        match ended {
            Ok(0) => {
                self.log(&format!("succeeded after {took}"));
                End::Succeeded
            }
            Ok(status) => {
                let detail = format!("exit status {status}");
                self.log(&format!("failed with {detail} after {took}"));
                End::Failed { log: detail.clone(), detail }
            }
            Err(failure) => {
                self.log(&format!("interrupted after {took}: {}", failure.message));
                End::Interrupted
            }
        }
    }

    fn log(&self, message: &str) {
        messages::queue(&format!("{}: {message}", self.job.key));
    }

    /// Returns the command's exit status, when all that it has started has ended.
    async fn supervise(&self, mut signals: watch::Receiver<Option<i32>>) -> Result<u8, Failure> {
        let held = &self.held;
        let clock = self.locks.clock();
        let settings = Settings { linger: Duration::MAX, signal_all: true, ..Settings::for_hold_of(held.ttl()) };
        let mut valid_until = held.valid_until();
        while valid_until.since(clock.now()) < settings.time_to_start() {
            tokio::select! {
                biased;
                cause = held.lost() => return Err(lost(cause)),
                renewed = held.renewed(valid_until) => valid_until = renewed,
            }
        }
        if signals.borrow().is_some() {
            return Err(shut_down());
        }
        let words = [self.job.variables.shell(), OsStr::new("-c"), &self.job.command].map(OsStr::to_owned);
        let lock_keeper = self.locks.backend().liveness_fd();
        let mut command =
            SupervisedCommand::start_unattended(&words, &self.variables(), valid_until, settings, lock_keeper)?;

        let mut interruption = None;
        let mut leash = Leash::new(settings, valid_until);
        let mut overrun_at = self.next_time();
        let ended = loop {
            tokio::select! {
                biased;
                event = command.next_event() => match event? {
                    Event::Ready => command.proceed().await?,
                    Event::Exited(_) => {}
                    ended => break ended,
                },
                cause = held.lost(), if leash.is_intact() => {
                    interruption = Some(lost(cause));
                    leash.end(&mut command, cause, clock.now()).await;
                }
                renewed = held.renewed(leash.valid_until), if leash.is_intact() => leash.extend(&mut command, renewed).await,
                () = clock.sleep_until(leash.kill_at) => {
                    interruption.get_or_insert_with(|| lost(LostCause::Expired));
                    leash.kill(&mut command, clock.now());
                }
                Ok(()) = signals.changed() => {
                    interruption.get_or_insert_with(shut_down);
                    let number = *signals.borrow();
                    command.signal(number.unwrap_or_default(), 1).await;
                }
                () = clock.sleep_until(overrun_at) => {
                    overrun_at = Moment::MAX;
                    self.log("warning: this run has reached the job's next time; the next run starts when it has ended");
                }
            }
        };
        match (ended, interruption) {
            (_, Some(failure)) => Err(failure),
            _ if command.was_signalled_directly() => Err(shut_down()),
            (Event::NotExecuted(status), None) if status > SIGNAL => Err(shut_down()),
            (Event::Ended(status) | Event::NotExecuted(status), None) => Ok(status),
            _ => Err(lost(LostCause::Expired)),
        }
    }

    fn next_time(&self) -> Moment {
        let now = SystemTime::now();
        let next = self.job.schedules.iter().filter_map(|schedule| next_time(schedule, now).ok()).min();
        next.map_or(Moment::MAX, |next| self.locks.clock().now() + next.duration_since(now).unwrap_or_default())
    }

    fn variables(&self) -> Vec<(&str, Option<OsString>)> {
        let of_file = self.job.variables.iter().chain([("SHELL", self.job.variables.shell())]);
        let named = [(self.job.key.clone(), Holding::of(&self.held))];
        // The token of a lock in memory would mislead a resource.
        let of_lock = (!self.job.is_local()).then(|| environment::for_command(&self.store, &named, &[]));
        let of_run = of_lock.into_iter().flatten().chain([environment::scheduled_at(&self.held)]);
        let of_run = of_run.map(|(name, value)| (name, value.map(OsString::from)));
        of_file.map(|(name, value)| (name, Some(value.to_owned()))).chain(of_run).collect()
    }
}

fn lost(cause: LostCause) -> Failure {
    Failure::new(LOST, format!("the lock was lost: {cause}"))
}

fn shut_down() -> Failure {
    Failure::new(LOST, "a signal has ended the command")
}
