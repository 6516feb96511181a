//! [`Caller`]: one acquisition, which uses the writer as a backend's caller does (rules R3 and R4).

use dlock_core::__private::{AcquireKind, AcquireOutcome};
use dlock_core::__private::{Cause, Committed, Edit, Failure};
use dlock_core::backend::record::Entry;
use dlock_core::{Effect, HolderId, Mode, Moment};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    pub(super) index: usize,
    pub(super) stage: Stage,
    /// The edit that the writer has.
    pub(super) call: Option<Call>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Trying,
    Holding,
    /// The flag says whether an earlier call may have released the lock.
    Releasing(bool),
    Withdrawing,
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) number: u64,
    pub(super) answer_by: Moment,
    /// The store's version when the call began.
    pub(super) version: Option<u8>,
    pub(super) is_cancelled: bool,
}

impl Caller {
    pub(super) fn client(&self) -> usize {
        self.index / 2
    }

    pub(super) fn id(&self) -> HolderId {
        HolderId::from_store(["a", "b", "c"][self.index])
    }

    /// Moves on to the next edit. No lease expires in this model.
    pub(super) fn next_edit(&mut self, mode: Mode) -> Edit {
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
            Stage::Releasing(_) => Edit::Release(self.id()),
            Stage::Withdrawing | Stage::Over => Edit::Withdraw(self.id()),
        }
    }

    /// Takes the writer's reply. Returns whether a release has reported a loss.
    pub(super) fn finish(&mut self, reply: Result<Committed<u8>, Failure<Effect>>) -> bool {
        self.call = None;
        let is_in_doubt = |failure: &Failure<_>| failure.is_in_doubt || failure.cause == Cause::Store(Effect::Unknown);
        let is_loss = matches!((self.stage, &reply), (Stage::Releasing(false), Ok(released))
            if released.answer == AcquireOutcome::NotFound && !released.is_repeated);
        self.stage = match (self.stage, reply) {
            (Stage::Trying, Ok(Committed { answer: AcquireOutcome::Granted(_), .. })) => Stage::Holding,
            (Stage::Trying, Err(failure)) if is_in_doubt(&failure) => Stage::Withdrawing,
            (Stage::Trying, Err(_)) | (_, Ok(_)) => Stage::Over,
            (Stage::Releasing(before), Err(failure)) => Stage::Releasing(before || is_in_doubt(&failure)),
            (stage, Err(_)) => stage,
        };
        is_loss
    }
}
