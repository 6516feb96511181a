//! [`AdoptedLease`]: the lease of a ticket's adopter, in the store that had the parked lock.

use super::half::{Half, Keeper};
use crate::backend::Parked;
use crate::{Deadline, FencingToken, HolderId, Lease, Moment, Release, Request, Result};
use async_trait::async_trait;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct AdoptedLease {
    half: Half,
    keeper: Option<Keeper>,
}

impl AdoptedLease {
    /// `has_session` says whether either store has sessions.
    pub(super) fn new(half: Half, request: &Request, has_session: bool) -> Self {
        let keeper = (has_session && half.has_own_ttl()).then(|| Keeper::start(vec![half.clone()], request));
        Self { half, keeper }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Lease for AdoptedLease {
    fn holder(&self) -> HolderId {
        self.half.lease.holder()
    }

    fn token(&self) -> FencingToken {
        self.half.lease.token()
    }

    fn last_token(&self) -> FencingToken {
        self.half.lease.last_token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.half.lease.fence_floor()
    }

    fn ttl(&self) -> Duration {
        self.half.lease.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.half.lease.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.half.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.keeper.iter().for_each(Keeper::stop);
        self.half.release(answer_by).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.keeper.iter().for_each(Keeper::stop);
        self.half.side.call(self.half.lease.park(request)).await
    }
}
