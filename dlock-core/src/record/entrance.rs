//! How an acquisition passes a store's [gate](super::gate).

use super::backend::lock_info;
use super::gate::{Entered, Gate, Gates, LONGEST_HOLD, Take, Visit};
use super::updater::RecordUpdater;
use super::{Edit, Entry, ExpiryView, Holder, MAX_TOKEN_LEAD, Record, RecordStore, Snapshot};
use crate::backend::lease::queue_ttl;
use crate::flow::batcher::Batching;
use crate::flow::throttling::report_round_trip;
use crate::{Effect, Mode, Moment, Request, Result, drift, locked};
use std::sync::Arc;
use std::time::Duration;

/// In a crowd, a request may wait this many times as long as the client's last one, up to [`LONGEST_WAIT`] (rule G6).
const WAIT_FACTOR: u32 = 3;
/// Enough for a thousand clients with the longest holds.
const LONGEST_WAIT: Duration = Duration::from_secs(200);

pub(super) type PassedGate<S> = Arc<dyn Gate<<S as RecordStore>::Version>>;

/// Where an acquisition stands after the gate.
pub(super) enum Entrance<S: RecordStore> {
    /// The record has granted the lock.
    Taken(Taken, Option<PassedGate<S>>),
    /// The acquisition must go on in the record, through the gate if it has one.
    Record(Option<PassedGate<S>>),
    /// The request was cancelled, and has left nothing behind.
    Cancelled,
}

enum Visited<S: RecordStore> {
    Entered(Entrance<S>),
    /// The gate has stayed closed for this time.
    InVain(Duration),
}

pub(super) struct Taken {
    pub(super) holder: Holder,
    pub(super) sent: Moment,
    /// How long after `sent` the lease expires.
    pub(super) ttl: Duration,
}

/// An answered request.
struct GateReply<S: RecordStore> {
    entered: Entered<S::Version>,
    view: ExpiryView,
    sent: Moment,
    ttl: Duration,
}

impl<S: RecordStore> GateReply<S> {
    /// Whether a take has failed outside an open gate, and the lock changes hands quickly. If the record allowed the
    /// take, another client has just used the lock (rule G2).
    fn shows_contention(&self, request: &Request) -> bool {
        let Entered { gate, is_closed, snapshot: Snapshot { record, .. } } = &self.entered;
        let was_just_used = if record.is_idle() {
            record.last_exclusive == record.last_token
        } else {
            record.holder(&request.holder()).is_none() && !time_to_keep(record, &self.view).is_zero()
        };
        gate.is_none() && !is_closed && was_just_used
    }

    fn shows_another_holder(&self, request: &Request) -> bool {
        let mut holders = self.entered.snapshot.record.holders.iter();
        holders.any(|holder| {
            holder.entry.id != request.holder() && !self.view.is_expired(&holder.entry.id, holder.expires)
        })
    }
}

impl<S: RecordStore> RecordUpdater<S> {
    pub(super) async fn enter(self: &Arc<Self>, request: &Request) -> Result<Entrance<S>> {
        let is_first_request = !request.has_waited() && !request.is_in_doubt();
        if !is_first_request || request.mode() != Mode::Exclusive || request.is_bulk {
            return Ok(Entrance::Record(None));
        }
        let mut in_vain = Duration::ZERO;
        while let Some(gates) = self.store.gates()
            && !request.cancel().is_fired()
            && in_vain < LONGEST_WAIT
        {
            match self.visit(gates, request, in_vain).await? {
                Visited::Entered(entrance) => return Ok(entrance),
                Visited::InVain(wait) => in_vain = wait,
            }
        }
        Ok(Entrance::Record(None))
    }

