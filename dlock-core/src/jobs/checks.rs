//! Checks the settings of a [`Job`], and turns them into a [`JobCall`].

use super::attempts::Allowance;
use super::call::JobCall;
use super::job::Caller;
use super::notes::JobNotes;
use super::report::Report;
use super::rules::{Replica, Rules};
use crate::backend::{Note, random_id};
use crate::job_formats::ledger::Occasion;
use crate::job_formats::span::Span;
use crate::patterns::into_lock::check_client;
use crate::time::millis::{Millis, millis, millis_at};
use crate::types::label;
use crate::types::note::MOVE_KEYS;
use crate::{Error, ErrorKind, Job, LockKey, Mode, Period, Request, Result};
use std::time::SystemTime;

impl Job {
    pub(super) fn notes(&self) -> Result<JobNotes> {
        check_client(&self.lock, &self.locks)?;
        let name = self.locks.0.key(&self.lock.0.key)?;
        check_name(&name)?;
        Ok(JobNotes::new(self.locks.0.store.clone(), name))
    }

    /// A call that something else has started, perhaps a little early.
    pub(super) fn call(&self) -> Result<JobCall> {
        self.call_with(self.due_at.unwrap_or(self.locks.clock().wall()), Period::for_call_at)
    }

    /// A replica that spawns this job at the time `since`.
    pub(super) fn replica(&self, since: Millis) -> Replica {
        let late = if let Caller::CrontabLine(line) = &self.caller { line.late.map(millis) } else { None };
        Replica { since, starts_at_once: self.schedule.is_none(), late, ..Replica::default() }
    }

    /// A call of a spawned job, for the present period.
    pub(super) fn spawned_call(&self, replica: Replica) -> Result<JobCall> {
        let mut call = self.call_with(self.locks.clock().wall(), Period::span_at)?;
        call.rules.replica = Some(replica);
        call.rules.allowance = match (self.attempts, &self.caller) {
            (Some(limit), _) => Allowance::Starts(limit),
            (None, Caller::CrontabLine(_)) => Allowance::OF_CRONTAB,
            (None, _) if self.schedule.is_some() => Allowance::OF_SCHEDULE,
            (None, _) => Allowance::OF_PERIOD,
        };
        Ok(call)
    }

    pub(super) fn warn_of_monday(&self, report: &Report) {
        if self.period.as_ref().is_some_and(Period::is_cron_week) {
            report.week_begins_on_monday();
        }
    }

    pub(super) fn stored_label(&self) -> String {
        label::cut(&label::unescape(&self.lock.0.label()), Request::MAX_LABEL_BYTES)
    }

    fn call_with(&self, time: SystemTime, select: fn(&Period, Millis) -> Result<Span>) -> Result<JobCall> {
        let notes = match &self.id {
            Some(id) if !self.is_forced => self.notes()?.for_id(id),
            id => self.notes()?.counting(id.as_deref()),
        };
        if self.lock.0.mode != Some(Mode::Exclusive) || self.lock.0.at_least.is_some_and(|time| !time.is_zero()) {
            return Err(Error::invalid_config("a job needs an exclusive lock without at_least; remove that setting"));
        }
        if self.period.is_some() && self.schedule.is_some() {
            return Err(Error::invalid_config("the job has a schedule and once_per; use one of them"));
        }
        let period = self.schedule.as_ref().or(self.period.as_ref());
        let occasion = match (period, &self.id) {
            (Some(_), Some(_)) => return Err(Error::invalid_config("the job has a period and an id; use one of them")),
            (Some(period), None) => Some(period.occasion(select(period, millis_at(time))?)?),
            (None, Some(id)) => Some(checked_id(id)?),
            (None, None) => None,
        };
        if self.attempts == Some(0) {
            return Err(Error::invalid_config("with 0 attempts, the job would never run; use at least 1"));
        }
        if self.attempts.is_some() && occasion.is_none() {
            return Err(Error::invalid_config("attempts are counted per period or id; add once_per or once_for"));
        }
        Ok(JobCall {
            report: Report::new(notes.name.clone(), occasion.as_ref(), notes.store.metrics.of_group(self.lock.0.group)),
            notes,
            rules: Rules {
                period: period.cloned(),
                times: period.map(|period| period.to_text(millis_at(time))),
                allowance: self.attempts.map_or(Allowance::Unlimited, Allowance::Starts),
                is_forced: self.is_forced,
                call: u32::try_from(random_id() >> 32).ok(),
                replica: None,
            },
            occasion,
            label: self.stored_label(),
            max_hold_from_history: self.max_hold_from_history,
        })
    }
}

fn check_name(name: &LockKey) -> Result<()> {
    let bytes = name.as_str().len();
    let wrong = if bytes > Note::MAX_NAME_BYTES {
        format!("the job's key has {bytes} bytes with the prefix; use at most {}", Note::MAX_NAME_BYTES)
    } else if name.as_str().starts_with(MOVE_KEYS) {
        format!("keys that begin with {MOVE_KEYS} are dlock's own; give the job another key")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidKey, wrong))
}

fn checked_id(id: &str) -> Result<Occasion> {
    // JSON needs two bytes for each of these.
    let bytes = id.len() + id.matches(['"', '\\']).count();
    Err(Error::invalid_config(if id.is_empty() {
        "the job's id is empty; give an id such as schema-42".to_owned()
    } else if bytes > Job::MAX_ID_BYTES {
        format!("the job's id takes {bytes} bytes; use at most {}, for example a hash", Job::MAX_ID_BYTES)
    } else if let Some(at) = id.find(char::is_control) {
        format!("the job's id has a control character at byte {at}; remove it")
    } else {
        return Ok(Occasion::Id(id.to_owned()));
    }))
}
