//! What the programs do: random calls of the public API. This file has those for plain locks.

use super::call::{Call, dropped};
use super::chance::{one_in, pick, up_to};
use super::faults;
use super::model::Rule;
use super::world::World;
use crate::{AllHeld, Held, Lock, LockGuard, LostCause, Mode, Result, locked};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// The keys for exclusive and shared locks that the programs compete for.
pub(super) const KEYS: &[&str] = &["a", "b", "c"];
/// The longest `at_least`.
pub(super) const LONGEST_JOB: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Guard,
    Run,
    LooseWork,
    Job,
    Ticket,
    Permit,
    Crowd,
    Rush,
    Share,
    Long,
    All,
    Scope,
    Election,
    Once,
    Spawn,
    Deploy,
    Any,
}

/// The kinds with the most variants are listed twice.
pub(super) const KINDS: &[Kind] = &[
    Kind::Guard,
    Kind::Run,
    Kind::LooseWork,
    Kind::Job,
    Kind::Ticket,
    Kind::Ticket,
    Kind::Permit,
    Kind::Crowd,
    Kind::Rush,
    Kind::Share,
    Kind::Long,
    Kind::All,
    Kind::Scope,
    Kind::Election,
    Kind::Once,
    Kind::Once,
    Kind::Spawn,
    Kind::Spawn,
    Kind::Deploy,
    Kind::Any,
];

/// The number of the call or of the process that a label names.
pub(super) fn number_of(label: &str) -> Option<usize> {
    label.split(' ').find_map(|word| word.parse().ok())
}

/// One task of the process in this place.
pub(super) async fn task(world: Arc<World>, slot: usize) {
    while world.clock.now() < *locked(&world.calls_until) {
        let process = locked(&world.processes)[slot].clone();
        let kind = pick(&world.settings.calls);
        let call = Call::new(world.clone(), process);
        call.start(format!("{kind:?}"), move |call| async move { Box::pin(call.make(kind)).await }).await.unwrap();
        world.sleep(up_to(pick(&[5, 1_500, 6_000]))).await;
    }
}

impl Call {
    async fn make(&self, kind: Kind) -> Result<()> {
        match kind {
            Kind::Guard => {
                self.guard(if one_in(2) { self.lock(pick(KEYS)).shared() } else { self.lock(pick(KEYS)) }).await
            }
            Kind::Permit => self.guard(self.lock("permits").permits(pick(&[1, 2, 2, 3]))).await,
            Kind::Crowd => self.crowd().await,
            Kind::Rush => self.rush().await,
            Kind::Share => self.share().await,
            Kind::Long => self.hold_long().await,
            Kind::Job if one_in(2) => self.guard(self.job(pick(KEYS))).await,
            Kind::Job => self.run(self.job(pick(KEYS))).await,
            Kind::Run => self.run(self.lock(pick(KEYS))).await,
            Kind::LooseWork => self.leave_work_behind().await,
            Kind::Ticket => self.use_a_ticket().await,
            Kind::All => self.all().await,
            Kind::Scope if one_in(4) => self.nested().await,
            Kind::Scope => Box::pin(self.scope()).await,
            Kind::Once => self.once().await,
            Kind::Deploy => self.deploy().await,
            Kind::Spawn => self.spawn_job().await,
            Kind::Any => self.any().await,
            Kind::Election if one_in(3) => self.lead_in_background().await,
            Kind::Election => self.lead().await,
        }
    }

    pub(super) fn lock(&self, key: &str) -> Lock {
        self.name(key);
        let mark = pick(&["", "", "", "", "", "", "[ticket] ", "[finished] "]);
        let mut lock = self.process.locks.lock(key).label(format!("{mark}{}", self.label()));
        lock.0.wait_at_most = one_in(3).then(|| up_to(5_000));
        lock.0.max_hold = one_in(8).then(|| up_to(2_000) + Duration::from_millis(1));
        if one_in(8) { lock.margin(self.world.settings.ttl / 5) } else { lock }
    }

    pub(super) fn job(&self, key: &str) -> Lock {
        self.lock(key).at_least(LONGEST_JOB.mul_f64(pick(&[0.1, 0.4, 1.0])))
    }

