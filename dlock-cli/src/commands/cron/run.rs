//! [`Run`]: one run of a line's command, under the supervisor of `dlock run`.

use super::output;
use crate::cli::StoreArgs;
use crate::crontab::CronJob;
use crate::environment::{self, Holding};
use crate::exit::{Failure, LOST, SIGNAL};
use crate::supervisor::{
    Escaped, Leases, Leash, Linger, Output, Settings, Step, SupervisedCommand, Termination, why_lost,
};
use crate::{messages, text};
use dlocks::__private::record_result;
use dlocks::__private::{End, next_time};
use dlocks::{Held, Job, Locks, LostCause, Moment};
use std::ffi::{OsStr, OsString};
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;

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

pub(super) struct Run {
    pub(super) job: Arc<CronJob>,
    pub(super) locks: Locks,
    pub(super) store: Arc<StoreArgs>,
    /// With `overlap`, this lock is released when the run starts.
    pub(super) held: Held,
    pub(super) tags_output: bool,
    pub(super) logged: Arc<Logged>,
    /// A shutdown waits until this receiver of [`Runs`] is dropped.
    pub(super) signals: watch::Receiver<Option<i32>>,
}

/// The messages that only one run of an entry logs.
pub(super) struct Logged {
    escaped: Once,
    lingering: Once,
}

impl Logged {
    pub(super) fn nothing() -> Self {
        Self { escaped: Once::new(), lingering: Once::new() }
    }
}

/// The end of a run that nothing has interrupted.
enum Outcome {
    Status(u8),
    TimedOut,
}

impl Run {
    /// Only the command's own status and its timeout are a success or a failure. Whatever else ends it, another replica
    /// may run it again.
    pub(super) async fn carry_out(&mut self) -> End {
        let started = self.locks.clock().now();
        match self.held.scheduled_at() {
            Some(time) => log(&self.job, &format!("started for {}", text::time(time))),
            None => log(&self.job, "started"),
        }
        let ended = self.supervise_with_output().await;
        let mut took = text::duration(self.locks.clock().now().since(started));
        // Overlapping runs end in any order.
        if self.job.options.may_overlap
            && let Some(time) = self.held.scheduled_at()
        {
            took = format!("{took}, for {}", text::time(time));
        }
        let detail = match ended {
            Ok(Outcome::Status(0)) => {
                log(&self.job, &format!("succeeded after {took}"));
                return End::Succeeded;
            }
            Ok(Outcome::Status(status)) => format!("exit status {status}"),
            Ok(Outcome::TimedOut) => {
                format!("timeout of {}", text::duration(self.job.options.timeout.unwrap_or_default()))
            }
            Err(failure) => {
                log(&self.job, &format!("interrupted after {took}: {}", failure.message));
                return End::Interrupted;
            }
        };
        log(&self.job, &format!("failed with {detail} after {took}"));
        End::Failed { log: detail.clone(), detail }
    }

    /// Carries out a run whose start is already recorded as its success, and then adds the result to `job`'s history.
    pub(super) async fn carry_out_overlapping(mut self, job: Job, permit: Option<OwnedSemaphorePermit>) {
        let started = SystemTime::now();
        let began = self.locks.clock().now();
        let end = self.carry_out().await;
        drop(permit);
        let took = self.locks.clock().now().since(began);
        if let Err(error) = Box::pin(record_result(&job, &self.held, started, took, end)).await {
            log(&self.job, &format!("warning: only this log has the run's result: {}", error.chain()));
        }
    }

    async fn supervise_with_output(&mut self) -> Result<Outcome, Failure> {
        if !self.tags_output {
            return self.supervise(Output::inherited()).await;
        }
        let (output, copying) = output::tagged(&self.job.key)?;
        let ended = self.supervise(output).await;
        copying.finish().await;
        ended
    }

    /// Returns when the command and its background work have ended.
    async fn supervise(&mut self, output: Output) -> Result<Outcome, Failure> {
        let mut leash = self.start(output).await?;
        // Dropping the set ends its task.
        let mut warnings = JoinSet::new();
        if !self.job.options.may_overlap
            && let Some(time) = self.held.scheduled_at()
        {
            warnings.spawn(warn_of_blocked_times(self.job.clone(), time));
        }
        let mut was_signalled = false;
        // Whether work was left before the first signal.
        let mut has_work = true;
        let termination = loop {
            match leash.next(self.next_signal()).await? {
                Step::Caller(number) => {
                    was_signalled = true;
                    leash.command.signal(number, 1).await;
                }
                Step::WorkLeft(is_left) if !was_signalled && !leash.command.was_signalled_directly() => {
                    has_work = is_left;
                }
                Step::WorkLeft(_) | Step::Exited(_) => {}
                Step::Lingering(names) => self.report_lingering(&names),
                Step::Ended(termination) => break termination,
            }
        };
        was_signalled |= leash.command.was_signalled_directly();
        let termination = match termination {
            Termination::Finished(_) if !was_signalled && !self.job.options.may_overlap => self
                .wait_for_escaped(&mut leash)
                .await
                .map_or_else(|cause| Termination::Lost(Some(cause)), |()| termination),
            _ => termination,
        };
        self.warn_in_background(std::mem::take(&mut leash.command.escaped));
        match termination {
            Termination::Lost(cause) => Err(self.lost(cause.unwrap_or(LostCause::Expired))),
            Termination::TimedOut => Ok(Outcome::TimedOut),
            _ if was_signalled && has_work => Err(shut_down()),
            Termination::NotExecuted(status) if status > SIGNAL => Err(shut_down()),
            Termination::Finished(status) | Termination::NotExecuted(status) => Ok(Outcome::Status(status)),
        }
    }

