//! [`Run`]: one entry of a job's note.

use super::USUAL_SKEW;
use crate::job_formats::span::Span;
use crate::time::millis::{Millis, millis, time_at};
use crate::{Error, FencingToken, HolderId, JobRun, LostCause, RunState};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What a run is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Occasion {
    Id(String),
    Period { start: Millis, end: Millis, next_end: Millis },
}

impl Occasion {
    pub(crate) fn span(&self) -> Option<Span> {
        let Self::Period { start, end, .. } = *self else { return None };
        Some(Span { start, end })
    }

    /// The period after this one.
    pub(crate) fn next_span(&self) -> Option<Span> {
        let Self::Period { end, next_end, .. } = *self else { return None };
        Some(Span { start: end, end: next_end })
    }

    pub(crate) fn id(&self) -> Option<&str> {
        if let Self::Id(id) = self { Some(id) } else { None }
    }
}

/// How the runs for one period or id have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 3]", into = "[u32; 3]")]
pub(crate) struct Tally {
    pub(crate) failures: u32,
    /// The runs that have lost their process or their lock.
    pub(crate) crashes: u32,
    /// The runs that were cancelled in order.
    pub(crate) stops: u32,
}

impl From<[u32; 3]> for Tally {
    fn from([failures, crashes, stops]: [u32; 3]) -> Self {
        Self { failures, crashes, stops }
    }
}

impl From<Tally> for [u32; 3] {
    fn from(tally: Tally) -> Self {
        [tally.failures, tally.crashes, tally.stops]
    }
}

/// The stored names are short, so that many runs fit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// Orders the runs. It follows the wall clock but never goes back, so it also orders the runs of two stores. A
    /// token would go back after a restore.
    #[serde(rename = "n")]
    pub(crate) number: u64,
    /// A random number, by which a caller finds its run after a lost reply.
    #[serde(rename = "a")]
    pub(crate) attempt: u32,
    #[serde(rename = "s")]
    pub(crate) state: RunState,
    #[serde(rename = "t")]
    pub(crate) started: Millis,
    #[serde(rename = "f")]
    pub(crate) token: FencingToken,
    #[serde(rename = "o", skip_serializing_if = "Option::is_none")]
    pub(crate) occasion: Option<Occasion>,
    /// An ended run has none if its work never started.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub(crate) duration: Option<u64>,
    /// Only until the run has ended.
    #[serde(rename = "h", skip_serializing_if = "Option::is_none")]
    pub(crate) holder: Option<HolderId>,
    #[serde(rename = "l", skip_serializing_if = "Option::is_none")]
    pub(crate) label: Option<String>,
    #[serde(rename = "e", skip_serializing_if = "Option::is_none")]
    pub(crate) detail: Option<String>,
    /// How many attempts for its occasion this run has made it, so that older ones can make room. Only a job with a
    /// limit writes it, and a client without attempts drops it.
    #[serde(rename = "k", skip_serializing_if = "Option::is_none")]
    pub(crate) count: Option<u32>,
    /// In place of `count`, for a job whose interruptions use no attempt: how the earlier runs for this occasion have
    /// ended.
    #[serde(rename = "b", skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<Tally>,
    /// In place of `duration`, if such a run was interrupted. A stored run with `duration` uses an attempt, and one
    /// with this field does not (rule N7).
    #[serde(rename = "i", skip_serializing_if = "Option::is_none")]
    pub(crate) interrupted_after: Option<u64>,
    /// The job's period as text. Only the run for the latest period keeps it.
    #[serde(rename = "c", skip_serializing_if = "Option::is_none")]
    pub(crate) times: Option<String>,
}

impl Run {
    pub(super) fn identity(&self) -> (u32, FencingToken) {
        (self.attempt, self.token)
    }

    pub(crate) fn span(&self) -> Option<Span> {
        self.occasion.as_ref()?.span()
    }

    pub(crate) fn next_span(&self) -> Option<Span> {
        self.occasion.as_ref()?.next_span()
    }

    /// Whether the run is for a period that is not far in the future.
    pub(crate) fn is_plausible(&self, now: Millis) -> bool {
        self.span().is_some_and(|period| period.start <= now.saturating_add(millis(USUAL_SKEW)))
    }

    /// Whether the work may have started.
    pub(crate) fn has_started(&self) -> bool {
        self.state == RunState::Running || self.took().is_some()
    }

    pub(crate) fn id(&self) -> Option<&str> {
        self.occasion.as_ref()?.id()
    }

    pub(crate) fn took(&self) -> Option<u64> {
        self.duration.or(self.interrupted_after)
    }

    /// When the run has ended, or else when it has started.
    pub(crate) fn ended(&self) -> Millis {
        self.started.saturating_add(self.took().unwrap_or_default())
    }

    /// Whether the work has failed by itself.
    pub(crate) fn is_failure(&self) -> bool {
        self.state == RunState::Failed && self.interrupted_after.is_none()
    }

    /// How many attempts its occasion has used with this run. Zero if its caller has counted none.
    pub(crate) fn used_attempts(&self) -> u32 {
        match (self.count, self.before) {
            _ if !self.has_started() => 0,
            (Some(count), _) => count,
            (None, Some(before)) => before.failures.saturating_add(self.is_failure().into()),
            (None, None) => 0,
        }
    }

    /// Whether the run has recorded the loss of its lock. With explicit attempts, only the detail says that it was
    /// broken.
    pub(crate) fn has_lost_its_lock(&self) -> bool {
        let names = |cause| self.detail == Some(Error::lost(cause).to_string());
        self.state == RunState::Failed
            && (self.interrupted_after.is_some() || names(LostCause::Revoked) || names(LostCause::SessionEnded))
    }

    pub(crate) fn public(&self) -> JobRun {
        let (state, detail) = self.result().unwrap_or((self.state, self.detail.as_deref()));
        JobRun {
            label: self.label.clone().unwrap_or_default(),
            token: self.token,
            id: self.id().map(str::to_owned),
            period: self.span().map(|period| time_at(period.start)),
            started: time_at(self.started),
            duration: if self.state == RunState::NeverEnded { None } else { self.took().map(Duration::from_millis) },
            state,
            detail: detail.map(str::to_owned),
        }
    }
}
