//! What the programs do: random calls of the public API, which they also drop or stop polling.

use super::chance::{below, one_in, pick, up_to};
use super::model::Rule;
use super::world::{Process, World};
use crate::{Error, ErrorKind, Held, Lock, LockGuard, Mode, Moment, Result, locked};
use futures_util::FutureExt;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// The keys for exclusive and shared locks that the programs compete for.
pub(super) const KEYS: &[&str] = &["a", "b", "c"];
/// The longest `at_least`.
pub(super) const LONGEST_JOB: Duration = Duration::from_secs(8);
/// Longer than a run.
const LONG_TICKET: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Guard,
    Run,
    Job,
    Ticket,
    Permit,
    All,
    Scope,
    Election,
    Once,
    Any,
}

pub(super) const KINDS: &[Kind] = &[
    Kind::Guard,
    Kind::Run,
    Kind::Job,
    Kind::Ticket,
    Kind::Permit,
    Kind::All,
    Kind::Scope,
    Kind::Election,
    Kind::Once,
    Kind::Any,
];

/// The number of the call or of the process that a label names.
pub(super) fn number_of(label: &str) -> Option<usize> {
    label.split(' ').find_map(|word| word.parse().ok())
}

/// One task of the process in this place.
pub(super) async fn task(world: Arc<World>, slot: usize) {
    while world.clock.now() < world.busy_until {
        let process = locked(&world.processes)[slot].clone();
        let call = Call { number: world.number(), world: world.clone(), process };
        let kind = pick(&world.settings.calls);
        call.note(format_args!("begins in process {}: {kind:?}", call.process.id));
        tokio::select! {
            biased;
            () = call.process.crashed.fired() => {}
            result = call.make(kind) => call.note(format_args!("ends: {result:?}")),
        }
        world.clock.sleep(up_to(pick(&[5, 1_500, 6_000]))).await;
    }
}

/// One use of the API, from the request to the end of its locks.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) number: usize,
    pub(super) world: Arc<World>,
    pub(super) process: Process,
}

fn dropped() -> Error {
    Error::new(ErrorKind::TimedOut, "the program has stopped waiting")
}

impl Call {
    async fn make(&self, kind: Kind) -> Result<()> {
        match kind {
            Kind::Guard => {
                self.guard(if one_in(2) { self.lock(pick(KEYS)).shared() } else { self.lock(pick(KEYS)) }).await
            }
            Kind::Permit => self.guard(self.lock("permits").permits(2)).await,
            Kind::Job if one_in(2) => self.guard(self.job(pick(KEYS))).await,
            Kind::Job => self.run(self.job(pick(KEYS))).await,
            Kind::Run => self.run(self.lock(pick(KEYS))).await,
            Kind::Ticket if one_in(4) => self.pipeline().await,
            Kind::Ticket if one_in(2) => self.adopt().await,
            Kind::Ticket => {
                let lock = if one_in(8) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
                self.hand_over(self.acquire(&lock).await?).await
            }
            Kind::All => self.all().await,
            Kind::Scope if one_in(4) => self.nested().await,
            Kind::Scope => self.scope().await,
            Kind::Once => self.once().await,
            Kind::Any => self.any().await,
            Kind::Election if one_in(3) => self.lead_in_background().await,
            Kind::Election => self.lead().await,
        }
    }

    pub(super) fn note(&self, step: impl std::fmt::Display) {
        self.world.model().note(format_args!("call {} {step}", self.number));
    }

    pub(super) fn lock(&self, key: &str) -> Lock {
        let mark = pick(&["", "", "", "", "", "", "[ticket] ", "[finished] "]);
        let lock = self.process.locks.lock(key).label(format!("{mark}call {}", self.number));
        if one_in(3) { lock.wait_at_most(up_to(5_000)) } else { lock }
    }

    pub(super) fn job(&self, key: &str) -> Lock {
        self.lock(key).at_least(LONGEST_JOB.mul_f64(pick(&[0.1, 0.4, 1.0])))
    }

    pub(super) fn acquired(&self, lock: &Lock, held: &Held) {
        let mut model = self.world.model();
        model.acquired(self.number, self.process.id, lock.0.mode.unwrap(), held);
        if let Some(least) = lock.0.at_least.filter(|_| held.is_valid()) {
            model.promise(self.number, self.process.id, held.clone(), self.world.clock.now() + least, None);
        }
    }

    pub(super) async fn work(&self) {
        self.world.clock.sleep(up_to(pick(&[1, 20, 500, 3_000]))).await;
    }

