//! [`Pending`]: one caller's edit, from its submission to its reply.

use super::{Cause, Committed, Failure, Known, Submission};
use crate::Moment;
use crate::record::{AcquireKind, AcquireOutcome, Edit, ExpiryView, Holder, Record, StoreTime};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Pending<V, E> {
    pub(super) submission: Submission,
    pub(super) stage: EditStage<V, E>,
    pub(super) submitted: Moment,
    /// Only a request with a larger number can show that the edit needs no write (rule E4).
    pub(super) needs_read_after: u64,
    /// Whether an earlier write may have succeeded.
    pub(super) is_repeated: bool,
    /// A store may also throttle a write that it has carried out.
    pub(super) was_throttled: bool,
    pub(super) posted: Posted,
}

/// What has become of an edit's last post.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Posted {
    Never,
    /// The store has appended nothing, but may still append a duplicate.
    Unconfirmed,
    /// `end` is when the edit's entry ended, according to the reply.
    Confirmed {
        sent: Moment,
        end: Option<StoreTime>,
    },
    /// The post has left the inbox, and the record does not show its effect.
    WithoutEffect,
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
        Self {
            submission,
            stage,
            submitted: now,
            needs_read_after: caller,
            is_repeated: false,
            was_throttled: false,
            posted: Posted::Never,
        }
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

    /// Whether the edit's write must stop a post that may still create its entry (rule I6).
    pub(super) fn needs_receipt(&self) -> bool {
        match self.submission.edit {
            Edit::Acquire { .. } => self.submission.follows_doubt || self.posted == Posted::Unconfirmed,
            Edit::Remove(_) | Edit::Withdraw(_) => true,
            _ => false,
        }
    }

    /// Returns the answer if a later record shows the effect of the edit's post, whose reply had the end `before`. Each
    /// write after a post is computed after it, so an end that has changed counts from its sending (rule I2).
    pub(super) fn effect_of_post(
        &self,
        before: Option<StoreTime>,
        record: &Record,
        view: &ExpiryView,
    ) -> Option<AcquireOutcome> {
        let edit = &self.submission.edit;
        let end = record.end_of(edit.id());
        if edit.is_removal() {
            return end.is_none().then_some(AcquireOutcome::NotFound);
        }
        if end.is_none() || end == before {
            return None;
        }
        let may_queue = matches!(edit, Edit::Acquire { kind: AcquireKind::Enqueue | AcquireKind::Refresh, .. });
        Some(match record.holder(edit.id()) {
            Some(holder) if !(may_queue && is_inherited(holder, view)) => AcquireOutcome::Granted(holder.clone()),
            _ => AcquireOutcome::Queued,
        })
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
        self.stage = EditStage::Done(Err(Failure { cause, is_in_doubt, has_posted: self.posted != Posted::Never }));
    }
}

/// Whether a lease ends less than a TTL after its grant, because it has the time of its queue entry (rule E6).
fn is_inherited(holder: &Holder, view: &ExpiryView) -> bool {
    let granted = view.now.latest.0.saturating_add(holder.entry.since).saturating_sub(view.now.unix_micros);
    holder.expires < StoreTime(granted) + holder.entry.ttl()
}
