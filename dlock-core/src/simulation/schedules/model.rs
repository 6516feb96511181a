//! [`Model`]: the rules of the reference, applied to each event as it happens. It reads no note, and calls nothing in
//! `jobs/`.

use super::times::Times;
use crate::time::millis::Millis;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Service,
    Attempts(u32),
    CrontabLine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    Failure,
    Stop,
    Crash,
}

#[derive(Clone, Copy)]
pub(super) struct Start {
    pub(super) times: &'static Times,
    pub(super) scheduled: Millis,
    pub(super) at: Millis,
    pub(super) outcome: Outcome,
    /// Which attempt for its time this is, from 1.
    pub(super) attempt: usize,
}

impl Start {
    /// Whether a success of this start does the work for `time`, which is one of `times`.
    pub(super) fn counts_for(&self, time: Millis, times: &Times) -> bool {
        if time <= self.scheduled {
            return true;
        }
        let distance = time - self.scheduled;
        let own_period = self.times.after(self.scheduled) - self.scheduled;
        let is_nearest =
            times.after(self.scheduled) == time && distance <= self.scheduled - times.at_or_before(self.scheduled);
        time <= self.at || is_nearest && distance * 2 <= own_period
    }
}

#[derive(Clone, Copy)]
pub(super) struct Retry {
    pub(super) at: Millis,
    pub(super) earlier_starts: usize,
}

pub(super) struct Model {
    pub(super) kind: Kind,
    /// The option `late` of a crontab line.
    pub(super) late: Option<Millis>,
    pub(super) now: Millis,
    pub(super) times: &'static Times,
    /// Since when the job has these times.
    pub(super) changed_at: Millis,
    /// No time is due before this.
    pub(super) first: Millis,
    pub(super) starts: Vec<Start>,
    pub(super) pauses: Vec<Range<Millis>>,
    pub(super) retry: Option<Retry>,
    /// The first time since the last start that was due while no replica ran.
    pub(super) missed: Option<Millis>,
    /// Whether such a time belongs to an earlier schedule.
    pub(super) has_dropped: bool,
}

impl Model {
    pub(super) fn new(kind: Kind, times: &'static Times, now: Millis) -> Self {
        let first = times.after(now);
        Self {
            kind,
            late: None,
            now,
            times,
            changed_at: now,
            first,
            starts: vec![],
            pauses: vec![],
            retry: None,
            missed: None,
            has_dropped: false,
        }
    }

    pub(super) fn present(&self) -> Millis {
        self.times.at_or_before(self.now)
    }

    pub(super) fn is_paused_at(&self, time: Millis) -> bool {
        self.pauses.iter().any(|pause| pause.contains(&time))
    }

    /// The starts from this index on that the history keeps: the last twenty, and those that no success has superseded.
    fn remembered(&self, from: usize) -> impl Iterator<Item = &Start> {
        let last_success = self.starts.iter().rposition(|start| start.outcome == Outcome::Success);
        let is_kept = move |index: &usize| {
            index + 20 >= self.starts.len()
                || last_success
                    .is_none_or(|last| last == *index || self.starts[last].scheduled < self.starts[*index].scheduled)
        };
        (from..self.starts.len()).filter(is_kept).map(|index| &self.starts[index])
    }

    pub(super) fn is_done(&self, time: Millis, times: &Times) -> bool {
        self.remembered(0).any(|start| start.outcome == Outcome::Success && start.counts_for(time, times))
    }

    pub(super) fn has_begun(&self, time: Millis) -> bool {
        self.starts.iter().any(|start| start.scheduled == time)
    }

    /// The starts that have used an attempt of this time.
    pub(super) fn attempts(&self, time: Millis) -> impl Iterator<Item = &Start> {
        self.remembered(self.retry.map_or(0, |retry| retry.earlier_starts)).filter(move |start| match self.kind {
            Kind::Attempts(_) => start.counts_for(time, self.times),
            Kind::Service | Kind::CrontabLine => start.scheduled == time && start.outcome == Outcome::Failure,
        })
    }

    /// A second attempt counts as the second, also for a time for which the first does not count.
    pub(super) fn used(&self, time: Millis) -> usize {
        self.attempts(time).fold(0, |used, start| start.attempt.max(used + 1))
    }

    pub(super) fn is_given_up(&self, time: Millis) -> bool {
        let limit = match self.kind {
            Kind::Service => 6,
            Kind::Attempts(limit) => limit as usize,
            Kind::CrontabLine => 1,
        };
        self.used(time) >= limit
    }

    fn is_settled(&self, time: Millis) -> bool {
        self.is_done(time, self.times) || self.is_given_up(time)
    }

    /// Since when the present time needs a start, whether or not the job is paused now.
    pub(super) fn due_since(&self) -> Option<Millis> {
        let time = self.present();
        if self.is_settled(time) {
            return None;
        }
        if let Some(retry) = self.retry
            && retry.at >= time
            && self.starts.get(retry.earlier_starts).is_none_or(|start| start.scheduled == time)
        {
            return Some(time);
        }
        let has_begun = self.has_begun(time);
        let due = if has_begun && self.first > self.now { time } else { time.max(self.first) };
        if due > self.now || self.is_paused_at(due) {
            return None;
        }
        Some(if has_begun { time } else { due })
    }

    /// Whether `late` forbids the start that is due. It limits neither a further start of a time, nor a retry.
    pub(super) fn is_too_late(&self) -> bool {
        let time = self.present();
        let is_retried = self.retry.is_some_and(|retry| retry.at >= time);
        let is_over = |(due, late): (Millis, Millis)| self.now - due >= late;
        !is_retried && !self.has_begun(time) && self.due_since().zip(self.late).is_some_and(is_over)
    }

    /// The next moment at which work may become due.
    pub(super) fn next_time(&self) -> Millis {
        if self.first > self.now { self.first } else { self.times.after(self.now) }
    }

    /// The time for which this schedule would run next.
    pub(super) fn owed(&self) -> Millis {
        if let Some(due) = self.due_since() {
            return self.missed.unwrap_or(due);
        }
        let mut next = self.next_time();
        while self.is_settled(self.times.at_or_before(next)) || self.has_begun(self.times.at_or_before(next)) {
            next = self.times.after(next);
        }
        next
    }

    /// The nearest new time takes the place of the `owed` one. If it has passed, it runs at the owed time.
    pub(super) fn change(&mut self, times: &'static Times, owed: Option<Millis>) {
        self.times = times;
        let last = self.present();
        let next = times.after(last);
        let has_existed = self.changed_at <= last || self.starts.iter().any(|start| start.scheduled <= last);
        self.first = match owed {
            _ if self.is_done(last, times) => next,
            Some(owed) if owed * 2 < last + next && (has_existed || owed <= self.now) => owed.max(last),
            _ => next,
        };
        self.changed_at = self.now;
        self.has_dropped |= self.missed.take().is_some();
    }

    /// Whether the last run has shown that these times are in force. Until then, the store can't tell them from those
    /// of a canary.
    pub(super) fn is_confirmed(&self) -> bool {
        self.starts.iter().max_by_key(|start| start.scheduled).is_none_or(|start| start.times.name == self.times.name)
    }
}
