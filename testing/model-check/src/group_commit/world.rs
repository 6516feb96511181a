//! [`World`]: the store, the network, and two clients with their writers.

use super::caller::{Call, Caller, Stage, TTL};
use super::store::{Store, Version, ticket};
use super::{Fault, Plot, Setup};
use crate::clock::{local_time, store_time};
use crate::world::key;
use dlock_core::__private::{Environment, Step, StoreCall, StoreReply, Submission, Writer};
use dlock_core::__private::{ExpiryView, StoreNow};
use dlock_core::backend::record::Snapshot;
use dlock_core::{Effect, Mode, Moment};
use std::time::Duration;

/// The time of each caller. A tick ends that of the first, and lets the second overtake a request.
const TIME_LIMITS: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(3), Duration::from_secs(3)];

/// An event of the model. A caller is named by its index, and a request by its position among those in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A caller submits its next edit, or asks the writer for its next step. No caller is ever forced to.
    Poll(usize),
    /// A try is cancelled. Its caller notices that when it is polled.
    Cancel(usize),
    /// The future of a try is dropped, and its acquisition is withdrawn.
    Drop(usize),
    /// The store carries out a request, perhaps long after its callers have given up.
    Serve(usize),
    /// The reply reaches the writer.
    Deliver(usize),
    /// The connection breaks.
    Lose(usize),
    /// A batch can't tell whether it has written.
    Doubt(usize),
    /// The store says that it has throttled a write, whether or not it carries it out.
    Throttle(usize),
    /// A copy of an answered post reaches the store.
    Duplicate,
    /// A client without inboxes writes the record as it is.
    OldWrite,
    /// A second passes.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    client: usize,
    call: StoreCall<Version>,
    /// Set when the store has carried the request out.
    reply: Option<StoreReply<Version, Effect>>,
    is_awaited: bool,
}

impl InFlight {
    fn is_write(&self) -> bool {
        self.call.swap.is_some() || self.call.post.is_some()
    }
}

/// The violations that only a step shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Seen {
    pub(super) unwanted_edit: bool,
    pub(super) outdated_answer: bool,
    pub(super) wait_beyond_limit: bool,
    pub(super) false_loss: bool,
    pub(super) answer_by_post: bool,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    store: Store,
    /// The first post that the store has served.
    first_post: Option<String>,
    /// Whether a write has removed the first caller's entry without its consent.
    is_broken: bool,
    writers: [Writer<Version, Effect>; 2],
    callers: [Caller; 3],
    network: Vec<InFlight>,
    tick: u8,
    /// What is left of the limits in the setup.
    failures: u8,
    departures: u8,
    ticks: u8,
    duplicates: u8,
    old_writes: u8,
    pub(super) seen: Seen,
}

struct Client {
    tick: u8,
    cancelled: Vec<u64>,
    has_inbox: bool,
    /// No list of receipts in the store has had this number.
    fresh_number: u64,
}

impl Environment<Version, Effect> for Client {
    fn now(&self) -> Moment {
        local_time(self.tick)
    }

    fn view(&mut self, _: &Snapshot<Version>) -> Result<ExpiryView, Effect> {
        let now = store_time(self.tick, 0);
        Ok(ExpiryView { now: StoreNow { earliest: now, latest: now, unix_micros: now.0 }, ..ExpiryView::default() })
    }

    fn knows_time(&mut self, _: Duration) -> bool {
        true
    }

    // Pauses only delay a caller, and the model delays each caller in every possible way anyway. But only a distant
    // client posts at once.
    fn round_trip(&self) -> Duration {
        if self.has_inbox { Duration::from_millis(20) } else { Duration::ZERO }
    }

    fn jitter(&self, _: Duration) -> Duration {
        Duration::ZERO
    }

    fn is_cancelled(&self, caller: u64) -> bool {
        self.cancelled.contains(&caller)
    }

    fn inbox<'a>(&self, snapshot: &'a Snapshot<Version>) -> Option<&'a [String]> {
        self.has_inbox.then_some(&snapshot.version.as_ref()?.inbox)
    }

    fn may_post(&self) -> bool {
        self.has_inbox
    }

    fn random_number(&self) -> u64 {
        self.fresh_number
    }
}

impl World {
    pub(super) fn new(setup: &Setup) -> Self {
        let Setup { failures, departures, ticks, posts, .. } = *setup;
        Self {
            store: Store::new(setup),
            first_post: None,
            is_broken: false,
            duplicates: posts.map_or(0, |posts| posts.duplicates),
            old_writes: posts.map_or(0, |posts| posts.old_writes),
            writers: [(); 2].map(|()| Writer::new(key())),
            callers: [0, 1, 2].map(|index| Caller::new(index, setup)),
            network: Vec::new(),
            tick: 0,
            failures,
            departures,
            ticks,
            seen: Seen::default(),
        }
    }

