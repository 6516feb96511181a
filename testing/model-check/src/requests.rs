//! How clients handle requests and replies. This code mirrors a `Writer` with one caller, and follows rules R1 to R3.

use crate::clock::reading;
use crate::world::key;
use crate::{Answer, Fault, Message, Operation, Setup, Stage, World};
use dlock_core::__private::{AcquireKind, AcquireOutcome, ExpiryView, UpdatePlan, plan_update};
use dlock_core::backend::record::{Entry, Holder, Record, Snapshot};
use dlock_core::backend::valid_until;
use dlock_core::{Mode, Moment};
use std::time::Duration;

impl World {
    pub(crate) fn start(&mut self, setup: &Setup, index: usize, operation: Operation) {
        let now = self.now();
        let client = &mut self.clients[index];
        match (&mut client.stage, operation) {
            (stage @ Stage::Idle, Operation::Acquire(kind)) => {
                client.started += 1;
                *stage = Stage::Acquiring { kind, in_doubt: false, refreshed: Moment::MIN, sent: now };
                if setup.has_gate && kind == AcquireKind::Enqueue && setup.modes[index] == Mode::Exclusive {
                    return self.send_take(setup, index);
                }
            }
            (Stage::Acquiring { sent, .. }, Operation::Acquire(_)) => *sent = now,
            (stage @ Stage::Holding { .. }, Operation::Release) => {
                let in_doubt = matches!(stage, Stage::Holding { in_doubt: true, .. });
                *stage = Stage::Releasing { in_doubt };
                // The client ignores the reply to a renewal that is in flight.
                client.pending = None;
                self.disconnect(index);
            }
            _ => {}
        }
        let start = self.cached(setup, index, operation).map(|snapshot| (snapshot, false));
        self.update(setup, index, operation, start);
    }

    /// Returns the client's cached record, or `None` if the client must read the record first. A real client would
    /// write without reading first, but the model would then have more states.
    fn cached(&mut self, setup: &Setup, index: usize, operation: Operation) -> Option<Snapshot<u8>> {
        let now = self.now();
        self.observe_machine_clock(setup, index);
        let client = &mut self.clients[index];
        let cached = client.cached.take()?;
        let writes_lease = matches!(operation, Operation::Acquire(_) | Operation::Renew);
        let ttl = if writes_lease && !setup.has(Fault::ReadsClockOnce) { setup.ttl } else { Duration::MAX };
        client.expiry.can_write_lease(ttl, now).then(|| Snapshot::new(Some(cached), None))
    }

    fn observe_machine_clock(&mut self, setup: &Setup, index: usize) {
        if setup.machine_clock {
            let now = self.now();
            let store_time = self.store_time();
            self.clients[index].expiry.observe(&reading(store_time, now, now));
        }
    }

    pub(crate) fn read_clock(&mut self, setup: &Setup, index: usize) {
        let now = self.now();
        let store_time = self.store_time();
        self.clients[index].expiry.observe(&reading(store_time, now - setup.clock_uncertainty, now));
    }

    /// Reads the record and the store's clock. A read takes no time in this model.
    fn read(&self, setup: &Setup) -> Snapshot<u8> {
        let now = self.now();
        let reading = reading(self.store_time(), now - setup.clock_uncertainty, now);
        Snapshot { record: self.record.clone(), version: self.version, ..Snapshot::new(None, Some(reading)) }
    }

