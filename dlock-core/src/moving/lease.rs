//! [`DoubleLease`]: a lease in each of two stores. The lock is lost as soon as either lease is.

use super::half::{Half, Keeper};
use super::pair::{Pair, both_changed};
use crate::backend::Parked;
use crate::{Deadline, Effect, Error, FencingToken, HolderId, Lease, LostCause, Moment, Release, Request, Result};
use async_trait::async_trait;
use futures_util::future::join;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

#[derive(Debug)]
pub(super) struct DoubleLease {
    pair: Arc<Pair>,
    old: Half,
    new: Half,
    /// Whether the tokens are those of the new store.
    is_switched: bool,
    deadline: Deadline,
    keeper: Option<Keeper>,
    /// Whether a call has tried to park the lease in the old store.
    has_begun_to_park: AtomicBool,
    parked: OnceLock<Option<Parked>>,
}

impl DoubleLease {
    pub(super) fn new(pair: Arc<Pair>, request: &Request, old: Half, new: Half, is_switched: bool) -> Self {
        let has_session = !old.has_own_ttl() || !new.has_own_ttl();
        let keeper = has_session.then(|| Keeper::start(vec![old.clone(), new.clone()], request));
        // Without a keeper, only `renew` moves the deadline.
        let limit = if has_session { Moment::MAX } else { earlier_deadline(&old, &new) };
        let deadline = Deadline::joint(limit, old.lease.deadline(), new.lease.deadline());
        let has_begun_to_park = AtomicBool::new(false);
        Self { pair, old, new, is_switched, deadline, keeper, has_begun_to_park, parked: OnceLock::new() }
    }

    fn leading(&self) -> &dyn Lease {
        if self.is_switched { &*self.new.lease } else { &*self.old.lease }
    }

    fn follow_halves(&self) {
        self.deadline.extend(self.pair.clock.now(), earlier_deadline(&self.old, &self.new));
    }

    /// Parks the lease in the one store that all clients use: the old one before the switch, and the new one after it
    /// (rule M4).
    async fn park_once(&self, request: &Request) -> Result<Option<Parked>> {
        let clock = &self.pair.clock;
        let answer_by = clock.now() + request.op_timeout();
        let in_time = || request.clone().with_op_timeout(answer_by.since(clock.now()));
        let mut in_old = None;
        if self.has_begun_to_park.load(Ordering::Acquire) || !self.pair.is_switched(answer_by).await? {
            self.has_begun_to_park.store(true, Ordering::Release);
            in_old = self.old.side.call(self.old.lease.park(&in_time())).await?;
            // If the switch came first, `dlock move` may have missed this parked lock.
            let is_switched = self.pair.is_switched(answer_by).await;
            if !is_switched.map_err(|error| error.with_effect(Effect::Unknown))? {
                self.parked.get_or_init(|| in_old.clone());
                self.new.let_go(answer_by, request.op_timeout()).await;
                return Ok(in_old);
            }
        }
        let in_new = self.new.side.call(self.new.lease.park(&in_time())).await;
        let in_new = in_new.map_err(|error| error.with_effect(Effect::Unknown))?;
        self.parked.get_or_init(|| in_new.clone());
        match in_old {
            Some(parked) => self.old.unpark(request, parked).await,
            None => self.old.let_go(answer_by, request.op_timeout()).await,
        }
        Ok(in_new)
    }
}

fn earlier_deadline(old: &Half, new: &Half) -> Moment {
    old.lease.deadline().at().min(new.lease.deadline().at())
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Lease for DoubleLease {
    fn holder(&self) -> HolderId {
        self.old.lease.holder()
    }

    fn token(&self) -> FencingToken {
        self.leading().token()
    }

    fn last_token(&self) -> FencingToken {
        self.leading().last_token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.old.lease.fence_floor().and(self.new.lease.fence_floor()).and(self.leading().fence_floor())
    }

    fn ttl(&self) -> Duration {
        self.old.lease.ttl().min(self.new.lease.ttl())
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        // A slow reply to an earlier attempt has extended only its own half (rule K1).
        self.follow_halves();
        let is_over = || self.pair.clock.now() >= self.deadline.at();
        if is_over() {
            return Err(self.deadline.error());
        }
        let (old, new) = join(self.old.renew(answer_by), self.new.renew(answer_by)).await;
        // The keeper may have released one half because the other is lost.
        let is_released = |error: &Error| error.lost_cause() == Some(LostCause::Released);
        both_changed(old, new).map_err(|error| if is_released(&error) { self.deadline.error() } else { error })?;
        self.follow_halves();
        if is_over() { Err(self.deadline.error()) } else { Ok(()) }
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.keeper.iter().for_each(Keeper::stop);
        // The next client gets the old store first, and then finds the new one free. A silent new store must not use up
        // all the time.
        let half_time = answer_by - answer_by.since(self.pair.clock.now()) / 2;
        let new = self.new.release(half_time).await;
        let old = self.old.release(answer_by).await;
        Ok(match both_changed(old, new)? {
            (Release::Released, Release::Released) => Release::Released,
            _ => Release::AlreadyLost,
        })
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        if let Some(parked) = self.parked.get() {
            return Ok(parked.clone());
        }
        // The keeper would take the parked half for a lost one. The client parks only until the lease's deadline.
        self.keeper.iter().for_each(Keeper::stop);
        self.park_once(request).await
    }
}
