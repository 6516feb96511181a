//! Makes a fixed pseudo-random sequence of calls, and compares the results with a simple model of a lock.

mod parking;

use super::inject::SOON;
use super::variants::{mixes_limits, modes, permit};
use crate::case::declare;
use crate::context::{
    CaseContext, Client, PATIENCE, check_time, eventually, inspect, joined, list, now, release, renew,
};
use crate::delay::{fail_with, late};
use crate::unchecked::blame;
use dlock_core::backend::{Attempt, Lease, Lifetime, Parked, Release, Request};
use dlock_core::{ErrorKind, FencingToken, LockInfo, LockKey, Mode, Moment, Result};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

declare! {
    sequences:
    each_call_returns_what_the_rules_say Alone Slow [];
    each_lease_gets_the_right_tokens Slow [];
    inspect_and_list_show_each_change Slow [];
}

/// What a case checks in addition to the results of the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Focus {
    HandOverTime,
    Tokens,
    Inspect,
}

async fn each_call_returns_what_the_rules_say(context: CaseContext) {
    play(&context, Focus::HandOverTime).await;
}

async fn each_lease_gets_the_right_tokens(context: CaseContext) {
    play(&context, Focus::Tokens).await;
}

async fn inspect_and_list_show_each_change(context: CaseContext) {
    play(&context, Focus::Inspect).await;
}

const LOCKS: u64 = 20;
const STEPS_PER_LOCK: usize = 50;
/// The time limit for all sequences of a case. On a slow store, the case runs fewer steps.
const PLAY_TIME: Duration = Duration::from_secs(10);

/// Selects one sequence.
const SEED: &str = "DLOCK_SIMULATION_SEED";

fn chosen_seed() -> Option<u64> {
    let value = std::env::var(SEED).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{SEED} is not a number")))
}

async fn play(context: &CaseContext, focus: Focus) {
    let clients: [Client; 3] = context.clients().await;
    let mixes_limits = context.capabilities.permits && mixes_limits(context, &clients[0]).await;
    let end = now() + PLAY_TIME;
    let seeds = chosen_seed().map_or(0..=LOCKS - 1, |seed| seed..=seed);
    for seed in seeds.take_while(|_| now() < end) {
        let mut lock = Model {
            context,
            clients: &clients,
            focus,
            mixes_limits,
            seed,
            random: StdRng::seed_from_u64(seed),
            part: format!("{seed}-"),
            holders: Vec::new(),
            queue: Vec::new(),
            ended: Vec::new(),
            parked: None,
            used_tickets: Vec::new(),
            were_parked: Vec::new(),
            last_token: FencingToken(0),
            last_exclusive: FencingToken(0),
            steps: Vec::new(),
        };
        for _ in (0..STEPS_PER_LOCK).take_while(|_| now() < end) {
            lock.step().await;
        }
        while let Some(waiter) = lock.queue.pop() {
            lock.cancel(waiter).await;
        }
        for holder in &lock.holders {
            release(&holder.lease).await;
        }
        lock.break_parked().await;
    }
}

/// Whether a request may join or wait for a lock in use. The limits of permits may differ.
fn agree(mode: Mode, in_use: Mode) -> bool {
    mode.agrees_with(in_use) || mode.is_compatible_with(in_use)
}

/// One acquisition. Failure messages identify it by the request's label.
struct Entry {
    client: usize,
    request: Request,
    /// Whether the client calls `acquire` instead of `try_acquire`.
    may_wait: bool,
    /// Whether the client has called `adopt` instead.
    has_adopted: bool,
}

struct Holder {
    entry: Entry,
    lease: Arc<dyn Lease>,
}

struct Waiter {
    entry: Entry,
    call: JoinHandle<Result<Attempt>>,
}

/// The expected state of one lock.
struct Model<'a> {
    context: &'a CaseContext,
    clients: &'a [Client; 3],
    focus: Focus,
    mixes_limits: bool,
    seed: u64,
    random: StdRng,
    part: String,
    holders: Vec<Holder>,
    queue: Vec<Waiter>,
    /// Leases that were released, withdrawn or broken.
    ended: Vec<Holder>,
    parked: Option<Parked>,
    /// Parked locks that were adopted or broken.
    used_tickets: Vec<Parked>,
    were_parked: Vec<Holder>,
    last_token: FencingToken,
    last_exclusive: FencingToken,
    steps: Vec<String>,
}

