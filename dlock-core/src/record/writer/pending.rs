//! [`Pending`]: one caller's edit, from its submission to its reply.

use super::{Cause, Committed, Failure, Known, Submission};
use crate::Moment;
use crate::record::Edit;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Pending<V, E> {
    pub(super) submission: Submission,
    pub(super) stage: EditStage<V, E>,
    submitted: Moment,
    /// Only a request with a larger number can show that the edit needs no write (rule E4).
    pub(super) needs_read_after: u64,
    /// Whether an earlier write may have succeeded.
    pub(super) is_repeated: bool,
    /// A store may also throttle a write that it has carried out.
    pub(super) was_throttled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::large_enum_variant, reason = "each edit ends in the large variant")]
pub(super) enum EditStage<V, E> {
    WaitingSince(Moment),
    /// `latest_limit` is the latest time limit among the members of the request.
    Sent {
        number: u64,
        latest_limit: Moment,
        is_write: bool,
    },
    Done(Result<Committed<V>, Failure<E>>),
}

impl<V, E> Pending<V, E> {
    pub(super) fn new(submission: Submission, caller: u64, now: Moment) -> Self {
        let stage = EditStage::WaitingSince(now);
        Self { submission, stage, submitted: now, needs_read_after: caller, is_repeated: false, was_throttled: false }
    }

    pub(super) fn answer_by(&self) -> Moment {
        self.submission.options.answer_by
    }

    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.stage, EditStage::WaitingSince(_))
    }

    /// Whether the store has reported this record after the edit began, and after its last write in doubt.
    pub(super) fn has_seen(&self, known: &Known<V>) -> bool {
        known.read_in.is_some_and(|number| number > self.needs_read_after)
    }

    /// Whether a retry at this moment is too late. It would probably time out, and the store would seem to be down. A
    /// holder loses its lock or blocks others if it gives up, so only a store that throttles stops it early.
    pub(super) fn is_too_late(&self, moment: Moment, is_throttled: bool) -> bool {
        let stops_early = is_throttled || matches!(self.submission.edit, Edit::Acquire { .. } | Edit::Extend(_));
        let time = self.answer_by().since(self.submitted);
        moment >= self.submitted + if stops_early { time - time / 4 } else { time }
    }

    pub(super) fn fail(&mut self, cause: Cause<E>) {
        let is_in_doubt = self.is_repeated || self.was_throttled && matches!(cause, Cause::Cancelled | Cause::NoAnswer);
        self.stage = EditStage::Done(Err(Failure { cause, is_in_doubt }));
    }
}
