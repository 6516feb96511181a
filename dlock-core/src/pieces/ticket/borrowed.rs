//! [`Borrowed`]: a lease on the lock of a ticket, which stays parked (rule P6).

use super::Ticket;
use crate::backend::{Parked, valid_until};
use crate::types::mutex::locked;
use crate::{
    Deadline, Effect, Error, ErrorKind, FencingToken, HolderId, Lease, LockBackend, LockInfo, LockKey, Moment, Release,
    Request, Result, Ttl,
};
use async_trait::async_trait;
use futures_util::future::try_join;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The time that `inspect` shows may be too long, so only this lease's own `prolong` proves how long the store keeps the lock.
#[derive(Debug)]
pub(super) struct Borrowed {
    backend: Arc<dyn LockBackend>,
    ticket: Ticket,
    /// The lock that each step of the ticket holds.
    steps: LockKey,
    ttl: Duration,
    /// What the last `prolong` has proved.
    kept_until: Mutex<Moment>,
    deadline: Deadline,
}

impl Borrowed {
    /// The lease is not valid before [`begin`](Self::begin).
    pub(super) fn new(backend: Arc<dyn LockBackend>, ticket: Ticket, steps: LockKey, ttl: Duration) -> Self {
        Self { backend, ticket, steps, ttl, kept_until: Mutex::new(Moment::MIN), deadline: Deadline::new(Moment::MIN) }
    }

    /// `step` is the deadline of this step's share of [`Self::steps`]. `None` if the ticket is used up.
    pub(super) async fn begin(self, step: &Deadline, answer_by: Moment) -> Result<Option<Self>> {
        let until = self.keep(answer_by).await?;
        Ok(until.map(|until| Self { deadline: Deadline::joint(until, step, step), ..self }))
    }

    async fn inspect(&self, key: &LockKey, answer_by: Moment) -> Result<LockInfo> {
        self.backend.clock().reply_by(answer_by, Effect::NotApplied, self.backend.inspect(key)).await
    }

    /// Makes the store keep the lock for at least one more TTL, and returns the new deadline. `None` if the ticket is used up.
    async fn keep(&self, answer_by: Moment) -> Result<Option<Moment>> {
        let clock = self.backend.clock();
        let capabilities = self.backend.capabilities();
        let deadline = valid_until(clock.now(), self.ttl);
        let (lock, steps) =
            try_join(self.inspect(&self.ticket.key, answer_by), self.inspect(&self.steps, answer_by)).await?;
        let release = Some(self.ticket.label_of_release());
        let must_stop = steps.waiters.iter().flatten().any(|waiter| waiter.label == release);
        let Some(holder) = self.ticket.holder_in(lock).filter(|_| !must_stop) else { return Ok(None) };
        let Some(remaining) = holder.remaining else {
            let kind = if capabilities.shows.remaining { ErrorKind::Unavailable } else { ErrorKind::Unsupported };
            return Err(Error::new(kind, "the store has not said how long the ticket lasts"));
        };
        // A store may round the time down.
        let remaining = remaining + capabilities.ttl.step;
        let sent = clock.now();
        let kept_until = *locked(&self.kept_until);
        let was_shortened = sent + remaining < kept_until;
        // The margin covers a shortening that is too small to show.
        if deadline + Ticket::STEP_TTL <= kept_until && !was_shortened {
            return Ok(Some(deadline));
        }
        let time = Ttl::new(remaining.max(self.ttl).max(Ticket::STEP_TTL).min(capabilities.ttl.max))?
            .rounded_up_to(capabilities.ttl.step);
        let request = Request::new(self.ticket.key.clone()).with_ttl(time).with_op_timeout(answer_by.since(sent));
        if !self.backend.prolong(&request, &self.ticket.parked).await? {
            return Ok(None);
        }
        *locked(&self.kept_until) = valid_until(sent, time.get());
        Ok(Some(deadline))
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
        match self.keep(answer_by).await? {
            Some(until) if self.deadline.extend(self.backend.clock().now(), until) => Ok(()),
            _ => Err(self.deadline.error()),
        }
    }

    /// Only looks whether the ticket has lasted.
    async fn release(&self, answer_by: Moment) -> Result<Release> {
        let lock = self.inspect(&self.ticket.key, answer_by).await?;
        Ok(if self.ticket.holder_in(lock).is_some() { Release::Released } else { Release::AlreadyLost })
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
    async fn adopter_that_closes_keeps_the_lock_until_the_step_has_stopped() {
        let memory = Memory::with_clock(Clock::manual());
        let [locks, other] = [(); 2].map(|()| Locks::new(memory.clone()).unwrap());
        let ticket = locks.lock("k").acquire().await.unwrap().into_ticket(Duration::from_secs(600)).await.unwrap();
        let [_guard, step] = locks.borrow_ticket(&ticket, None).await.unwrap();
        let adopter = other.clone();
        let adopt = tokio::spawn(async move { adopter.adopt(&ticket).await });
        pass(&locks, 1).await;
        let close = tokio::spawn(async move { other.close().await });
        pass(&locks, 3).await;
        assert!(locks.inspect("k").await.unwrap().is_held());
        drop(step);
        pass(&locks, 3).await;
        assert_eq!(adopt.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
        close.await.unwrap().unwrap();
        assert!(!locks.inspect("k").await.unwrap().is_held());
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
