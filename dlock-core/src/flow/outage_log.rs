//! [`OutageLog`]: keeps an outage to a few lines: its beginning, a summary per minute, and the recovery.

use crate::time::once_a_minute::OnceAMinute;
use crate::{Error, ErrorKind, Moment, locked};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SUMMARY_EVERY: Duration = Duration::from_secs(60);

/// A failure this soon after the last one continues its outage, whatever has succeeded in between. One key may fail
/// while others work.
const SAME_OUTAGE: Duration = Duration::from_secs(15);

/// Only for failures after which the client tries again. Each loss has a warning of its own.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    /// Whether no request has succeeded since the last failure.
    is_failing: AtomicBool,
    newest: Mutex<Option<Outage>>,
    /// Lost races are no outage, because the store answers.
    lost_races: OnceAMinute,
}

#[derive(Debug)]
struct Outage {
    began: Moment,
    last_failure: Moment,
    last_summary: Moment,
    failures: u64,
    reported: Vec<(&'static str, ErrorKind)>,
    /// Whether the last line about this outage is a warning.
    is_open: bool,
}

impl OutageLog {
    /// Counts a failure of an `activity`, such as "renewal". Returns whether it is the outage's first of its kind,
    /// which the caller logs.
    pub(crate) fn count_failure(&self, activity: &'static str, error: &Error, now: Moment) -> bool {
        if error.is_crowded() {
            return self.lost_races.pass(now);
        }
        let mut newest = locked(&self.newest);
        if !self.is_failing.swap(true, Ordering::Relaxed) {
            newest.take_if(|outage| now.since(outage.last_failure) > SAME_OUTAGE);
        }
        let outage = newest.get_or_insert(Outage {
            began: now,
            last_failure: now,
            last_summary: now,
            failures: 0,
            reported: Vec::new(),
            is_open: true,
        });
        outage.last_failure = now;
        outage.failures += 1;
        if !outage.reported.contains(&(activity, error.kind())) {
            outage.reported.push((activity, error.kind()));
            outage.is_open = true;
            return true;
        }
        if now.since(outage.last_summary) >= SUMMARY_EVERY {
            outage.last_summary = now;
            outage.is_open = true;
            let (failures, seconds) = outage.extent();
            drop(newest);
            tracing::warn!(failures, seconds, error = %error.chain(), "requests to the store still fail; trying again");
        }
        false
    }

    pub(crate) fn count_success(&self) {
        if !self.is_failing.load(Ordering::Relaxed) {
            return;
        }
        let mut newest = locked(&self.newest);
        self.is_failing.store(false, Ordering::Relaxed);
        if let Some(outage) = &mut *newest
            && std::mem::take(&mut outage.is_open)
        {
            let (failures, seconds) = outage.extent();
            drop(newest);
            tracing::info!(failures, seconds, "the store answers again");
        }
    }
}

impl Outage {
    /// The number of failures, and the seconds from the first to the last.
    fn extent(&self) -> (u64, u64) {
        (self.failures, self.last_failure.since(self.began).as_secs())
    }
}
