//! [`Orders`]: what operators and replicas have decided about a job. It does no I/O.
//!
//! The orders have a note of their own, and stay there, because stored jobs would otherwise lose their pause (rule N8).

use super::span::Span;
use crate::time::millis::{Millis, time_at};
use crate::{JobPause, LockKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// With this many of each, the orders fit into a note.
const REMEMBERED_PAUSES: usize = 16;
const REMEMBERED_RETRIES: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Orders {
    /// The name of the job's own note.
    pub(crate) job: String,
    /// The newest pause, which may be over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pause: Option<Pause>,
    /// For each id, or for the whole job under the empty name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    retries: BTreeMap<String, NewAttempts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) plan: Option<Plan>,
}

/// In a move, the larger value of each of these types counts. So their first field grows with each change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Pause {
    changed: Millis,
    since: Millis,
    until: Option<Millis>,
    reason: Option<String>,
    by: String,
    /// The pauses before this one, newest first.
    earlier: Vec<Span>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NewAttempts {
    pub(crate) at: Millis,
    /// The runs up to this number use no attempt.
    pub(crate) after: u64,
}

/// The schedule that a replica has announced last (rule N6).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) since: Millis,
    /// The number of the newest run at that time.
    pub(crate) after: u64,
    /// `None` if the job was removed.
    pub(crate) times: Option<String>,
    /// No run is due before this time.
    pub(crate) first: Millis,
    /// A time of the earlier schedule that had passed without a run, and that this schedule does not make up for. For
    /// a removed job, the time that it owes if it returns.
    pub(crate) dropped: Option<Millis>,
}

impl Orders {
    pub(crate) fn for_job(name: &LockKey) -> Self {
        Self { job: name.as_str().to_owned(), ..Self::default() }
    }

    /// The pause that is in force.
    pub(crate) fn pause_at(&self, now: Millis) -> Option<JobPause> {
        let pause = self.pause.as_ref().filter(|pause| pause.until.is_none_or(|until| now < until))?;
        Some(JobPause {
            since: time_at(pause.since),
            until: pause.until.map(time_at),
            reason: pause.reason.clone(),
            by: pause.by.clone(),
        })
    }

    /// The remembered pauses, newest first.
    pub(crate) fn pauses(&self) -> impl Iterator<Item = Span> {
        self.pause.iter().flat_map(|pause| {
            std::iter::once(Span { start: pause.since, end: pause.until.unwrap_or(Millis::MAX) })
                .chain(pause.earlier.iter().copied())
        })
    }

    /// Begins a pause, or changes the one that is in force.
    pub(crate) fn pause(&mut self, now: Millis, until: Option<Millis>, reason: Option<String>, by: String) {
        let mut earlier: Vec<_> = self.pauses().collect();
        let since = if self.pause_at(now).is_some() { earlier.remove(0).start } else { now };
        earlier.truncate(REMEMBERED_PAUSES);
        let changed = self.pause.as_ref().map_or(now, |pause| now.max(pause.changed.saturating_add(1)));
        self.pause = Some(Pause { changed, since, until, reason, by, earlier });
    }

    /// Ends the pause. It then also covers the times from `covers_from` on.
    pub(crate) fn resume(&mut self, now: Millis, covers_from: Option<Millis>) {
        if let Some(pause) = &mut self.pause {
            pause.changed = now.max(pause.changed.saturating_add(1));
            pause.since = covers_from.map_or(pause.since, |from| from.min(pause.since));
            pause.until = Some(now);
        }
    }

    /// Adds one earlier moment to the pause that is in force. Returns whether that has changed the orders.
    pub(crate) fn cover(&mut self, now: Millis, time: Millis) -> bool {
        if self.pause_at(now).is_none() || self.pauses().any(|pause| pause.contains(time)) {
            return false;
        }
        let Some(pause) = &mut self.pause else { return false };
        pause.changed = pause.changed.saturating_add(1);
        pause.earlier.insert(0, Span { start: time, end: time + 1 });
        pause.earlier.truncate(REMEMBERED_PAUSES);
        true
    }

    /// The newest retry that concerns this id, or a period.
    pub(crate) fn new_attempts(&self, id: Option<&str>) -> Option<NewAttempts> {
        self.retries.get("").max(id.and_then(|id| self.retries.get(id))).copied()
    }

    /// Returns the retries of single ids that have made room, and that no retry of the whole job includes.
    pub(crate) fn retry(&mut self, id: Option<&str>, now: Millis, after: u64) -> Vec<(String, NewAttempts)> {
        let at = self.retries.values().map(|earlier| earlier.at.saturating_add(1)).fold(now, Millis::max);
        self.retries.insert(id.unwrap_or_default().to_owned(), NewAttempts { at, after });
        let mut removed = self.remove_old_retries();
        removed.retain(|(_, retry)| Some(*retry) > self.new_attempts(None));
        removed
    }

    /// The retry of the whole job always stays.
    fn remove_old_retries(&mut self) -> Vec<(String, NewAttempts)> {
        let mut removed = Vec::new();
        while self.retries.len() > REMEMBERED_RETRIES {
            let of_ids = self.retries.iter().filter(|(id, _)| !id.is_empty());
            let Some((oldest, _)) = of_ids.min_by_key(|(_, retry)| **retry) else { break };
            removed.extend(self.retries.remove_entry(&oldest.clone()));
        }
        removed
    }

    /// The plan, unless the job was removed.
    pub(crate) fn active_plan(&self) -> Option<&Plan> {
        self.plan.as_ref().filter(|plan| plan.times.is_some())
    }

    pub(crate) fn announce(&mut self, plan: Plan) {
        let since = self.plan.as_ref().map_or(plan.since, |old| plan.since.max(old.since.saturating_add(1)));
        self.plan = Some(Plan { since, ..plan });
    }

    /// Says that no time is due any more, unless a run comes after the one with the number `after`.
    pub(crate) fn retire(&mut self, now: Millis, after: u64, owed: Option<Millis>) {
        self.announce(Plan { since: now, after, times: None, first: now, dropped: owed });
    }

    /// The time for which a retired job would have run next. A forgotten job owes none.
    pub(crate) fn owed_by_retired(&self) -> Option<Millis> {
        match self.plan {
            Some(Plan { times: None, dropped, .. }) => dropped,
            _ => None,
        }
    }

    /// The newest of each order (rule M6).
    pub(crate) fn merge(mut self, other: Self) -> Self {
        for (id, retry) in other.retries {
            self.retries.entry(id).and_modify(|own| *own = retry.max(*own)).or_insert(retry);
        }
        self.remove_old_retries();
        Self { pause: self.pause.max(other.pause), plan: self.plan.max(other.plan), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_newest_of_each_order() {
        let mut old = Orders::default();
        old.pause(100, None, None, "ann".into());
        let mut new = old.clone();
        // The clock of the second operator is behind.
        new.resume(90, None);
        old.retry(Some("v1"), 120, 7);
        let merged = old.clone().merge(new.clone());
        assert_eq!(merged, new.merge(old));
        assert_eq!((merged.pause_at(130), merged.new_attempts(Some("v1")).map(|retry| retry.after)), (None, Some(7)));
        assert_eq!(merged.new_attempts(Some("v2")), None);
    }
}