    pub(super) async fn acquire(&self, lock: &Lock) -> Result<LockGuard> {
        let guard = match one_in(3) {
            true => self.impatiently(self.trying([lock], lock.try_acquire())).await?,
            false => self.wait(self.waiting([lock], Duration::ZERO, lock.acquire())).await?,
        };
        self.acquired(lock, &guard);
        Ok(guard)
    }

    pub(super) async fn guard(&self, lock: Lock) -> Result<()> {
        let guard = self.acquire(&lock).await?;
        self.work().await;
        if one_in(8) {
            guard.cancel_at_least();
            self.world.model().told(|promise| promise.call == self.number);
        }
        self.end(guard.held(), guard.release()).await
    }

    /// Several tasks of one client want the same lock, so they share leases or pass them on.
    async fn crowd(&self) -> Result<()> {
        let key = pick(KEYS);
        let mode = pick(&[Mode::Shared, Mode::Exclusive]);
        let at_least = (mode == Mode::Exclusive && one_in(2)).then_some(LONGEST_JOB / 10);
        for _ in 0..4 {
            self.start_rival(self.process.clone(), move |rival| async move {
                let mut lock = rival.process.locks.lock(key).wait_at_most(up_to(10_000));
                lock.0.mode = Some(mode);
                lock.0.at_least = at_least;
                lock.0.max_hold = one_in(3).then(|| Duration::from_millis(pick(&[10, 500])));
                rival.guard(lock).await
            });
        }
        self.clock().sleep(up_to(8_000)).await;
        Ok(())
    }

    /// All processes want one lock for a moment, and give up soon. In SQL, they meet at the gate.
    async fn rush(&self) -> Result<()> {
        let key = format!("rush/{}", self.number);
        for process in locked(&self.world.processes).clone() {
            let key = key.clone();
            self.start_rival(process, move |rival| async move {
                let clock = rival.clock();
                clock.sleep(up_to(100)).await;
                let lock = rival.lock(&key);
                let acquire = rival.waiting([&lock], Duration::ZERO, lock.acquire());
                let guard = clock.timeout_at(clock.now() + up_to(pick(&[60, 120, 1_000])), acquire).await;
                let guard = guard.ok_or_else(dropped)??;
                rival.acquired(&lock, &guard);
                clock.sleep(up_to(200)).await;
                rival.end(guard.held(), guard.release()).await
            });
        }
        self.clock().sleep(up_to(6_000)).await;
        Ok(())
    }

    /// More callers want a lock than it has room for, and they leave it in any order. Their limits may differ.
    async fn share(&self) -> Result<()> {
        let key = format!("share/{}", self.number);
        let limits = pick::<&[u32]>(&[&[], &[2], &[1, 2, 3]]);
        let processes = locked(&self.world.processes).clone();
        for process in processes.into_iter().chain([self.process.clone()]) {
            let key = key.clone();
            self.start_rival(process, move |rival| async move {
                let lock = rival.lock(&key);
                let lock =
                    if limits.is_empty() { pick(&[lock.clone(), lock.shared()]) } else { lock.permits(pick(limits)) };
                let guard = rival.waiting([&lock], Duration::ZERO, lock.acquire()).await.inspect_err(|error| {
                    if error.to_string().contains("other clients use this lock as") {
                        rival.violation(Rule::SmallestLimitCounts, format_args!("got {error:?}"));
                    }
                })?;
                rival.acquired(&lock, &guard);
                rival.clock().sleep(up_to(pick(&[100, 6_000]))).await;
                rival.end(guard.held(), guard.release()).await
            });
        }
        self.clock().sleep(up_to(8_000)).await;
        Ok(())
    }

    /// Holds a lock for its whole TTL. A fault may begin just before the first renewal.
    async fn hold_long(&self) -> Result<()> {
        let ttl = self.world.settings.ttl;
        let mut lock = self.lock(&format!("long/{}", self.number));
        lock.0.max_hold = None;
        let guard = self.waiting([&lock], Duration::ZERO, lock.acquire()).await?;
        self.acquired(&lock, &guard);
        self.clock().sleep(ttl * 29 / 100).await;
        faults::spoil_renewal(&self.world, &self.process);
        self.clock().sleep(ttl * 71 / 100).await;
        self.end(guard.held(), guard.release()).await
    }