    /// A signal ends only this wait. It interrupts nothing, because these workers get no signal.
    async fn wait_for_escaped(&mut self, leash: &mut Leash) -> Result<(), LostCause> {
        let job = self.job.clone();
        // As for the rest of a run, the command's status does not matter, because no standby waits for it.
        let linger = Linger::usual().after(true);
        tokio::select! {
            biased;
            waited = leash.wait_for_escaped(linger, |message| log(&job, message)) => waited,
            _ = self.next_signal() => Ok(()),
        }
    }

    fn lost(&self, cause: LostCause) -> Failure {
        Failure::new(LOST, format!("the lock was lost: {}", why_lost(&self.locks, self.held.key(), cause)))
    }

    fn report_lingering(&self, names: &str) {
        let fact = format!("the command has exited, but these processes keep its run open: {names}");
        if self.job.options.may_overlap {
            // Such processes delay no other run, and a scheduler such as Laravel's starts them every minute.
            let note = format!("{fact}; later runs still start, but a shutdown waits for these processes");
            self.logged.lingering.call_once(|| log(&self.job, &note));
            return;
        }
        let warning = format!(
            "warning: {fact}; if they are work, `wait` for them; if they are daemons, start them with `setsid -f`; if \
             a watchdog has left them, replace it with `# dlock: timeout=DURATION`"
        );
        log(&self.job, &warning);
    }

    fn warn_in_background(&self, escaped: Escaped) {
        let job = self.job.clone();
        let logged = self.logged.clone();
        tokio::spawn(async move {
            if !logged.escaped.is_completed()
                && let Some(warning) = escaped.warning().await
            {
                logged.escaped.call_once(|| log(&job, &warning));
            }
        });
    }

    async fn start(&self, output: Output) -> Result<Leash, Failure> {
        let linger = Linger::exactly(Duration::MAX);
        let settings = Settings { linger, signal_all: true, ..Settings::for_hold_of(self.held.ttl()) };
        let mut leases = Leases { clock: self.locks.clock().clone(), held: Vec::new(), limit: Moment::MAX };
        let mut lock_keeper = None;
        if !self.job.options.may_overlap {
            leases.held.push(self.held.clone());
            lock_keeper = self.locks.backend().liveness_fd();
        }
        let deadline = leases.first_deadline(settings).await.map_err(|cause| self.lost(cause))?;
        if self.signals.borrow().is_some() {
            return Err(shut_down());
        }
        let words = [self.job.variables.shell(), OsStr::new("-c"), &self.job.command].map(OsStr::to_owned);
        let command =
            SupervisedCommand::start_unattended(&words, &self.variables(), output, deadline, settings, lock_keeper)?;
        let mut leash = Leash::new(command, leases, settings, deadline);
        if let Some(timeout) = self.job.options.timeout {
            leash.set_timeout(timeout);
        }
        Ok(leash)
    }

    /// Cancel-safe.
    async fn next_signal(&mut self) -> i32 {
        if self.signals.changed().await.is_err() {
            return std::future::pending().await;
        }
        self.signals.borrow().unwrap_or_default()
    }

    fn variables(&self) -> Vec<(&str, Option<OsString>)> {
        let of_file = self.job.variables.iter().chain([("SHELL", self.job.variables.shell())]);
        let mut of_run = vec![environment::scheduled_at(&self.held)];
        // The token of a lock that is in memory or released would mislead a resource.
        if !self.job.is_local() && !self.job.options.may_overlap {
            let named = [(self.job.key.clone(), Holding::of(&self.held))];
            of_run.extend(environment::for_command(&self.store, &named, &[]));
        }
        let of_run = of_run.into_iter().map(|(name, value)| (name, value.map(OsString::from)));
        of_file.map(|(name, value)| (name, Some(value.to_owned()))).chain(of_run).collect()
    }
}

/// The message has the line's number, because generated lines have keys that look alike.
pub(super) fn log(job: &CronJob, message: &str) {
    messages::queue(&format!("{}: {message} (line {})", job.key, job.line));
}

/// Logs each later time that can't start while the run for `scheduled_at` holds the lock.
async fn warn_of_blocked_times(job: Arc<CronJob>, scheduled_at: SystemTime) {
    const ADVICE: &str = "`# dlock: overlap` lets runs overlap, and `# dlock: timeout=DURATION` ends a long run";
    let time_after = |time| job.schedules.iter().filter_map(|schedule| next_time(schedule, time).ok()).min();
    let Some(mut blocked) = time_after(scheduled_at) else { return };
    tokio::time::sleep(time_until(blocked)).await;
    log(
        &job,
        &format!("warning: this run has reached the job's next scheduled time, so the next run must wait; {ADVICE}"),
    );
    // If the clock has jumped ahead, the times in between get no message.
    while let Some(next) = time_after(blocked.max(SystemTime::now())) {
        let period = next.duration_since(blocked).unwrap_or_default();
        let lost_at = blocked + period.min(job.options.late.unwrap_or(Duration::MAX));
        tokio::time::sleep(time_until(lost_at)).await;
        log(
            &job,
            &format!(
                "warning: the run for {} is skipped, because an earlier run is still in progress; {ADVICE}",
                text::time(blocked)
            ),
        );
        blocked = next;
    }
}

pub(super) fn time_until(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::now()).unwrap_or_default()
}

fn shut_down() -> Failure {
    Failure::new(LOST, "a signal has ended the command")
}
