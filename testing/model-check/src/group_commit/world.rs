//! [`World`]: the store, the network, and two clients with their writers.

use super::caller::{Call, Caller, Stage};
use super::{Fault, Setup};
use crate::clock::{local_time, store_time};
use crate::world::key;
use dlock_core::__private::{Environment, Step, StoreCall, StoreReply, Submission, Writer};
use dlock_core::__private::{ExpiryView, StoreNow};
use dlock_core::backend::record::{Record, Snapshot};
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
    /// A second passes.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    client: usize,
    call: StoreCall<u8>,
    /// Set when the store has carried the request out.
    reply: Option<StoreReply<u8, Effect>>,
    is_awaited: bool,
}

/// The violations that only a step shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Seen {
    pub(super) unwanted_edit: bool,
    pub(super) outdated_answer: bool,
    pub(super) wait_beyond_limit: bool,
    pub(super) false_loss: bool,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    version: Option<u8>,
    record: Record,
    writers: [Writer<u8, Effect>; 2],
    callers: [Caller; 3],
    network: Vec<InFlight>,
    tick: u8,
    /// What is left of the limits in the setup.
    failures: u8,
    departures: u8,
    ticks: u8,
    pub(super) seen: Seen,
}

struct Client {
    tick: u8,
    cancelled: Vec<u64>,
}

impl Environment<u8, Effect> for Client {
    fn now(&self) -> Moment {
        local_time(self.tick)
    }

    fn view(&mut self, _: &Snapshot<u8>) -> Result<ExpiryView, Effect> {
        let now = store_time(self.tick, 0);
        Ok(ExpiryView { now: StoreNow { earliest: now, latest: now, unix_micros: now.0 }, ..ExpiryView::default() })
    }

    fn knows_time(&mut self, _: Duration) -> bool {
        true
    }

    // Pauses only delay a caller, and the model delays each caller in every possible way anyway.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    fn jitter(&self, _: Duration) -> Duration {
        Duration::ZERO
    }

    fn is_cancelled(&self, caller: u64) -> bool {
        self.cancelled.contains(&caller)
    }
}

impl World {
    pub(super) fn new(&Setup { failures, departures, ticks, .. }: &Setup) -> Self {
        Self {
            version: None,
            record: Record::default(),
            writers: [(); 2].map(|()| Writer::new(key())),
            callers: [0, 1, 2].map(|index| Caller { index, stage: Stage::Trying, call: None }),
            network: Vec::new(),
            tick: 0,
            failures,
            departures,
            ticks,
            seen: Seen::default(),
        }
    }

    pub(super) fn events(&self, events: &mut Vec<Event>) {
        for Caller { index, stage, call } in &self.callers {
            events.extend((*stage != Stage::Over).then_some(Event::Poll(*index)));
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
            Event::Serve(at) => world.serve(at),
            Event::Deliver(at) => world.reply(at, None),
            Event::Lose(at) => {
                let is_write = world.network[at].call.swap.is_some();
                world.reply(at, Some(StoreReply::Failed(if is_write { Effect::Unknown } else { Effect::NotApplied })));
            }
            Event::Doubt(at) if setup.fault == Some(Fault::TakesDoubtForConflict) => {
                world.reply(at, Some(StoreReply::Conflict(None)));
            }
            Event::Doubt(at) => world.reply(at, Some(StoreReply::ConflictOrWritten)),
            Event::Throttle(at) => world.reply(at, Some(StoreReply::Throttled(Effect::Unknown))),
            Event::Tick => {
                world.ticks -= 1;
                world.tick += 1;
            }
        }
        // Only a write that is still on its way can have an effect without a caller.
        world.network.retain(|request| request.is_awaited || request.reply.is_none() && request.call.swap.is_some());
        world.network.sort_by_key(|request| (request.client, request.call.number));
        world
    }

    fn calls(&self, client: usize) -> impl Iterator<Item = Call> {
        self.callers.iter().filter(move |caller| caller.client() == client).filter_map(|caller| caller.call)
    }

    fn client(&self, client: usize) -> Client {
        let cancelled = self.calls(client).filter(|call| call.is_cancelled).map(|call| call.number).collect();
        Client { tick: self.tick, cancelled }
    }

    fn poll(&mut self, setup: &Setup, index: usize) {
        let now = local_time(self.tick);
        let client = self.callers[index].client();
        let mut environment = self.client(client);
        let writer = &mut self.writers[client];
        let caller = &mut self.callers[index];
        let call = caller.call.unwrap_or_else(|| {
            let answer_by = now + TIME_LIMITS[index];
            let number = writer.submit(Submission::new(caller.next_edit(setup.modes[index]), answer_by), now);
            Call { number, answer_by, version: self.version, is_cancelled: false }
        });
        caller.call = Some(call);
        match writer.next(call.number, &mut environment) {
            Step::Reply(reply) => {
                writer.leave(call.number);
                self.seen.outdated_answer |= reply.as_ref().is_ok_and(|reply| reply.snapshot.version < call.version);
                self.seen.false_loss |= caller.finish(reply);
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

    fn serve(&mut self, at: usize) {
        let present = Snapshot::new(self.version.map(|version| (version, self.record.clone())), None);
        let request = &mut self.network[at];
        request.reply = Some(match &request.call.swap {
            None => StoreReply::Read(present),
            Some(swap) if swap.change.expected == self.version => {
                self.version = Some(self.version.map_or(0, |version| version + 1));
                self.record = swap.change.next.clone();
                StoreReply::Written { version: self.version, lag: Duration::ZERO }
            }
            Some(_) => StoreReply::Conflict(Some(present)),
        });
    }

    /// Gives the writer the store's reply, or a failure in its place.
    fn reply(&mut self, at: usize, failure: Option<StoreReply<u8, Effect>>) {
        self.failures -= u8::from(failure.is_some());
        let environment = self.client(self.network[at].client);
        let request = &mut self.network[at];
        request.is_awaited = false;
        if let Some(reply) = failure.or_else(|| request.reply.clone()) {
            self.writers[request.client].receive(request.call.clone(), reply, &environment);
        }
    }

    /// Whether the record has all callers that hold the lock, and their modes allow that.
    pub(super) fn is_exclusive(&self, setup: &Setup) -> bool {
        let holders: Vec<_> = self.callers.iter().filter(|caller| caller.stage == Stage::Holding).collect();
        let fits = |caller: &&Caller| {
            let is_alone = holders.len() == 1 || setup.modes[caller.index] != Mode::Exclusive;
            is_alone && self.record.holder(&caller.id()).is_some()
        };
        holders.iter().all(fits)
    }

    pub(super) fn has_orphans(&self) -> bool {
        self.callers.iter().any(|caller| caller.stage == Stage::Over && self.record.holder(&caller.id()).is_some())
    }

    pub(super) fn has_shared_write(&self) -> bool {
        self.network.iter().any(|request| request.call.swap.is_some() && request.call.members.len() > 1)
    }

    pub(super) fn has_overtaken_request(&self) -> bool {
        self.network.iter().filter(|request| request.client == 0 && request.is_awaited).count() > 1
    }
}