    /// Plans an update and sends it, in the same way as `Writer::begin`. `start` is the record, if the client already
    /// has it. The `bool` is `true` if the record comes from the store, and `false` if it comes from the client's
    /// cache.
    fn update(&mut self, setup: &Setup, index: usize, operation: Operation, mut start: Option<(Snapshot<u8>, bool)>) {
        let now = self.now();
        loop {
            let (snapshot, was_read) = match start.take() {
                Some(start) => start,
                None => (self.read(setup), true),
            };
            self.observe_machine_clock(setup, index);
            let client = &mut self.clients[index];
            let mut view = client.expiry.view(&key(), &snapshot, now).expect("the time is known");
            if setup.has(Fault::TrustsClockAfterJump) {
                view.alive.clear();
                view.expired.clear();
            }
            let entry = client.entry(setup);
            let always_write =
                operation == Operation::Withdraw { always_write: true } && !setup.has(Fault::WithdrawalWritesNothing);
            let change = |record: &mut Record| apply(setup, operation, entry, record, &view);
            match plan_update(&snapshot.record, was_read, always_write, change) {
                UpdatePlan::Read => {}
                UpdatePlan::Answer(answer) => {
                    client.cached = snapshot.version.map(|version| (version, snapshot.record));
                    return self.finish_operation(setup, index, operation, answer, now);
                }
                UpdatePlan::Write { next, granted, answer } => {
                    client.pending = Some(operation);
                    let expected = snapshot.version;
                    self.network.push(Message::Swap {
                        client: index,
                        is_awaited: true,
                        expected,
                        is_at_gate: setup.has_gate && !client.is_in_doubt()
                            || setup.has(Fault::WithdrawsAtGate) && always_write,
                        next,
                        granted,
                        operation,
                        answer,
                        sent: now,
                    });
                    return;
                }
            }
        }
    }

    pub(crate) fn receive(&mut self, setup: &Setup, message: Message) {
        let now = self.now();
        match message {
            Message::Swap { .. } | Message::Take { .. } => {}
            Message::Written { client: index, version, record, operation, answer, sent, store_time } => {
                let client = &mut self.clients[index];
                client.expiry.observe_write(store_time.map(|time| reading(time, sent, now)).as_ref());
                client.pending = None;
                client.cached = version.map(|version| (version, record));
                self.finish_operation(setup, index, operation, answer, sent);
            }
            Message::Conflict { client: index, operation, version, record, sent, store_time } => {
                self.clients[index].pending = None;
                let reading = Some(reading(store_time, sent, now));
                let snapshot = Snapshot { record, version, ..Snapshot::new(None, reading) };
                self.update(setup, index, operation, Some((snapshot, true)));
            }
            Message::Granted { client: index, holder } => {
                let client = &mut self.clients[index];
                let Stage::Acquiring { kind: AcquireKind::Refresh, in_doubt, refreshed, sent } = client.stage else {
                    return;
                };
                let refreshed = if setup.has(Fault::CountsFromUnansweredRefresh) { sent } else { refreshed };
                let valid_until = client.expiry.valid_until(&holder, refreshed, setup.ttl, now);
                // If a refresh is in flight, the client ignores this read and waits for the reply to the refresh.
                if client.id() == holder.entry.id && now < valid_until && client.pending.is_none() {
                    client.stage = Stage::Holding { token: holder.token, valid_until, in_doubt, was_lost: false };
                }
            }
        }
    }