    pub(super) fn events(&self, events: &mut Vec<Event>) {
        for Caller { index, stage, call, .. } in &self.callers {
            let may_go_on = match stage {
                Stage::Over | Stage::InStep => false,
                // Until then, the caller that removes a ticket holds the lock of its steps.
                Stage::BeginningStep => self.callers[0].stage == Stage::Over,
                // An operator breaks only a holder that `inspect` has shown.
                Stage::Breaking => call.is_some() || !self.store.record.is_idle(),
                _ => true,
            };
            events.extend(may_go_on.then_some(Event::Poll(*index)));
            if self.departures > 0 && *index < 2 && *stage == Stage::Trying && call.is_some() {
                events.extend([Event::Cancel(*index), Event::Drop(*index)]);
            }
        }
        for (at, request) in self.network.iter().enumerate() {
            events.push(if request.reply.is_some() { Event::Deliver(at) } else { Event::Serve(at) });
            if self.failures > 0 && request.is_awaited && request.client == 0 {
                events.push(Event::Lose(at));
                // A store that has answered is done with the request.
                if request.call.swap.is_some() && request.reply.is_some() {
                    events.extend([Event::Doubt(at), Event::Throttle(at)]);
                }
            }
        }
        events.extend((self.duplicates > 0 && self.first_post.is_some()).then_some(Event::Duplicate));
        events.extend((self.old_writes > 0).then_some(Event::OldWrite));
        if self.ticks > 0 && self.network.iter().any(|request| request.client == 0) {
            events.push(Event::Tick);
        }
    }

    pub(super) fn after(&self, setup: &Setup, event: Event) -> Self {
        let mut world = self.clone();
        match event {
            Event::Poll(index) => world.poll(setup, index),
            Event::Cancel(index) => {
                world.departures -= 1;
                world.callers[index].call.iter_mut().for_each(|call| call.is_cancelled = true);
            }
            Event::Drop(index) => {
                world.departures -= 1;
                world.callers[index].stage = Stage::Withdrawing;
                if let Some(call) = world.callers[index].call.take()
                    && setup.fault != Some(Fault::KeepsDroppedEdit)
                {
                    world.writers[0].leave(call.number);
                }
            }
            Event::Serve(at) => world.serve(setup, at),
            Event::Duplicate => {
                world.duplicates -= 1;
                world.first_post.iter().for_each(|text| world.store.append(text));
            }
            Event::OldWrite => {
                world.old_writes -= 1;
                world.store.rewrite(None);
            }
            Event::Deliver(at) => world.reply(setup, at, None),
            Event::Lose(at) => {
                let is_write = world.network[at].is_write();
                world.reply(
                    setup,
                    at,
                    Some(StoreReply::Failed(if is_write { Effect::Unknown } else { Effect::NotApplied })),
                );
            }
            Event::Doubt(at) if setup.fault == Some(Fault::TakesDoubtForConflict) => {
                world.reply(setup, at, Some(StoreReply::Conflict(None)));
            }
            Event::Doubt(at) => world.reply(setup, at, Some(StoreReply::ConflictOrWritten)),
            Event::Throttle(at) => world.reply(setup, at, Some(StoreReply::Throttled(Effect::Unknown))),
            Event::Tick => {
                world.ticks -= 1;
                world.tick += 1;
            }
        }
        // Only a write that is still on its way can have an effect without a caller.
        world.network.retain(|request| request.is_awaited || request.reply.is_none() && request.is_write());
        world.network.sort_by_key(|request| (request.client, request.call.number));
        world
    }

    fn calls(&self, client: usize) -> impl Iterator<Item = Call> {
        self.callers.iter().filter(move |caller| caller.client() == client).filter_map(|caller| caller.call)
    }

    fn client(&self, setup: &Setup, client: usize) -> Client {
        let cancelled = self.calls(client).filter(|call| call.is_cancelled).map(|call| call.number).collect();
        let fresh_number = self.store.version.as_ref().map_or(0, |version| version.version.into());
        Client { tick: self.tick, cancelled, has_inbox: setup.posts.is_some(), fresh_number }
    }

