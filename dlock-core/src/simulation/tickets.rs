//! Programs that share tickets. Any process may run a step under a ticket, renew it, adopt it or release it.

use super::call::Call;
use super::chance::{below, one_in, pick, up_to};
use super::model::{Model, Rule};
use super::work::KEYS;
use crate::{ErrorKind, Held, LockGuard, Moment, Result, Ticket, locked};
use std::time::Duration;

/// The last of these times outlasts a night.
const TIMES: &[Duration] = &[Duration::from_secs(3), Duration::from_secs(300), Duration::from_secs(3 * 3_600)];
/// How long a step may need to stop after it has lost its lock.
const GRACE_MILLIS: u64 = 3_000;

/// A ticket that a program has received.
pub(super) struct Issued {
    pub(super) ticket: Ticket,
    pub(super) made: Moment,
    /// The store must keep the lock until then.
    pub(super) until: Moment,
    /// How many calls have begun to adopt or release the ticket.
    pub(super) adopters: usize,
    adoptions: usize,
    /// How many renewals have begun, and how many of them have succeeded. Any other one may still take effect.
    renewals: [usize; 2],
}

pub(super) struct Step {
    pub(super) process: usize,
    pub(super) held: Held,
    pub(super) share: Held,
    /// Whether the work of the step may still run while only `share` is valid.
    has_grace: bool,
}

impl Model {
    pub(super) fn is_live(&self, issued: &Issued) -> bool {
        issued.adopters == 0 && self.now() < issued.until && !self.broken.contains(issued.ticket.holder())
    }

    pub(super) fn is_running(&self, step: &Step) -> bool {
        let last = if step.has_grace { &step.share } else { &step.held };
        self.is_intact(step.process, last) && !self.broken.contains(&step.held.holder())
    }
}

impl Call {
    pub(super) async fn use_a_ticket(&self) -> Result<()> {
        let chosen = {
            let model = self.world.model();
            let is_wanted = |index: &usize| model.is_live(&model.tickets[*index]) || one_in(4);
            let index = (0..model.tickets.len()).rev().filter(is_wanted).nth(pick(&[0, 0, 0, 1]));
            index.map(|index| (index, model.tickets[index].ticket.clone()))
        };
        let Some((index, ticket)) = chosen.filter(|_| !one_in(8)) else {
            let lock = if one_in(8) { self.job(pick(KEYS)) } else { self.lock(pick(KEYS)) };
            return self.send_a_ticket(self.acquire(&lock).await?).await;
        };
        if one_in(2) {
            let process = pick(&locked(&self.world.processes));
            let ticket = ticket.clone();
            self.start_rival(process, move |rival| async move {
                rival.clock().sleep(up_to(pick(&[5, 50, 500]))).await;
                rival.use_ticket(index, &ticket).await
            });
        }
        self.use_ticket(index, &ticket).await
    }

    /// Makes a ticket. Sometimes another process adopts it soon, as the receiver of a message does.
    async fn send_a_ticket(&self, guard: LockGuard) -> Result<()> {
        self.hand_over(guard).await?;
        if one_in(3) {
            let index = self.world.model().tickets.len() - 1;
            let ticket = self.world.model().tickets[index].ticket.clone();
            let process = pick(&locked(&self.world.processes));
            self.start_rival(process, move |rival| async move {
                rival.clock().sleep(up_to(2_000)).await;
                rival.name(ticket.key().as_str());
                rival.adopt(index, &ticket).await
            });
        }
        Ok(())
    }

    async fn use_ticket(&self, index: usize, ticket: &Ticket) -> Result<()> {
        self.name(ticket.key().as_str());
        match below(10) {
            0..4 => self.step(index, ticket).await,
            4..7 => self.renew(index, ticket).await,
            7..9 => self.adopt(index, ticket).await,
            _ => self.release(index, ticket).await,
        }
    }

    pub(super) async fn hand_over(&self, guard: LockGuard) -> Result<()> {
        let time = pick(TIMES);
        let until = self.clock().now() + time;
        self.note(format_args!("makes a ticket for {time:?}"));
        self.world.parking.notify_waiters();
        // An adopter's lock has the label of its process.
        let numbers = [self.number, self.process.id];
        locked(&self.world.cut_off).extend(numbers.map(|number| (number, self.process.clone())));
        let ticket = self.impatiently(self.within(self.requests(3), guard.into_ticket(time))).await;
        let ticket = ticket.inspect_err(|_| self.world.model().told(|promise| promise.call == self.number))?;
        let made = self.clock().now();
        self.world.model().tickets.push(Issued { ticket, made, until, adopters: 0, adoptions: 0, renewals: [0, 0] });
        Ok(())
    }

    /// No call may take a ticket for used up that the store must still have.
    fn honoured<T>(&self, index: usize, result: Result<T>) -> Result<T> {
        let is_refused =
            result.as_ref().is_err_and(|error| error.kind() == ErrorKind::LeaseLost && error.lost_cause().is_none());
        let mut model = self.world.model();
        let is_live = model.is_live(&model.tickets[index]);
        model.meet_if(Rule::TicketStaysForItsTime, is_live);
        if is_refused && is_live {
            model.violation(Rule::TicketStaysForItsTime, format_args!("call {} was refused", self.number));
        }
        result
    }