    /// Awaits a release, or leaves it to the background.
    pub(super) async fn end(&self, held: Held, release: impl Future<Output = Result<()>>) -> Result<()> {
        self.note(format_args!("releases {}", held.key()));
        if one_in(3) {
            return Ok(());
        }
        let was_valid = held.lost_cause() == Some(LostCause::Released) && !self.process.crashed.is_fired();
        // The client tries to park a lock for as long as its lease lasts.
        let parking = if held.has_at_least() { self.world.settings.ttl } else { Duration::ZERO };
        let released = self.within(parking + self.requests(2), release).await;
        // After `close`, the error only says that the client has ended the hold.
        if released.as_ref().is_err_and(|error| !was_valid || error.lost_cause() != Some(LostCause::Released)) {
            self.world.model().told(|promise| promise.held.token() == held.token() && promise.call == self.number);
        }
        released
    }

    /// If a body has returned while its locks were valid, its caller must get the output.
    pub(super) fn check_output<T: Debug>(&self, finished: &[Held], result: &Result<T>) {
        let was_broken = finished.iter().any(|held| self.world.model().broken.contains(&held.holder()));
        let was_stopped = result.as_ref().is_err_and(|error| error.lost_cause().is_some());
        self.meet_if(Rule::LossStopsTheBody, was_stopped);
        self.meet_if(Rule::CallerGetsOutput, !finished.is_empty());
        if !finished.is_empty() && !was_broken && result.is_err() {
            self.violation(Rule::CallerGetsOutput, format_args!("got {result:?}"));
        }
    }

    async fn run(&self, lock: Lock) -> Result<()> {
        let mut finished = Vec::new();
        let body = async |held: Held| {
            self.acquired(&lock, &held);
            let held = vec![held];
            self.work_under(&held).await;
            finished = held;
        };
        let ran = if one_in(2) { lock.try_run(body).await.map(drop) } else { lock.run(body).await };
        self.check_output(&finished, &ran);
        ran
    }

    async fn all(&self) -> Result<()> {
        let part = |_| if one_in(8) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
        let mut parts: Vec<_> = (0..3).map(part).collect();
        // With this many locks, the record store gets them in bulk.
        parts.extend((0..pick(&[0, 0, 9])).map(|number| self.process.locks.lock(format!("other/{number}"))));
        let all = self.process.locks.all(parts.clone());
        let acquired = |all: &AllHeld| {
            all.iter().for_each(|(key, held)| self.acquired(&strictest(&parts, key), held));
            all.iter().map(|(_, held)| held.clone()).collect::<Vec<_>>()
        };
        if one_in(2) {
            let guard = match one_in(3) {
                true => self.wait(all.try_acquire()).await?.ok_or_else(dropped)?,
                false => self.wait(self.limited(&Vec::from_iter(&parts), self.requests(2), all.acquire())).await?,
            };
            acquired(&guard);
            self.work().await;
            return guard.release().await;
        }
        let mut finished = Vec::new();
        let body = async |held: AllHeld| {
            let held = acquired(&held);
            self.work_under(&held).await;
            finished = held;
        };
        let ran = all.run(body).await;
        self.check_output(&finished, &ran);
        ran
    }

    async fn any(&self) -> Result<()> {
        let first = if one_in(4) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
        let second = if one_in(4) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
        let any = self.process.locks.any([&first, &second]);
        let guard = match one_in(3) {
            true => self.wait(self.trying([&first, &second], any.try_acquire())).await?,
            false => self.wait(self.waiting([&first, &second], Duration::ZERO, any.acquire())).await?,
        };
        self.acquired(&strictest(&[first, second], guard.name()), &guard);
        self.work().await;
        if one_in(6) { self.hand_over(guard).await } else { self.end(guard.held(), guard.release()).await }
    }
}

/// The settings that a key must have if a call names it more than once.
fn strictest(locks: &[Lock], key: &str) -> Lock {
    let named = || locks.iter().filter(|lock| lock.0.key == key);
    let mut lock = named().next().unwrap().clone();
    lock.0.at_least = named().filter_map(|lock| lock.0.at_least).max();
    lock.0.max_hold = named().filter_map(|lock| lock.0.max_hold).min();
    lock.0.margin = named().map(|lock| lock.0.margin).max().unwrap();
    lock
}
