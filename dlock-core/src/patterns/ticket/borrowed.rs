//! [`Borrowed`]: a lease on the lock of a ticket, which stays parked (rule P6).

use super::Ticket;
use crate::backend::lease::{renew_by, slowest_reply};
use crate::backend::{Parked, valid_until};
use crate::client::store::Store;
use crate::{
    Deadline, Effect, Error, FencingToken, HolderId, Lease, LockInfo, LockKey, Moment, Release, Request, Result,
};
use async_trait::async_trait;
use futures_util::future::join;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone)]
pub(super) struct Borrowed {
    store: Arc<Store>,
    ticket: Ticket,
    /// The lock that each step of the ticket holds.
    steps: LockKey,
    ttl: Duration,
    deadline: Deadline,
}

impl Borrowed {
    /// The lease is not valid before [`begin`](Self::begin).
    pub(super) fn new(store: Arc<Store>, ticket: Ticket, steps: LockKey, ttl: Duration) -> Self {
        Self { store, ticket, steps, ttl, deadline: Deadline::new(Moment::MIN) }
    }

    /// `step` is the deadline of this step's share of [`Self::steps`]. `None` if the ticket is used up.
    pub(super) async fn begin(self, step: &Deadline, answer_by: Moment) -> Result<Option<Self>> {
        // Some stores find a parked lock by its id alone, but the step must not use a wrong token.
        if !self.is_in_store(answer_by).await? {
            return Ok(None);
        }
        let until = self.keep(answer_by).await?;
        Ok(until.map(|until| Self { deadline: Deadline::joint(until, step, step), ..self }))
    }

    async fn inspect(&self, key: &LockKey, answer_by: Moment) -> Result<LockInfo> {
        self.store.clock.reply_by(answer_by, Effect::NotApplied, self.store.backend.inspect(key)).await
    }

    async fn is_in_store(&self, answer_by: Moment) -> Result<bool> {
        Ok(self.ticket.parked.holder_in(self.inspect(&self.ticket.key, answer_by).await?).is_some())
    }

    /// Makes the store keep the lock for at least one more TTL, and returns the new deadline. `None` if the step must
    /// stop.
    async fn keep(&self, answer_by: Moment) -> Result<Option<Moment>> {
        let Self { store, ticket, .. } = self;
        let sent = store.clock.now();
        let request = store.request_to_keep(&ticket.key, Ticket::STEP_TTL).with_op_timeout(answer_by.since(sent));
        let keep = store.backend.prolong_at_least(&request, &ticket.parked);
        let (is_kept, steps) = join(keep, self.inspect(&self.steps, answer_by)).await;
        let release = Some(ticket.label_of_release());
        let must_stop = steps?.waiters.iter().flatten().any(|waiter| waiter.label == release);
        Ok((!must_stop && is_kept?).then(|| valid_until(sent, self.ttl)))
    }
}

impl fmt::Debug for Borrowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Borrowed").field("ticket", &self.ticket).finish_non_exhaustive()
    }
}

#[async_trait]
impl Lease for Borrowed {
    fn holder(&self) -> HolderId {
        self.ticket.parked.holder.clone()
    }

    fn token(&self) -> FencingToken {
        self.ticket.token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        Some(self.token())
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        let Store { clock, settings, .. } = &*self.store;
        let last = answer_by.max(clock.now() + slowest_reply(self.ttl, settings.op_timeout));
        let lease = self.clone();
        let renewal = async move {
            match lease.keep(last).await? {
                Some(until) if lease.deadline.extend(lease.store.clock.now(), until) => Ok(()),
                _ => Err(lease.deadline.error()),
            }
        };
        renew_by(clock, answer_by, Box::pin(renewal)).await
    }

    /// Only looks whether the ticket has lasted.
    async fn release(&self, answer_by: Moment) -> Result<Release> {
        Ok(if self.is_in_store(answer_by).await? { Release::Released } else { Release::AlreadyLost })
    }

    async fn park(&self, _: &Request) -> Result<Option<Parked>> {
        Err(Error::invalid_config("this guard only borrows a ticket; pass that ticket on"))
    }
}

