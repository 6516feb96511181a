//! [`Call`]: one use of the API. Its caller may drop a future or stop polling it, and checks the time limits.

use super::chance::{one_in, pick, up_to};
use super::faults::{self, Fault};
use super::model::Rule;
use super::network::{Condition, LONGEST_DENIAL};
use super::progress::{Interest, Wait, WantedKey};
use super::world::{Process, World};
use crate::client::machine::{FIRST_ANSWER, GRACE};
use crate::{Clock, Error, ErrorKind, Held, Lock, LockKey, LostCause, Moment, Result, locked};
use futures_util::FutureExt;
use std::fmt::Display;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// One use of the API, from the request to the end of its locks.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) number: usize,
    pub(super) world: Arc<World>,
    pub(super) process: Process,
    pub(super) began: Moment,
    /// Until this moment, the caller has left a future alone.
    polled_from: Arc<Mutex<Moment>>,
}

pub(super) fn dropped() -> Error {
    Error::new(ErrorKind::TimedOut, "the program has stopped waiting")
}

/// Whether the programs themselves can cause this error. Other rules check that they have.
fn needs_no_fault(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::TimedOut | ErrorKind::Deadlock | ErrorKind::OutOfAttempts | ErrorKind::InvalidConfig => true,
        // Without a cause, a ticket is used up.
        ErrorKind::LeaseLost => error.lost_cause() != Some(LostCause::SessionEnded),
        // The program's own work has failed.
        _ => error.kind() == ErrorKind::Unexpected && error.backend().is_none(),
    }
}

/// Tells the audit that a call wants a lock, until this value is dropped.
struct Wanting(Call);

impl Drop for Wanting {
    fn drop(&mut self) {
        self.0.world.model().waits.remove(&self.0.number);
    }
}

impl Call {
    pub(super) fn new(world: Arc<World>, process: Process) -> Self {
        let number = world.number();
        world.model().callers.insert(number, process.id);
        Self { number, began: world.clock.now(), world, process, polled_from: Arc::new(Mutex::new(Moment::MIN)) }
    }

