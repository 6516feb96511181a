//! [`Caller`]: one acquisition, which uses the writer as a backend's caller does (rules R3 and R4).

use super::store::{Version, ticket};
use super::{Plot, Setup};
use dlock_core::__private::{AcquireKind, AcquireOutcome};
use dlock_core::__private::{Cause, Committed, Edit, Failure};
use dlock_core::backend::record::Entry;
use dlock_core::{Effect, HolderId, Moment};
use std::time::Duration;

pub(super) const TTL: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    pub(super) index: usize,
    pub(super) stage: Stage,
    /// The edit that the writer has.
    pub(super) call: Option<Call>,
    /// The time from which the caller's lease counts, if the search has an inbox.
    pub(super) lease_from: Option<Moment>,
    pub(super) token: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Trying,
    Holding,
    /// The caller holds the lock, and renews it before it goes on.
    Renewing,
    /// The flag says whether an earlier call may have released the lock.
    Releasing(bool),
    Withdrawing,
    Over,
    /// The caller breaks the first caller's lock.
    Breaking,
    RemovingTicket,
    BeginningStep,
    /// The caller's step runs for ever.
    InStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) number: u64,
    pub(super) answer_by: Moment,
    /// The store's version when the call began.
    pub(super) version: Option<(u8, usize)>,
    pub(super) is_cancelled: bool,
}

impl Caller {
    pub(super) fn new(index: usize, setup: &Setup) -> Self {
        let stage = match (setup.posts.map(|posts| posts.plot), index) {
            // Some write must apply a late post.
            (Some(Plot::Ticket), 1) => Stage::Withdrawing,
            (Some(_), 1) => Stage::Over,
            (Some(Plot::Renewal), 0) => Stage::Renewing,
            (Some(Plot::Renewal), 2) => Stage::Withdrawing,
            (Some(Plot::Break), 2) => Stage::Breaking,
            (Some(Plot::Ticket), 0) => Stage::RemovingTicket,
            (Some(Plot::Ticket), 2) => Stage::BeginningStep,
            _ => Stage::Trying,
        };
        Self { index, stage, call: None, lease_from: None, token: None }
    }

    pub(super) fn is_holding(&self) -> bool {
        matches!(self.stage, Stage::Holding | Stage::Renewing)
    }

    pub(super) fn client(&self) -> usize {
        self.index / 2
    }

    pub(super) fn id(&self) -> HolderId {
        HolderId::from_store(["a", "b", "c"][self.index])
    }

    /// Moves on to the next edit. No lease expires in this model.
    pub(super) fn next_edit(&mut self, setup: &Setup) -> Edit {
        let mode = setup.modes[self.index];
        match self.stage {
            Stage::Trying => {
                let label = String::new();
                let entry = Entry { id: self.id(), mode, ttl_ms: 600_000, label, since: 0, tokens: 1, origin: None };
                Edit::Acquire { entry, kind: AcquireKind::Try, tokens_if_held: 1, max_queue: 0 }
            }
            Stage::Holding => {
                self.stage = Stage::Releasing(false);
                Edit::Release(self.id())
            }
            Stage::Renewing => Edit::Renew { id: self.id(), ttl: TTL },
            Stage::Releasing(_) => Edit::Release(self.id()),
            Stage::Breaking => Edit::Remove(HolderId::from_store("a")),
            Stage::RemovingTicket => Edit::Remove(ticket()),
            Stage::BeginningStep | Stage::InStep => {
                Edit::Prolong { id: ticket(), ttl_ms: 30_000, origin: None, at_least: true, refuses_late: false }
            }
            Stage::Withdrawing | Stage::Over => Edit::Withdraw(self.id()),
        }
    }

    /// Takes the writer's reply. Returns whether a release has reported a loss.
    pub(super) fn finish(&mut self, reply: Result<Committed<Version>, Failure<Effect>>, setup: &Setup) -> bool {
        self.call = None;
        let is_in_doubt = |failure: &Failure<_>| {
            failure.is_in_doubt || failure.has_posted || failure.cause == Cause::Store(Effect::Unknown)
        };
        let is_loss = matches!((self.stage, &reply), (Stage::Releasing(false), Ok(released))
            if released.answer == AcquireOutcome::NotFound && !released.is_repeated);
        if setup.posts.is_some()
            && let Ok(Committed { answer: AcquireOutcome::Granted(holder), sent, .. }) = &reply
        {
            self.token = Some(holder.token);
            self.lease_from = Some(*sent);
        }
        self.stage = match (self.stage, reply) {
            (Stage::Trying | Stage::Renewing, Ok(Committed { answer: AcquireOutcome::Granted(_), .. })) => {
                Stage::Holding
            }
            (Stage::BeginningStep, Ok(Committed { answer: AcquireOutcome::Granted(_), .. })) => Stage::InStep,
            (Stage::RemovingTicket, _) => Stage::Over,
            (Stage::Trying, Err(failure)) if is_in_doubt(&failure) => Stage::Withdrawing,
            (Stage::Trying, Err(_)) | (_, Ok(_)) => Stage::Over,
            (Stage::Releasing(before), Err(failure)) => Stage::Releasing(before || is_in_doubt(&failure)),
            (stage, Err(_)) => stage,
        };
        is_loss
    }
}