#[cfg(test)]
mod tests {
    use crate::memory::Memory;
    use crate::{Clock, ErrorKind, Locks, Ticket};
    use std::time::Duration;

    async fn ticket_for(seconds: u64) -> (Locks, Ticket) {
        let locks = Locks::new(Memory::with_clock(Clock::manual())).unwrap();
        let guard = locks.lock("k").acquire().await.unwrap();
        let ticket = guard.into_ticket(Duration::from_secs(seconds)).await.unwrap();
        (locks, ticket)
    }

    async fn pass(locks: &Locks, seconds: u64) {
        for _ in 0..seconds {
            locks.clock().advance(Duration::from_secs(1));
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn ticket_ends_at_its_own_time_or_a_ttl_after_the_guard() {
        for (time, still_held, free) in [(600, 499, 502), (5, 15, 32)] {
            let (locks, ticket) = ticket_for(time).await;
            let [guard, _step] = locks.borrow_ticket(&ticket, None).await.unwrap();
            assert_eq!(guard.token(), ticket.token());
            pass(&locks, 100).await;
            guard.release().await.unwrap();
            pass(&locks, still_held).await;
            assert!(locks.inspect("k").await.unwrap().is_held(), "{time}");
            pass(&locks, free - still_held).await;
            assert_eq!(locks.borrow_ticket(&ticket, None).await.unwrap_err().kind(), ErrorKind::LeaseLost, "{time}");
        }
    }

    #[tokio::test]
    async fn adopter_gets_its_guard_only_after_the_step_has_stopped() {
        let (locks, ticket) = ticket_for(600).await;
        let [guard, step] = locks.borrow_ticket(&ticket, None).await.unwrap();
        locks.renew_ticket(&ticket, Duration::from_secs(1)).await.unwrap();
        pass(&locks, 5).await;
        let other = locks.clone();
        let adopt = tokio::spawn(async move { other.adopt(&ticket).await });
        pass(&locks, 12).await;
        assert!(!guard.is_valid() && !adopt.is_finished());
        drop(step);
        pass(&locks, 3).await;
        assert!(adopt.await.unwrap().unwrap().is_valid());
    }

    #[tokio::test]
    async fn adopter_that_closes_while_a_step_runs_leaves_the_ticket_valid() {
        let memory = Memory::with_clock(Clock::manual());
        let [locks, other] = [(); 2].map(|()| Locks::new(memory.clone()).unwrap());
        let ticket = locks.lock("k").acquire().await.unwrap().into_ticket(Duration::from_secs(600)).await.unwrap();
        let [guard, _step] = locks.borrow_ticket(&ticket, None).await.unwrap();
        let adopter = other.clone();
        let adopt = tokio::spawn(async move { adopter.adopt(&ticket).await });
        pass(&locks, 1).await;
        other.close().await.unwrap();
        assert_eq!(adopt.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
        pass(&locks, 60).await;
        assert!(guard.is_valid());
    }

    #[tokio::test]
    async fn step_keeps_a_shortened_ticket_and_ends_before_its_release() {
        let (locks, ticket) = ticket_for(600).await;
        let [guard, step] = locks.borrow_ticket(&ticket, None).await.unwrap();
        assert_eq!(locks.renew_ticket_beside_steps(&ticket, Duration::from_secs(1)).await.unwrap(), Ticket::STEP_TTL);
        pass(&locks, 100).await;
        assert!(guard.is_valid());
        let other = locks.clone();
        let next = ticket.clone();
        let release = tokio::spawn(async move { other.release_ticket(&ticket, None).await });
        pass(&locks, 12).await;
        assert!(!guard.is_valid() && locks.inspect("k").await.unwrap().is_held());
        assert_eq!(locks.borrow_ticket(&next, Some(Duration::ZERO)).await.unwrap_err().kind(), ErrorKind::TimedOut);
        drop(step);
        pass(&locks, 2).await;
        release.await.unwrap().unwrap();
        assert!(!locks.inspect("k").await.unwrap().is_held());
    }
}