    /// Usually awaits a call. Otherwise drops it after a while, or stops polling it for a while.
    pub(super) async fn impatiently<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let clock = &self.world.clock;
        let mut call = std::pin::pin!(call);
        let limit = if one_in(5) { clock.now() + up_to(pick(&[10, 100, 3_000])) } else { Moment::MAX };
        if let Some(output) = clock.timeout_at(limit, &mut call).await {
            return output;
        }
        if one_in(2) {
            return Err(dropped());
        }
        self.note("is not polled for a while");
        clock.sleep(up_to(3_000)).await;
        self.note("is polled again");
        call.await
    }

    /// Like [`impatiently`](Self::impatiently), but may also keep the future until the end of the run.
    pub(super) async fn wait<T: 'static>(&self, call: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        if !one_in(8) {
            return self.impatiently(call).await;
        }
        let mut call = Box::pin(call);
        let clock = &self.world.clock;
        let output = clock.timeout_at(clock.now() + up_to(pick(&[10, 100, 3_000])), &mut call).await;
        output.unwrap_or_else(|| {
            self.note("is kept, and never polled again");
            locked(&self.world.kept).push(call.map(drop).boxed());
            Err(dropped())
        })
    }

    async fn acquire(&self, lock: &Lock) -> Result<LockGuard> {
        let guard = match one_in(3) {
            true => self.impatiently(lock.try_acquire()).await?.ok_or_else(dropped)?,
            false => self.wait(lock.acquire()).await?,
        };
        self.acquired(lock, &guard);
        Ok(guard)
    }

    async fn guard(&self, lock: Lock) -> Result<()> {
        let guard = self.acquire(&lock).await?;
        self.work().await;
        if one_in(8) {
            guard.cancel_at_least();
            self.world.model().told(|promise| promise.call == self.number);
        }
        self.end(guard.held(), guard.release()).await
    }

    /// Awaits a release, or leaves it to the background.
    pub(super) async fn end(&self, held: Held, release: impl Future<Output = Result<()>>) -> Result<()> {
        self.note(format_args!("releases {}", held.key()));
        if one_in(3) {
            return Ok(());
        }
        let was_valid = held.lost_cause() == Some(crate::LostCause::Released) && !self.process.crashed.is_fired();
        let released = release.await;
        // After `close`, the error only says that the client has ended the hold.
        if released.as_ref().is_err_and(|error| !was_valid || error.lost_cause() != Some(crate::LostCause::Released)) {
            self.world.model().told(|promise| promise.held.token() == held.token() && promise.call == self.number);
        }
        released
    }

    /// If a body has returned while its locks were valid, its caller must get the output.
    fn check_output<T: Debug>(&self, finished: &[Held], result: &Result<T>) {
        let mut model = self.world.model();
        let was_broken = finished.iter().any(|held| model.broken.contains(&held.holder()));
        if !finished.is_empty() && !was_broken && result.is_err() {
            model.violation(Rule::CallerGetsOutput, format_args!("call {} got {result:?}", self.number));
        }
    }

    async fn run(&self, lock: Lock) -> Result<()> {
        let mut finished = None;
        let body = async |held: Held| {
            self.acquired(&lock, &held);
            self.work().await;
            self.note("has finished its body");
            finished = held.is_valid().then_some(held);
        };
        let ran = if one_in(2) { lock.try_run(body).await.map(drop) } else { lock.run(body).await };
        self.check_output(finished.as_slice(), &ran);
        ran
    }

    async fn all(&self) -> Result<()> {
        let mut parts = vec![self.lock(pick(KEYS)), self.lock(pick(KEYS)), self.lock(pick(KEYS))];
        // With this many locks, the record store gets them in bulk.
        parts.extend((0..pick(&[0, 0, 9])).map(|number| self.lock(&format!("other/{number}"))));
        let all = self.process.locks.all(parts.clone());
        let acquired = |all: &crate::AllHeld| all.iter().for_each(|(_, held)| self.acquired(&parts[0], held));
        if one_in(2) {
            let guard = match one_in(3) {
                true => self.wait(all.try_acquire()).await?.ok_or_else(dropped)?,
                false => self.wait(all.acquire()).await?,
            };
            acquired(&guard);
            self.work().await;
            return guard.release().await;
        }
        let mut finished = Vec::new();
        let body = async |held: crate::AllHeld| {
            acquired(&held);
            self.work().await;
            self.note("has finished its body");
            finished.extend(held.iter().map(|(_, one)| one.clone()).filter(|_| held.is_valid()));
        };
        let ran = all.run(body).await;
        self.check_output(&finished, &ran);
        ran
    }

    async fn any(&self) -> Result<()> {
        let first = if one_in(4) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
        let mut second = first.clone();
        second.0.key = pick(KEYS).to_owned();
        let any = self.process.locks.any([&first, &second]);
        let guard = match one_in(3) {
            true => self.wait(any.try_acquire()).await?.ok_or_else(dropped)?,
            false => self.wait(any.acquire()).await?,
        };
        self.acquired(&first, &guard);
        self.work().await;
        if one_in(6) { self.hand_over(guard).await } else { self.end(guard.held(), guard.release()).await }
    }

    async fn lead_in_background(&self) -> Result<()> {
        let lock = self.process.locks.lock(pick(KEYS));
        let election = self.process.locks.election(&lock.0.key).max_hold(Duration::from_secs(pick(&[1, 60])));
        let call = self.clone();
        let mut candidate = election.spawn(format!("call {}", self.number), move |held| {
            call.acquired(&lock, &held);
            std::future::pending()
        });
        self.impatiently(candidate.changed()).await?;
        self.work().await;
        self.impatiently(candidate.resign()).await
    }

    async fn hand_over(&self, guard: LockGuard) -> Result<()> {
        let time = if one_in(3) { Duration::from_secs(3) } else { LONG_TICKET };
        let held = guard.held();
        let until = self.world.clock.now() + time;
        self.note(format_args!("makes a ticket for {time:?}"));
        // An adopter's lock has the label of its process.
        let numbers = [self.number, self.process.id];
        locked(&self.world.cut_off).extend(numbers.map(|number| (number, self.process.clone())));
        let ticket = self.impatiently(guard.into_ticket(time)).await;
        let ticket = ticket.inspect_err(|_| self.world.model().told(|promise| promise.call == self.number))?;
        self.world.model().promise(self.number, self.process.id, held, until, Some(ticket));
        Ok(())
    }

    /// Steps, short renewals and the release of one ticket, which race each other.
    async fn pipeline(&self) -> Result<()> {
        let locks = &self.process.locks;
        let guard = self.acquire(&self.lock(pick(KEYS))).await?;
        locked(&self.world.cut_off).push((self.number, self.process.clone()));
        let ticket = guard.into_ticket(Duration::from_secs(3)).await?;
        let step = || async {
            self.work().await;
            let [guard, _step] = self.impatiently(locks.borrow_ticket(&ticket, None)).await?;
            self.world.model().borrowed(self.number, self.process.id, &guard);
            self.world.clock.timeout_at(self.world.clock.now() + up_to(8_000), guard.lost()).await;
            guard.release().await
        };
        let end = async {
            self.work().await;
            let _ = self.impatiently(locks.renew_ticket(&ticket, Duration::from_secs(1))).await;
            self.work().await;
            self.impatiently(locks.release_ticket(&ticket, None)).await
        };
        let ended = futures_util::future::join3(step(), step(), end).await;
        self.note(format_args!("has run its pipeline: {ended:?}"));
        // After `close`, the operator takes the ticket back.
        let must_repeat = |error: Error| ![ErrorKind::LeaseLost, ErrorKind::Closed].contains(&error.kind());
        while locks.release_ticket(&ticket, None).await.is_err_and(must_repeat) {
            self.world.clock.sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn adopt(&self) -> Result<()> {
        let locks = &self.process.locks;
        let newest = usize::try_from(below(3)).unwrap();
        let found = {
            let model = self.world.model();
            let tickets =
                model.promises.iter().enumerate().filter_map(|(index, one)| Some((index, one.ticket.clone()?)));
            tickets.rev().nth(newest)
        };
        let Some((index, ticket)) = found else { return Ok(()) };
        if one_in(4) {
            self.note(format_args!("renews {ticket}"));
            self.impatiently(locks.renew_ticket(&ticket, LONG_TICKET)).await?;
            self.world.model().promises[index].until = self.world.clock.now() + LONG_TICKET / 2;
            return Ok(());
        }
        self.note(format_args!("adopts {ticket}"));
        self.world.model().promises[index].is_void = true;
        let guard = self.impatiently(locks.adopt(&ticket)).await?;
        {
            let mut model = self.world.model();
            model.promises[index].adoptions += 1;
            if model.promises[index].adoptions > 1 {
                model.violation(Rule::OneAdoption, &ticket);
            }
            let call = model.promises[index].call;
            // The adopter gets the rest of `at_least`, if there is one.
            let job = model.promises.iter().position(|promise| promise.call == call && promise.ticket.is_none());
            let was_void = job.map(|job| std::mem::replace(&mut model.promises[job].is_void, true));
            model.acquired(self.number, self.process.id, Mode::Exclusive, &guard);
            job.zip(was_void).into_iter().for_each(|(job, was_void)| model.promises[job].is_void = was_void);
        }
        self.work().await;
        if one_in(3) { self.hand_over(guard).await } else { self.end(guard.held(), guard.release()).await }
    }

    async fn lead(&self) -> Result<()> {
        let lock = self.process.locks.lock(pick(KEYS));
        let election = self.process.locks.election(&lock.0.key);
        let terms = AtomicUsize::new(0);
        let has_returned = AtomicBool::new(false);
        let body = |held: Held| {
            if has_returned.swap(false, Ordering::Relaxed) {
                self.world.model().violation(Rule::BodyRunsOnce, format_args!("call {} leads again", self.number));
            }
            terms.fetch_add(1, Ordering::Relaxed);
            self.acquired(&lock, &held);
            self.work().map({
                let has_returned = &has_returned;
                move |()| has_returned.store(held.is_valid(), Ordering::Relaxed)
            })
        };
        let led = election.run(format!("call {}", self.number), body).await;
        if led.as_ref().is_err_and(|error| error.kind() != ErrorKind::Closed) && terms.load(Ordering::Relaxed) > 0 {
            self.world.model().violation(Rule::ElectionOutlastsOutages, format_args!("call {}: {led:?}", self.number));
        }
        led
    }
}