    fn poll(&mut self, setup: &Setup, index: usize) {
        let now = local_time(self.tick);
        let client = self.callers[index].client();
        let mut environment = self.client(setup, client);
        let writer = &mut self.writers[client];
        let caller = &mut self.callers[index];
        let call = caller.call.unwrap_or_else(|| {
            // A renewal must outlast a tick, or no reply to its post could be late.
            let answer_by = now + TIME_LIMITS[if caller.stage == Stage::Renewing { 1 } else { index }];
            if setup.posts.is_some() && client == 0 && (caller.stage != Stage::Renewing || self.failures == 0) {
                writer.assume_lost_race(now);
            }
            let number = writer.submit(Submission::new(caller.next_edit(setup), answer_by), now);
            Call { number, answer_by, version: Store::age(self.store.version.as_ref()), is_cancelled: false }
        });
        caller.call = Some(call);
        match writer.next(call.number, &mut environment) {
            Step::Reply(mut reply) => {
                writer.leave(call.number);
                if let Ok(reply) = &mut reply {
                    self.seen.outdated_answer |= Store::age(reply.snapshot.version.as_ref()) < call.version;
                    self.seen.answer_by_post |= reply.is_by_post;
                    if setup.fault == Some(Fault::CountsFromReply) && reply.is_by_post {
                        reply.sent = now;
                    }
                }
                self.seen.false_loss |= caller.finish(reply, setup) && !self.is_broken;
            }
            Step::Send(request) => {
                let is_wanted = |member: &u64| {
                    self.calls(client).any(|call| call.number == *member && !call.is_cancelled && now < call.answer_by)
                };
                self.seen.unwanted_edit |= !request.members.iter().all(is_wanted);
                self.network.push(InFlight { client, call: *request, reply: None, is_awaited: true });
            }
            Step::Sleep(until) => self.seen.wait_beyond_limit |= until > call.answer_by,
            Step::AwaitReply(until) => {
                // The store keeps the request's own limit.
                let has_caller = |request: &&InFlight| request.call.members.contains(&call.number);
                let own = self.network.iter().filter(|request| request.client == client && request.is_awaited);
                let end = own.filter(has_caller).map(|request| request.call.options.answer_by).min();
                self.seen.wait_beyond_limit |= end.map_or(until, |end| end.min(until)) > call.answer_by;
            }
        }
    }

    fn serve(&mut self, setup: &Setup, at: usize) {
        let request = &mut self.network[at];
        let was_idle = self.store.record.is_idle();
        let reply = self.store.serve(&request.call, setup.fault);
        if self.duplicates > 0 && self.first_post.is_none() && request.client == 0 {
            self.first_post.clone_from(&request.call.post);
        }
        let is_break = setup.posts.is_some_and(|posts| posts.plot == Plot::Break);
        self.is_broken |= is_break && !was_idle && self.store.record.is_idle();
        request.reply = Some(reply);
    }

    /// Gives the writer the store's reply, or a failure in its place.
    fn reply(&mut self, setup: &Setup, at: usize, failure: Option<StoreReply<Version, Effect>>) {
        self.failures -= u8::from(failure.is_some());
        let environment = self.client(setup, self.network[at].client);
        let request = &mut self.network[at];
        request.is_awaited = false;
        if let Some(reply) = failure.or_else(|| request.reply.clone()) {
            self.writers[request.client].receive(request.call.clone(), reply, &environment);
        }
    }

    /// Whether the record has all callers that hold the lock, and their modes allow that.
    pub(super) fn is_exclusive(&self, setup: &Setup) -> bool {
        let holders: Vec<_> = self.callers.iter().filter(|caller| caller.is_holding() && !self.is_broken).collect();
        let fits = |caller: &&Caller| {
            let is_alone = holders.len() == 1 || setup.modes[caller.index] != Mode::Exclusive;
            is_alone && self.store.record.holder(&caller.id()).is_some()
        };
        holders.iter().all(fits)
    }

    /// Whether the record has an entry of a caller that has ended, or has a broken holder again. A try that has no
    /// answer yet may take the lock again after a break.
    pub(super) fn has_orphans(&self) -> bool {
        let has_ended = |caller: &Caller| caller.stage == Stage::Over;
        let is_revived = |caller: &Caller| {
            caller.is_holding() && caller.token != self.store.record.holder(&caller.id()).map(|holder| holder.token)
        };
        let is_orphan = |caller: &Caller| has_ended(caller) || self.is_broken && is_revived(caller);
        self.callers.iter().any(|caller| self.store.record.holder(&caller.id()).is_some() && is_orphan(caller))
    }

    pub(super) fn covers_its_leases(&self) -> bool {
        let is_covered = |caller: &Caller| {
            let Some((from, holder)) = caller.lease_from.zip(self.store.record.holder(&caller.id())) else {
                return true;
            };
            !caller.is_holding() || store_time(0, 0) + from.since(local_time(0)) + TTL <= holder.expires
        };
        self.callers.iter().all(is_covered)
    }

    pub(super) fn keeps_its_steps(&self) -> bool {
        self.callers[2].stage != Stage::InStep || self.store.record.holder(&ticket()).is_some()
    }

    pub(super) fn has_shared_write(&self) -> bool {
        self.network.iter().any(|request| request.call.swap.is_some() && request.call.members.len() > 1)
    }

    pub(super) fn has_overtaken_request(&self) -> bool {
        self.network.iter().filter(|request| request.client == 0 && request.is_awaited).count() > 1
    }
}