impl Model<'_> {
    fn fail(&self, mistake: &str) -> ! {
        panic!("{}", self.blame_last_step(mistake));
    }

    /// Returns the message of a failure.
    fn blame_last_step(&self, mistake: &str) -> String {
        let steps = &self.steps[self.steps.len().saturating_sub(12)..];
        let last = steps.last().map_or("", String::as_str);
        blame(last);
        let steps = steps.join("\n  ");
        format!("{mistake}. Last step: {last}\nthe steps so far:\n  {steps}\n{SEED}={} repeats them", self.seed)
    }

    fn check(&self, is_right: bool, mistake: &str) {
        if !is_right {
            self.fail(mistake);
        }
    }

    fn succeeded<T>(&self, result: Result<T>) -> T {
        result.unwrap_or_else(|error| {
            let mistake = format!("a call failed with no injected fault: {}", error.chain());
            fail_with(self.blame_last_step(&mistake), &error)
        })
    }

    fn note(&mut self, action: &str, entry: &Entry) {
        let Entry { client, request, .. } = entry;
        self.steps.push(format!("{action} {} ({}, client {client})", request.label(), request.mode()));
    }

    fn key(&self) -> LockKey {
        self.context.key(&self.part)
    }

    fn any_client(&mut self) -> Client {
        self.clients[self.random.random_range(0..self.clients.len())].clone()
    }

    /// The mode of the holders, or of the parked lock.
    fn mode_in_use(&self) -> Option<Mode> {
        let parked = self.parked.as_ref().map(|_| Mode::Exclusive);
        parked.or(self.holders.first().map(|holder| holder.entry.request.mode()))
    }

    fn has_room_for(&self, mode: Mode) -> bool {
        match mode {
            _ if self.parked.is_some() => false,
            Mode::Permit { .. } => {
                let is_full =
                    |mode| matches!(mode, Mode::Permit { limit } if self.holders.len() >= limit.get() as usize);
                !self.holders.iter().map(|holder| holder.entry.request.mode()).chain([mode]).any(is_full)
            }
            _ => self.holders.iter().all(|holder| holder.entry.request.mode().is_compatible_with(mode)),
        }
    }

    /// Whether the case may break this entry. With sessions, the client that owns the entry must have no waiters,
    /// because that client may not notice the removal until its next keep-alive (rule V5).
    fn may_break(&self, entry: &Entry) -> bool {
        self.context.capabilities.lifetime == Lifetime::Lease
            || self.queue.iter().all(|waiter| waiter.entry.client != entry.client)
    }

    fn call(&self, entry: &Entry) -> JoinHandle<Result<Attempt>> {
        let client = self.clients[entry.client].clone();
        let request = entry.request.clone();
        let may_wait = entry.may_wait;
        tokio::spawn(async move {
            if may_wait { client.acquire(&request).await } else { client.try_acquire(&request).await }
        })
    }

    async fn returned(&self, call: JoinHandle<Result<Attempt>>, otherwise: &str) -> Result<Attempt> {
        joined(tokio::time::timeout(PATIENCE, call).await.unwrap_or_else(|_| late(self.blame_last_step(otherwise))))
    }

    async fn step(&mut self) {
        // A lease from a hand-over may last only as long as the waiter's queue entry (rule E6).
        for holder in self.holders.iter().filter(|holder| holder.lease.deadline().at() < now() + SOON) {
            self.succeeded(renew(&holder.lease).await);
        }
        let started = now();
        match self.random.random_range(0..if self.clients[0].can_park() { 26 } else { 20 }) {
            0..5 if !self.holders.is_empty() => self.end_a_lease().await,
            5..7 if !self.queue.is_empty() => self.end_a_wait().await,
            7..9 if !self.holders.is_empty() => self.extend_a_lease().await,
            9..11 if !self.ended.is_empty() => self.use_an_ended_lease().await,
            0..5 | 20..22 if self.parked.is_some() => self.use_the_parked_lock().await,
            20..24 if self.parked.is_none() && self.mode_in_use() == Some(Mode::Exclusive) => self.park().await,
            24 if !self.used_tickets.is_empty() => self.use_an_old_ticket().await,
            25 if !self.were_parked.is_empty() => self.use_a_parked_lease().await,
            _ => self.request().await,
        }
        self.hand_over(started).await;
        let is_waiting = self.queue.iter().all(|waiter| !waiter.call.is_finished());
        self.check(is_waiting, "acquire returned, although a holder or an earlier waiter still blocks the waiter");
        if self.focus == Focus::Inspect {
            let client = self.any_client();
            self.check_shown("inspect", &inspect(&client, &self.key()).await);
            let listed = list(&client, self.key().as_str()).await;
            let count = usize::from(self.mode_in_use().is_some());
            self.check(listed.len() == count, &format!("list must show {count} locks, but shows {listed:?}"));
            listed.iter().for_each(|info| self.check_shown("list", info));
        }
    }

    fn new_entry(&mut self) -> Entry {
        let in_use = self.mode_in_use();
        let mut modes = modes(self.context, 2);
        modes.extend(self.mixes_limits.then(|| permit(3)));
        // Most requests agree with the mode of the holders.
        if self.random.random_bool(0.85) {
            modes.retain(|mode| in_use.map_or(*mode != permit(3), |in_use| agree(*mode, in_use)));
        }
        let mut request = self.context.request(&self.part);
        if self.random.random() {
            request = self.context.request_for(&self.part, self.context.ttl(30_000));
        }
        let request = request
            .with_mode(modes[self.random.random_range(0..modes.len())])
            .with_tokens(if self.random.random() { 1 } else { 1000 })
            .with_label(format!("#{}", self.steps.len()));
        Entry {
            client: self.random.random_range(0..self.clients.len()),
            request,
            may_wait: self.random.random_bool(0.7),
            has_adopted: false,
        }
    }

    async fn request(&mut self) {
        let mut entry = self.new_entry();
        let mode = entry.request.mode();
        let agrees = self.mode_in_use().is_none_or(|in_use| agree(mode, in_use));
        let is_blocked = agrees && !(self.queue.is_empty() && self.has_room_for(mode));
        // Without `fifo`, the model can't tell which waiter gets the lock.
        entry.may_wait &= !is_blocked || self.context.capabilities.fifo && self.queue.len() < 4;
        self.note(if entry.may_wait { "acquire" } else { "try_acquire" }, &entry);
        let call = self.call(&entry);
        if is_blocked && entry.may_wait {
            let is_queued = async || entry.request.was_queued() || call.is_finished();
            eventually(PATIENCE, "a waiter calls Request::report_queued", is_queued).await;
            return self.queue.push(Waiter { entry, call });
        }
        match self.returned(call, "the call must return at once, but it waits").await {
            Err(error) if !agrees && error.kind() == ErrorKind::InvalidConfig => {}
            other if !agrees => self.fail(&format!("a mode conflict must fail with InvalidConfig, not {other:?}")),
            attempt => match self.succeeded(attempt) {
                Attempt::Acquired(_) if !self.has_room_for(mode) => self.fail("the lock has too many holders"),
                Attempt::Acquired(_) if is_blocked => self.fail("a request overtook a waiter"),
                Attempt::Acquired(lease) => self.add_holders(vec![Holder { entry, lease }]),
                Attempt::Held(_) if !is_blocked => self.fail("nothing blocks the request, but it returned Held"),
                Attempt::Held(info) if self.focus == Focus::Inspect => self.check_holders("Attempt::Held", &info),
                Attempt::Held(_) => {}
            },
        }
    }

    async fn end_a_lease(&mut self) {
        let holder = self.holders.remove(self.random.random_range(0..self.holders.len()));
        let Holder { entry, lease } = &holder;
        match self.random.random_range(0..4) {
            0 if self.may_break(entry) => {
                self.note("break_lock of the holder", entry);
                let broken = self.any_client().break_lock(&self.key(), &lease.holder()).await;
                self.check(self.succeeded(broken), "break_lock did not find a holder");
            }
            1 if !entry.has_adopted => {
                self.note("withdraw of the holder", entry);
                self.succeeded(self.clients[entry.client].withdraw(&entry.request).await);
            }
            _ => {
                self.note("release of", entry);
                self.check(
                    release(lease).await == Release::Released,
                    "the release of a valid lease returned AlreadyLost",
                );
            }
        }
        self.ended.push(holder);
    }

    async fn end_a_wait(&mut self) {
        let waiter = self.queue.remove(self.random.random_range(0..self.queue.len()));
        let entry = &waiter.entry;
        match self.random.random_range(0..3) {
            0 if self.may_break(entry) => {
                self.note("break_lock of the waiter", entry);
                let started = now();
                let broken = self.any_client().break_lock(&self.key(), &entry.request.holder()).await;
                self.check(self.succeeded(broken), "break_lock did not find a waiter");
                self.hand_over(started).await;
                // Cancel the removed waiter, because it would otherwise rejoin the queue at an unpredictable time.
                self.cancel(waiter).await;
            }
            1 => {
                // dlock-core withdraws a request after `acquire` has failed. `acquire` is not cancel-safe, so let it
                // return first.
                let Entry { client, request, .. } = entry;
                let (client, request) = (self.clients[*client].clone(), request.clone());
                self.cancel(waiter).await;
                self.steps.push(format!("cancel and withdraw of the waiter {}", request.label()));
                self.succeeded(client.withdraw(&request).await);
            }
            _ => self.cancel(waiter).await,
        }
    }

    async fn cancel(&mut self, waiter: Waiter) {
        self.note("cancel of the waiter", &waiter.entry);
        waiter.entry.request.cancel().fire();
        let attempt = self.returned(waiter.call, "acquire did not return after it was cancelled").await;
        self.check(matches!(self.succeeded(attempt), Attempt::Held(_)), "a waiter that was blocked got the lock");
    }

    async fn extend_a_lease(&mut self) {
        let index = self.random.random_range(0..self.holders.len());
        let mut holder = self.holders.remove(index);
        let before = tokens(&holder.lease);
        if self.random.random() || holder.entry.has_adopted {
            self.note("renew of", &holder.entry);
            self.succeeded(renew(&holder.lease).await);
        } else {
            self.note("repeated request of the holder", &holder.entry);
            let attempt = self.returned(self.call(&holder.entry), "a repeated request waits for its own lease").await;
            match self.succeeded(attempt) {
                Attempt::Acquired(lease) if lease.holder() == holder.lease.holder() => holder.lease = lease,
                other => {
                    let call = if holder.entry.may_wait { "acquire" } else { "try_acquire" };
                    let (mode, position, count) = (holder.entry.request.mode(), index + 1, self.holders.len() + 1);
                    self.fail(&format!(
                        "a repeated {call} ({mode}) by holder {position} of {count} must return the holder's own \
                         lease, not {other:?}"
                    ))
                }
            }
        }
        if self.focus == Focus::Tokens {
            let (first, last) = tokens(&holder.lease);
            self.check(
                first == before.0 && last <= before.1,
                &format!("the token range changed from {before:?} to ({first}, {last})"),
            );
            self.check_floor(&holder);
        }
        self.holders.insert(index, holder);
    }

    async fn use_an_ended_lease(&mut self) {
        let holder = self.ended.swap_remove(self.random.random_range(0..self.ended.len()));
        let Holder { entry, lease } = &holder;
        match self.random.random_range(0..4) {
            0 => {
                self.note("renew of the former holder", entry);
                let renewed = renew(lease).await.map_err(|error| error.kind());
                self.check(
                    renewed == Err(ErrorKind::LeaseLost),
                    &format!("renew must fail with LeaseLost, not {renewed:?}"),
                );
            }
            1 => {
                self.note("release of the former holder", entry);
                release(lease).await;
            }
            2 => {
                self.note("withdraw of the former holder", entry);
                self.succeeded(self.clients[entry.client].withdraw(&entry.request).await);
            }
            _ => {
                self.note("break_lock of the former holder", entry);
                let broken = self.any_client().break_lock(&self.key(), &lease.holder()).await;
                self.check(!self.succeeded(broken), "break_lock returned true for a lease that had ended");
            }
        }
    }

    /// Checks that each waiter that is no longer blocked gets the lock, and adds these waiters to the holders.
    async fn hand_over(&mut self, started: Moment) {
        let before = self.holders.len();
        while self.queue.first().is_some_and(|waiter| self.has_room_for(waiter.entry.request.mode())) {
            let Waiter { entry, call } = self.queue.remove(0);
            let name = format!("the waiter {} ({})", entry.request.label(), entry.request.mode());
            let attempt = self.returned(call, &format!("nothing blocks {name}, but it does not get the lock")).await;
            let Attempt::Acquired(lease) = self.succeeded(attempt) else {
                self.fail(&format!("{name} stopped waiting"))
            };
            if self.focus == Focus::HandOverTime {
                let what = format!("after the step \"{}\", the hand-over to {name}", self.steps[self.steps.len() - 1]);
                check_time(now().since(started), self.context.hand_over_limit(), &what);
            }
            self.holders.push(Holder { entry, lease });
        }
        let granted = self.holders.split_off(before);
        self.add_holders(granted);
    }

    fn add_holders(&mut self, granted: Vec<Holder>) {
        // If several waiters get the lock at the same time, the order of their tokens is unspecified.
        let mut by_token: Vec<_> = granted.iter().collect();
        by_token.sort_by_key(|holder| holder.lease.token());
        for holder @ Holder { entry, lease } in by_token {
            // In a store with sessions, an entry keeps its name when it is adopted (rule P2).
            self.check(
                entry.has_adopted || lease.holder() == entry.request.holder(),
                "the lease and its request have different holder ids",
            );
            let (first, last) = tokens(lease);
            if self.focus == Focus::Tokens {
                let earlier = self.last_token;
                let mistake = format!("a lease got the tokens {first} to {last}, but an earlier one had {earlier}");
                self.check(earlier < first && first <= last, &mistake);
                self.check_floor(holder);
            }
            self.last_token = last;
            if entry.request.mode() == Mode::Exclusive {
                self.last_exclusive = last;
            }
        }
        self.holders.extend(granted);
    }

    fn check_floor(&self, Holder { entry, lease }: &Holder) {
        let (floor, token, exclusive) = (lease.fence_floor(), lease.token(), self.last_exclusive);
        let is_right = match entry.request.mode() {
            _ if !self.context.capabilities.fence_floor => true,
            Mode::Exclusive => floor == Some(token),
            _ => floor.is_some_and(|floor| exclusive <= floor && floor < token),
        };
        self.check(
            is_right,
            &format!("the lease with token {token} has the floor {floor:?}; the last exclusive token is {exclusive}"),
        );
    }

    fn check_holders(&self, call: &str, info: &LockInfo) {
        let capabilities = self.context.capabilities;
        let wrong = |what: &str| format!("{call} shows the wrong {what}: {info:?}");
        self.check(info.key == self.key(), &wrong("key"));
        self.check(info.holders.len() == self.holders.len() + self.parked.iter().len(), &wrong("number of holders"));
        self.check(self.parked.iter().all(|parked| info.holders[0].id == parked.holder), &wrong("parked lock"));
        for Holder { entry: Entry { request, .. }, lease } in &self.holders {
            let shown = info.holders.iter().find(|shown| shown.id == lease.holder());
            let shown = shown.unwrap_or_else(|| self.fail(&wrong("holder ids")));
            let wrong = |what: &str| wrong(&format!("{what} for the holder {}", request.label()));
            self.check(shown.token == Some(lease.token()), &wrong("token"));
            self.check(info.last_token.is_none_or(|last| last >= lease.token()), &wrong("last token"));
            if capabilities.shows.label {
                self.check(shown.label.as_deref() == Some(request.label()), &wrong("label"));
                self.check(shown.mode == Some(request.mode()), &wrong("mode"));
            }
            if let (Some(remaining), Lifetime::Lease) = (shown.remaining, capabilities.lifetime) {
                let least = lease.deadline().at().since(now()).saturating_sub(capabilities.lateness);
                self.check((least..=lease.ttl()).contains(&remaining), &wrong("remaining time"));
            }
        }
    }

    fn check_shown(&self, call: &str, info: &LockInfo) {
        self.check_holders(call, info);
        let shows = self.context.capabilities.shows;
        if !shows.waiters {
            return;
        }
        let wrong = |what: &str| format!("{call} shows {what}: {info:?}");
        let waiters = info.waiters.as_deref().unwrap_or_default();
        self.check(waiters.len() == self.queue.len(), &wrong("the wrong number of waiters"));
        for (shown, Waiter { entry: Entry { request, .. }, .. }) in waiters.iter().zip(&self.queue) {
            self.check(shown.id == request.holder(), &wrong("the wrong waiters, or the wrong order"));
            let has_details = shown.label.as_deref() == Some(request.label()) && shown.mode == Some(request.mode());
            self.check(has_details || !shows.label, &wrong("the wrong label or mode for a waiter"));
        }
    }
}

fn tokens(lease: &Arc<dyn Lease>) -> (FencingToken, FencingToken) {
    (lease.token(), lease.last_token())
}
