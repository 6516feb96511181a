//! [`Rules`]: the settings of a caller on which it depends whether work is due.

use super::attempts::Allowance;
use super::period::{Period, lead, without_zones};
use crate::job_formats::ledger::{Ledger, Occasion, Run};
use crate::job_formats::span::Span;
use crate::time::millis::Millis;

#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    pub(super) period: Option<Period>,
    /// The period as the store keeps it.
    pub(super) times: Option<String>,
    pub(super) allowance: Allowance,
    pub(super) is_forced: bool,
    /// The [`Run::attempt`] of the caller's own entries, whose work has not started.
    pub(super) call: Option<u32>,
    /// `None` unless the job is spawned.
    pub(super) replica: Option<Replica>,
}

/// What the task of a spawned job knows besides the notes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replica {
    /// Since when this replica has its schedule.
    pub(super) since: Millis,
    /// Whether the period that contains `since` is due as well, as with `once_per`.
    pub(super) starts_at_once: bool,
    /// How late a time may first start.
    pub(super) late: Option<Millis>,
    /// The number of the last run whose backoff this replica has waited for. The clock of that run's machine may be
    /// ahead.
    pub(super) waited_after: Option<u64>,
    pub(super) seen: Seen,
}

/// What a replica has seen of the present period or id.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Seen {
    #[default]
    Nothing,
    /// The run with this number.
    Attempt(u64),
    Success,
}

impl Seen {
    /// Whether the runs were forgotten since. The ledger must have no success for the period or id.
    pub(super) fn is_forgotten_in(self, ledger: &Ledger) -> bool {
        match self {
            Self::Nothing => false,
            Self::Attempt(number) => ledger.last_forgotten() >= number,
            Self::Success => true,
        }
    }
}

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target<'a> {
    /// A scheduled time, with the period that it begins.
    Time(Span),
    Id(&'a str),
    /// The job has neither a period nor an id, so each call runs it.
    EachCall,
}

impl<'a> Target<'a> {
    pub(super) fn of(occasion: Option<&'a Occasion>) -> Self {
        match occasion {
            Some(&Occasion::Period { start, end, .. }) => Self::Time(Span { start, end }),
            Some(Occasion::Id(id)) => Self::Id(id),
            None => Self::EachCall,
        }
    }

    pub(super) fn id(self) -> Option<&'a str> {
        if let Self::Id(id) = self { Some(id) } else { None }
    }

    /// An id is due at any time.
    pub(super) fn span(self) -> Span {
        if let Self::Time(span) = self { span } else { Span::ALL_TIME }
    }

    /// Whether the run is for exactly this scheduled time or id.
    pub(super) fn has(self, run: &Run) -> bool {
        match self {
            Self::Time(span) => run.span().is_some_and(|own| own.start == span.start),
            Self::Id(id) => run.id() == Some(id),
            Self::EachCall => false,
        }
    }
}

/// Why a run counts for a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Counts {
    Exactly,
    /// The run is for a later time (rule N3).
    AsLater,
    /// The run had another schedule, but did its work at or after the target's time (rule N4).
    AsStartedSince,
    /// The run had another schedule, and the target is the nearest time to the run's own (rule N4).
    AsNearest,
    /// The run had this schedule in another time zone, whose clocks showed the target's date and time (rule N4).
    AsSameLocalTime,
}

impl Rules {
    /// Why a success of this run does the work of `target`. `None` if it does not.
    pub(super) fn counts(&self, run: &Run, target: Target<'_>) -> Option<Counts> {
        if target.has(run) {
            return Some(Counts::Exactly);
        }
        let Target::Time(wanted) = target else { return None };
        let own = run.span()?;
        if own.start > wanted.start {
            Some(Counts::AsLater)
        } else if !own.contains(wanted.start) {
            None
        } else if run.started.saturating_add(lead(wanted.length())) >= wanted.start {
            Some(Counts::AsStartedSince)
        } else if self.follows_times_like(run) && self.is_nearest(wanted.start, own) {
            Some(Counts::AsNearest)
        } else if self.is_same_local_time(wanted, run) {
            Some(Counts::AsSameLocalTime)
        } else {
            None
        }
    }

    /// Whether the start of this caller's period can be compared with that of the run's. A caller of `day` that is not
    /// spawned comes at any time of the day, so only the same day in another time zone stands in for its own.
    fn follows_times_like(&self, run: &Run) -> bool {
        let Some(period) = &self.period else { return false };
        period.is_schedule()
            || self.replica.is_some()
            || run.times.as_deref().is_some_and(|times| period.has_unit_of(times))
    }

    /// Whether `time` is this schedule's nearest time to the start of a run's period, and at most half of that period
    /// after it. A tie counts, or two schedules that run side by side would both run.
    fn is_nearest(&self, time: Millis, of_run: Span) -> bool {
        let Some(period) = &self.period else { return false };
        if time - of_run.start > of_run.length() / 2 {
            return false;
        }
        period.span_at(time - 1).is_ok_and(|before| !before.is_nearer_to_start(of_run.start))
    }

    /// Whether the run was for the date and time at which `wanted` begins, but on the clocks of another zone. With only
    /// the nearest times, three zones that are eight hours apart would take turns, and run a daily job every 16 hours.
    fn is_same_local_time(&self, wanted: Span, run: &Run) -> bool {
        let (Some(period), Some(times)) = (&self.period, &self.times) else { return false };
        let (Some(own), Some(own_times)) = (run.span(), &run.times) else { return false };
        if !without_zones(times).eq(without_zones(own_times)) {
            return false;
        }
        let of_run = Period::from_text(own_times).and_then(|period| period.local_time(own.start));
        let (Some(of_run), Some(of_caller)) = (of_run, period.local_time(wanted.start)) else { return false };
        // Daylight saving can shift one of the two.
        of_run.abs_diff(of_caller) < own.length().min(wanted.length()) / 2
    }

    /// Whether this run is an attempt for `target` (rule N5).
    pub(super) fn is_attempt(&self, run: &Run, target: Target<'_>) -> bool {
        if !run.has_started() || self.call == Some(run.attempt) {
            return false;
        }
        match self.allowance {
            // `attempts(1)` promises that nothing repeats.
            Allowance::Starts(_) => self.counts(run, target).is_some(),
            Allowance::Failures(_) | Allowance::Unlimited => target.has(run),
        }
    }
}