    async fn step(&self, index: usize, ticket: &Ticket) -> Result<()> {
        self.note(format_args!("begins a step under {ticket}"));
        let borrowed = self.impatiently(self.process.locks.borrow_ticket(ticket, None)).await;
        let [guard, share] = self.honoured(index, borrowed)?;
        // With the longest TTL, the ticket may end right after the step's lease, so there is no time to stop.
        let has_grace = self.world.settings.ttl * 3 <= Ticket::STEP_TTL;
        {
            let mut model = self.world.model();
            model.note(format_args!("call {} runs its step", self.number));
            model.check_new_guard(self, &guard);
            let mut holds = model.holds.iter().filter(|hold| hold.held.key() == ticket.key());
            if holds.any(|hold| model.is_intact(hold.process.id, &hold.held))
                && model.is_intact(self.process.id, &guard)
            {
                model.violation(Rule::OneHolder, format_args!("call {} runs a step beside a holder", self.number));
            }
            model.meet(Rule::StepEndsWithItsLock);
            model.steps.push(Step { process: self.process.id, held: guard.held(), share: share.held(), has_grace });
        }
        let clock = self.clock();
        if clock.timeout_at(clock.now() + up_to(pick(&[10, 3_000, 12_000])), guard.lost()).await.is_some() && has_grace
        {
            self.note("has lost its step's lock");
            clock.sleep(up_to(GRACE_MILLIS)).await;
        }
        let released = guard.release();
        drop(share);
        released.await
    }

    async fn renew(&self, index: usize, ticket: &Ticket) -> Result<()> {
        let time = pick(TIMES);
        let until = self.clock().now() + time;
        self.note(format_args!("renews {ticket} for {time:?}"));
        let before = {
            let issued = &mut self.world.model().tickets[index];
            issued.until = issued.until.min(until);
            issued.renewals[0] += 1;
            issued.renewals
        };
        let renew = self.within(self.requests(2), self.process.locks.renew_ticket(ticket, time));
        self.honoured(index, self.impatiently(renew).await)?;
        let issued = &mut self.world.model().tickets[index];
        if issued.renewals == before && before[0] == before[1] + 1 {
            issued.until = until;
        }
        issued.renewals[1] += 1;
        Ok(())
    }

    /// Adopts or releases a ticket.
    async fn take<T>(&self, index: usize, call: impl Future<Output = Result<T>>) -> Result<T> {
        let began = self.clock().now();
        self.world.model().tickets[index].adopters += 1;
        let taken = self.impatiently(call).await;
        let mut model = self.world.model();
        let issued = &mut model.tickets[index];
        issued.adoptions += usize::from(taken.is_ok());
        let had_to_succeed = issued.adopters == 1 && self.clock().now() < issued.until && self.has_run_since(began);
        let Issued { adopters, adoptions, .. } = *issued;
        model.meet_if(Rule::OneAdoption, adopters > 1);
        if adoptions > 1 {
            model.violation(Rule::OneAdoption, format_args!("call {}", self.number));
        }
        let is_refused = taken.as_ref().is_err_and(|error| error.kind() == ErrorKind::LeaseLost);
        if is_refused && had_to_succeed && self.world.is_calm_since(began) {
            model.violation(Rule::TicketStaysForItsTime, format_args!("call {} was refused", self.number));
        }
        taken
    }

    async fn adopt(&self, index: usize, ticket: &Ticket) -> Result<()> {
        self.note(format_args!("adopts {ticket}"));
        let locks = &self.process.locks;
        let guard = self.take(index, locks.adopt(ticket)).await?;
        self.acquired(&locks.lock(guard.name()), &guard);
        // The steps have sent the ticket's token to their fences.
        if guard.token() <= ticket.token() {
            self.violation(Rule::TokensGrow, format_args!("has token {} after {ticket}", guard.token()));
        }
        // An adopter holds its lock in one store only (rule M4).
        self.world
            .model()
            .holds
            .iter_mut()
            .filter(|hold| hold.call == self.number)
            .for_each(|hold| hold.is_in_both = false);
        // Few calls adopt a ticket, so many of them must last long enough to need renewals.
        if one_in(2) {
            self.clock().sleep(self.world.settings.ttl + up_to(1_000)).await;
        }
        self.work().await;
        if one_in(3) { self.hand_over(guard).await } else { self.end(guard.held(), guard.release()).await }
    }

    async fn release(&self, index: usize, ticket: &Ticket) -> Result<()> {
        self.note(format_args!("releases {ticket}"));
        let limit = one_in(3).then(|| up_to(5_000));
        let longest = limit.map_or(Duration::MAX, |limit| limit + self.requests(6));
        self.take(index, self.within(longest, self.process.locks.release_ticket(ticket, limit))).await
    }
}