    /// Makes the call in a task of its process. The task ends early if the process does.
    pub(super) fn start<F: Future<Output = Result<()>> + Send + 'static>(
        self,
        name: String,
        make: impl FnOnce(Self) -> F,
    ) -> JoinHandle<()> {
        let call = Box::pin(make(self.clone()));
        self.process.host.runtime.clone().spawn(async move {
            let began = self.clock().now();
            self.note(format_args!("begins in process {}: {name}", self.process.id));
            let result = tokio::select! {
                biased;
                () = self.process.crashed.fired() => return,
                result = call => result,
            };
            self.note(format_args!("ends: {result:?}"));
            self.lose_interest();
            if self.world.is_calm_since(began) && self.has_run_since(began) {
                self.meet_if(Rule::HealthyCallSucceeds, self.world.has_had_faults());
                if result.as_ref().is_err_and(|error| !needs_no_fault(error)) {
                    self.violation(Rule::HealthyCallSucceeds, format_args!("got {result:?}"));
                }
            }
        })
    }

    /// From now until the end of this call, its process may have entries for this key.
    pub(super) fn name(&self, key: &str) {
        let key = LockKey::new(key).unwrap();
        let interest = Interest { call: self.number, process: self.process.clone(), key, until: Moment::MAX };
        self.world.model().interests.push(interest);
    }

    fn lose_interest(&self) {
        let now = self.clock().now();
        let mut model = self.world.model();
        for interest in model.interests.iter_mut().filter(|one| one.call == self.number) {
            interest.until = now;
        }
    }

    pub(super) fn label(&self) -> String {
        format!("call {}", self.number)
    }

    /// Makes another call in `process`, which this call does not wait for.
    pub(super) fn start_rival<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        process: Process,
        make: impl FnOnce(Self) -> F,
    ) {
        let rival = Self::new(self.world.clone(), process).start(format!("a rival of call {}", self.number), make);
        locked(&self.world.rivals).push(rival);
    }

    pub(super) fn clock(&self) -> &Clock {
        &self.process.host.clock
    }

    pub(super) fn note(&self, step: impl Display) {
        self.world.model().note(format_args!("call {} {step}", self.number));
    }

    pub(super) fn violation(&self, rule: Rule, what: impl Display) {
        self.world.model().violation(rule, format_args!("call {} {what}", self.number));
    }

    pub(super) fn meet_if(&self, rule: Rule, is_met: bool) {
        self.world.model().meet_if(rule, is_met);
    }

    pub(super) fn acquired(&self, lock: &Lock, held: &Held) {
        self.world.model().acquired(self, lock, held);
    }

    pub(super) async fn work(&self) {
        let longest = if one_in(12) { 12_000 } else { pick(&[1, 20, 500, 3_000]) };
        self.clock().sleep(up_to(longest)).await;
        faults::aim_at(&self.world, &self.process);
    }

    /// The work of a body, which the library must drop as soon as a lock is lost.
    pub(super) async fn work_under(&self, locks: &[Held]) {
        self.work().await;
        if locks.iter().any(|held| self.clock().now() >= held.valid_until()) {
            self.violation(Rule::LossStopsTheBody, "has finished its body without its lock");
        }
        self.note("has finished its body");
    }

    /// Whether the process has run, and has polled this call, ever since `moment`.
    pub(super) fn has_run_since(&self, moment: Moment) -> bool {
        *locked(&self.polled_from) < moment && !self.process.host.was_paused_since(moment)
    }

    fn stop_polling_until(&self, moment: Moment) {
        *locked(&self.polled_from) = moment;
        self.world.model().waits.entry(self.number).and_modify(|wait| wait.polled_from = moment);
    }

    /// Usually awaits a call. Otherwise drops it after a while, or stops polling it for a while.
    pub(super) async fn impatiently<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        faults::aim_at(&self.world, &self.process);
        let clock = self.clock();
        let mut call = pin!(call);
        let limit = if one_in(5) { clock.now() + up_to(pick(&[10, 100, 3_000])) } else { Moment::MAX };
        if let Some(output) = clock.timeout_at(limit, &mut call).await {
            return output;
        }
        if one_in(2) {
            return Err(dropped());
        }
        self.note("is not polled for a while");
        let again = clock.now() + up_to(pick(&[3_000, 3_000, 8_000]));
        self.stop_polling_until(again);
        clock.sleep_until(again).await;
        self.note("is polled again");
        call.await
    }

    /// Like [`impatiently`](Self::impatiently), but may also [`keep`](Self::keep) the future.
    pub(super) async fn wait<T: 'static>(&self, call: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        if one_in(8) { self.keep(call).await } else { self.impatiently(call).await }
    }

    /// Polls a call for a while. If it has not ended by then, keeps its future until the end of the run.
    pub(super) async fn keep<T: 'static>(&self, call: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        let mut call = Box::pin(call);
        let clock = self.clock();
        let output = clock.timeout_at(clock.now() + up_to(pick(&[10, 100, 3_000])), &mut call).await;
        output.unwrap_or_else(|| {
            self.note("is kept, and never polled again");
            let mut model = self.world.model();
            model.waits.remove(&self.number);
            // No call has the number zero, so these never end.
            model.interests.iter_mut().filter(|one| one.call == self.number).for_each(|one| one.call = 0);
            drop(model);
            locked(&self.world.kept).push(call.map(drop).boxed());
            Err(dropped())
        })
    }

    /// The call must end within `longest`, whatever the store does.
    pub(super) fn within<F: Future>(&self, longest: Duration, call: F) -> impl Future<Output = F::Output> + use<F> {
        let this = self.clone();
        async move {
            let began = this.clock().now();
            let output = call.await;
            let took = this.clock().now().since(began);
            if took > longest && this.has_run_since(began) {
                this.violation(Rule::CallEndsAtItsLimit, format_args!("took {took:?} instead of {longest:?}"));
            }
            output
        }
    }

    /// The time for this many requests in a row, none of which gets a reply.
    pub(super) fn requests(&self, count: u32) -> Duration {
        self.world.settings.op_timeout * count + FIRST_ANSWER
    }

    /// The call must keep to the shortest `wait_at_most` of `locks`, neither giving up early nor going on for more than
    /// `slack`.
    pub(super) fn limited<T, F: Future<Output = Result<T>>>(
        &self,
        locks: &[&Lock],
        slack: Duration,
        call: F,
    ) -> impl Future<Output = Result<T>> + use<T, F> {
        let this = self.clone();
        let limit = locks.iter().filter_map(|lock| lock.0.wait_at_most).min().unwrap_or(Duration::MAX);
        async move {
            let began = this.clock().now();
            let result = this.within(limit.max(FIRST_ANSWER).saturating_add(slack + FIRST_ANSWER + GRACE), call).await;
            let took = this.clock().now().since(began);
            let is_timed_out = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
            this.meet_if(Rule::CallEndsAtItsLimit, is_timed_out);
            if took < limit && is_timed_out {
                this.violation(Rule::CallEndsAtItsLimit, format_args!("gave up after {took:?} of {limit:?}"));
            }
            result
        }
    }

    /// A [`limited`](Self::limited) call that must get one of `locks` soon after it is free.
    pub(super) fn waiting<const N: usize, T, F: Future<Output = Result<T>>>(
        &self,
        locks: [&Lock; N],
        slack: Duration,
        call: F,
    ) -> impl Future<Output = Result<T>> + use<N, T, F> {
        let wanting = self.want(&locks);
        let call = self.limited(&locks, slack, call);
        let limit = locks.iter().filter_map(|lock| lock.0.wait_at_most).min().unwrap_or(Duration::MAX);
        async move {
            let this = &wanting.0;
            let began = this.clock().now();
            let result = call.await;
            this.check_patience(began..began + limit, result.as_ref().err());
            result
        }
    }

    /// A call that has had the time to join its queue must outlast a short refusal, unless its `wait` is over.
    fn check_patience(&self, wait: Range<Moment>, error: Option<&Error>) {
        let now = self.clock().now();
        let trouble = |time| self.process.host.trouble_within(time, Duration::from_secs(1));
        // A request for the client's session, which an earlier fault has swallowed, keeps the call from its queue.
        let aftermath = self.world.settings.op_timeout;
        let must_go_on = self.world.settings.faults.contains(&Fault::Link(Condition::Denying))
            && self.process.host.trouble_within(wait.start..wait.start + FIRST_ANSWER, aftermath).is_zero()
            && trouble(wait.start..now) <= LONGEST_DENIAL + Duration::from_secs(1)
            && now < wait.end
            && self.has_run_since(wait.start);
        self.meet_if(Rule::WaiterOutlastsRefusals, must_go_on && !trouble(wait.start..now).is_zero());
        if must_go_on && error.is_some_and(|error| error.kind() == ErrorKind::Unauthorized) {
            self.violation(Rule::WaiterOutlastsRefusals, format_args!("got {error:?}"));
        }
    }

    /// A call that does not wait. It may only be refused if each of `locks` is in use.
    pub(super) fn trying<const N: usize, T, F: Future<Output = Result<Option<T>>>>(
        &self,
        locks: [&Lock; N],
        call: F,
    ) -> impl Future<Output = Result<T>> + use<N, T, F> {
        let wanting = self.want(&locks);
        let call = self.within(self.requests(3 * u32::try_from(N).unwrap()), call);
        async move {
            let this = &wanting.0;
            call.await?.ok_or_else(|| {
                let is_unused = |wanted: &WantedKey| !wanted.was_used && !this.world.has_entries(&wanted.key);
                if this.world.model().waits[&this.number].keys.iter().any(is_unused) {
                    this.violation(Rule::FreeLockIsGranted, "was refused a lock that nobody has used");
                }
                dropped()
            })
        }
    }

    fn want(&self, locks: &[&Lock]) -> Wanting {
        let now = self.clock().now();
        let wanted = |lock: &&Lock| {
            let key = LockKey::new(&lock.0.key).unwrap();
            self.name(key.as_str());
            let mut model = self.world.model();
            let is_held = model.holds.iter().any(|hold| *hold.held.key() == key);
            model.meet_if(Rule::OneHolder, is_held);
            let is_promised = model.promises.iter().any(|promise| *promise.held.key() == key && now < promise.until);
            model.meet_if(Rule::JobStaysForItsTime, is_promised && !is_held);
            WantedKey {
                was_used: self.world.has_entries(&key),
                key,
                blocked_at: now,
                is_blocked: false,
                is_distrusted: false,
            }
        };
        let keys = locks.iter().map(wanted).collect();
        let wait = Wait { process: self.process.clone(), label: self.label(), keys, polled_from: now };
        self.world.model().waits.insert(self.number, wait);
        Wanting(self.clone())
    }
}