    /// Moves a client to its next stage once the result of its operation is known.
    fn finish_operation(&mut self, setup: &Setup, index: usize, operation: Operation, answer: Answer, sent: Moment) {
        let now = self.now();
        let client = &mut self.clients[index];
        let end_of_lease = |holder: &Holder| match setup.fault {
            Some(Fault::CountsFromReply) => valid_until(now, setup.ttl),
            Some(Fault::IgnoresTimeInReply) => valid_until(sent, setup.ttl),
            _ => client.expiry.valid_until(holder, sent, setup.ttl, now),
        };
        let in_doubt = client.is_in_doubt();
        match answer {
            Answer::Acquire(outcome) if matches!(client.stage, Stage::Acquiring { .. }) => match outcome {
                AcquireOutcome::Granted(holder) => {
                    let valid_until = end_of_lease(&holder);
                    client.stage = if now < valid_until {
                        Stage::Holding { token: holder.token, valid_until, in_doubt, was_lost: false }
                    } else {
                        // The lease had already ended by the time the client learned of the grant.
                        Stage::Releasing { in_doubt }
                    };
                }
                AcquireOutcome::Queued => {
                    client.stage = Stage::Acquiring { kind: AcquireKind::Refresh, in_doubt, refreshed: sent, sent };
                }
                AcquireOutcome::NotFound => {
                    client.acquisition += 1;
                    let kind = AcquireKind::Enqueue;
                    let refreshed = Moment::MIN;
                    client.stage = Stage::Acquiring { kind, in_doubt, refreshed, sent };
                }
                AcquireOutcome::Held | AcquireOutcome::ModeConflict(_) => self.end_acquisition(index, in_doubt),
            },
            Answer::Acquire(_) => {}
            Answer::Renew(None) => self.end_acquisition(index, in_doubt),
            Answer::Renew(Some(holder)) => {
                let extended = end_of_lease(&holder);
                if let Stage::Holding { valid_until, was_lost, .. } = &mut client.stage {
                    if now < *valid_until || setup.has(Fault::LateRenewalRevives) {
                        *valid_until = (*valid_until).max(extended);
                    }
                    self.violations.revived |= *was_lost && now < *valid_until;
                }
            }
            Answer::Remove if operation == Operation::Release => self.end_acquisition(index, in_doubt),
            Answer::Remove => client.finish(),
        }
    }

    /// Ends an acquisition. If a request may still be in flight, the client also cancels the acquisition in the store
    /// (rule R3).
    fn end_acquisition(&mut self, index: usize, in_doubt: bool) {
        let client = &mut self.clients[index];
        if in_doubt {
            client.stage = Stage::Withdrawing { in_doubt };
        } else {
            client.finish();
        }
    }

    /// Makes a client stop waiting for a reply. The store may still carry out the request.
    pub(crate) fn fail_operation(&mut self, setup: &Setup, index: usize) {
        let client = &mut self.clients[index];
        let pending = client.pending.take();
        if let (Stage::Acquiring { kind, in_doubt, refreshed, .. }, Some(Operation::Acquire(_))) =
            (&mut client.stage, pending)
        {
            *in_doubt = true;
            if setup.has(Fault::LostRefreshIsForgotten) && *kind == AcquireKind::Refresh {
                (*kind, *refreshed) = (AcquireKind::Enqueue, Moment::MIN);
                client.acquisition += 1;
            }
        }
    }
}

fn apply(setup: &Setup, operation: Operation, entry: Entry, record: &mut Record, view: &ExpiryView) -> Answer {
    let id = entry.id.clone();
    let requested = entry.tokens;
    let before = record.clone();
    let answer = match operation {
        Operation::Acquire(AcquireKind::Refresh) if setup.has(Fault::RefreshCreates) => {
            Answer::Acquire(record.acquire(entry, AcquireKind::Enqueue, view))
        }
        Operation::Acquire(kind) => Answer::Acquire(record.acquire(entry, kind, view)),
        Operation::Renew => Answer::Renew(record.renew(&id, view)),
        Operation::Release | Operation::Withdraw { .. } => {
            record.remove(&id, view);
            Answer::Remove
        }
    };
    if setup.has(Fault::RenewalKeepsLaterEnd) {
        for holder in &mut record.holders {
            let old_end = before.holder(&holder.entry.id).map_or(holder.expires, |old| old.expires);
            holder.expires = holder.expires.max(old_end);
        }
    }
    if setup.has(Fault::RangesRunAhead) {
        for holder in record.holders.iter_mut().filter(|holder| holder.token > before.last_token) {
            holder.entry.tokens = requested;
            record.last_token = holder.last_token();
        }
    }
    if setup.has(Fault::TokensRepeat) && before.last_token > 0 && record.last_token > before.last_token {
        record.last_token = before.last_token;
        let new = record.holders.iter_mut().filter(|holder| holder.token > before.last_token);
        new.for_each(|holder| holder.token = before.last_token);
    }
    answer
}