    /// First asks without waiting, so that a free lock gets its whole TTL, and a caller learns at once who holds a busy
    /// one. That request takes the gate only if the lock was busy at this client's last request (rule G5).
    ///
    /// `in_vain` is how long the request has waited at its last visit.
    async fn visit(
        self: &Arc<Self>,
        gates: &dyn Gates<S::Version>,
        request: &Request,
        in_vain: Duration,
    ) -> Result<Visited<S>> {
        let key = request.key();
        let ttl = request.ttl().get();
        let answer_by = self.clock.now() + request.op_timeout();
        let cached = self.record(key);
        self.wait_for_turn(&cached, request, answer_by).await;
        if !self.knows_time(ttl) {
            let snapshot = self.read(key, answer_by).await?;
            self.view(key, &snapshot)?;
            cached.remember(snapshot);
            report_round_trip();
        }
        let visit = Visit { key: key.clone(), wait: Duration::ZERO, answer_by, has_leases: false };
        let last_wait = *locked(&cached.last_wait);
        let first_gate = last_wait.and(Some(gates));
        let Some(mut reply) = self.take(first_gate, request, &visit, request.tokens(), ttl).await? else {
            return Ok(Visited::Entered(Entrance::Record(None)));
        };
        if reply.shows_another_holder(request) {
            // A short wait may end before the request has joined the queue (rule T6).
            request.report_lost_race();
        }
        if reply.shows_contention(request) {
            // Without the gate, a compare-and-swap would keep losing against a client that takes the lock in a loop.
            report_round_trip();
            let again = self.take(Some(gates), request, &visit, request.tokens(), ttl).await?;
            reply = again.unwrap_or(reply);
        }
        self.record_round_trip(reply.sent);
        let record = &reply.entered.snapshot.record;
        let usual = patience(record, &reply.view, queue_ttl(ttl));
        let wait = if has_just_changed_hands(record, &reply.view) {
            usual.max(in_vain.max(last_wait.unwrap_or_default()) * WAIT_FACTOR).min(LONGEST_WAIT)
        } else if in_vain.is_zero() {
            usual
        } else {
            Duration::ZERO
        };
        let is_closed = reply.entered.is_closed;
        let is_contended = record.holder(&request.holder()).is_none() && (is_closed || !record.is_idle());
        *locked(&cached.last_wait) = is_contended.then_some(Duration::ZERO);
        if is_contended && is_closed && !wait.is_zero() {
            request.report_waiting(lock_info(&*self.store, key, &reply.entered.snapshot, &reply.view));
            if request.cancel().is_fired() {
                return Ok(Visited::Entered(Entrance::Cancelled));
            }
            let began = self.clock.now();
            let answer_by = began + wait + request.op_timeout();
            let visit = Visit { wait, answer_by, has_leases: self.has_leases(), ..visit };
            let tokens = request.tokens().max(super::acquire::MIN_TOKENS_WHEN_QUEUED);
            let waited = tokio::select! {
                biased;
                waited = self.take(Some(gates), request, &visit, tokens, queue_ttl(ttl)) => waited?,
                () = request.cancel().fired() => return self.leave(request).await.map(Visited::Entered),
            };
            let took = self.clock.now().since(began);
            if waited.as_ref().is_some_and(|reply| reply.entered.gate.is_some()) {
                *locked(&cached.last_wait) = Some(took);
            } else if took + drift(wait) >= wait {
                return Ok(Visited::InVain(wait));
            }
            let Some(waited) = waited else { return Ok(Visited::Entered(Entrance::Record(None))) };
            reply = waited;
        }
        let GateReply { entered: Entered { gate, snapshot, .. }, sent, ttl, .. } = reply;
        let holder = snapshot.record.holder(&request.holder()).cloned();
        if holder.is_some() && !is_contended {
            self.count_take(&cached, snapshot, sent);
        } else {
            cached.remember(snapshot);
        }
        let gate = gate.map(Arc::from);
        Ok(Visited::Entered(match holder {
            Some(holder) => Entrance::Taken(Taken { holder, sent, ttl }, gate),
            None => {
                report_round_trip();
                Entrance::Record(gate)
            }
        }))
    }

    /// Asks for a lease that expires `ttl` from now, however long the request waits (rule E6). Without `gates`, the
    /// request only tests the gate, and may share its statement with those for other locks.
    async fn take(
        &self,
        gates: Option<&dyn Gates<S::Version>>,
        request: &Request,
        visit: &Visit,
        tokens: u32,
        ttl: Duration,
    ) -> Result<Option<GateReply<S>>> {
        // Read the local clock first (rule E3).
        let sent = self.clock.now();
        let now = self.view(request.key(), &Snapshot::new(None, None))?.now;
        let tokens = tokens.min(u32::try_from(MAX_TOKEN_LEAD).unwrap_or(1));
        let entry = Entry { tokens, ..Entry::of(request, self.store.origin()) };
        let take = Take::new(entry, now.latest + ttl, now.earliest);
        let entered = match gates {
            Some(gates) => gates.enter(&take, visit).await?,
            None => Box::pin(self.batches.takes.send((take, visit.clone()), Batching::Welcome)).await?,
        };
        let Some(entered) = entered else { return Ok(None) };
        self.observe_write(entered.snapshot.reading.as_ref());
        Ok(Some(GateReply { view: self.view(request.key(), &entered.snapshot)?, entered, sent, ttl }))
    }

    /// The request may still wait in the store. A write without the gate stops it (rule G2).
    async fn leave(self: &Arc<Self>, request: &Request) -> Result<Entrance<S>> {
        let left = self.edit(request.key(), Edit::Withdraw(request.holder()), request.op_timeout());
        left.await.map(|_| Entrance::Cancelled).map_err(|error| error.with_effect(Effect::Unknown))
    }
}

/// A token is the time of its grant (rule F1).
fn has_just_changed_hands(record: &Record, view: &ExpiryView) -> bool {
    Duration::from_micros(view.now.unix_micros.abs_diff(record.last_token)) < LONGEST_HOLD * 2
}

/// How long a request usually waits at the gate. A third of its lease must be left, and a frozen holder may delay it
/// only until its expiry.
fn patience(record: &Record, view: &ExpiryView, ttl: Duration) -> Duration {
    let ends = record.holders.iter().map(|holder| (holder.expires + view.margin).since(view.now.earliest));
    // A holder whose lease came from a long wait has little time left, but will pass the gate on soon.
    let frozen = record.holders.iter().zip(ends).filter(|(holder, _)| holder.entry.ttl() < ttl).map(|(_, left)| left);
    frozen.fold(ttl * 2 / 3, Duration::min)
}

/// How long a waiter in the record's queue keeps the gate. While holds are short, the others stay behind the gate, and
/// the queue empties.
pub(super) fn time_to_keep(record: &Record, view: &ExpiryView) -> Duration {
    LONGEST_HOLD.saturating_sub(super::planner::age_of_newest_lease(record, view))
}
