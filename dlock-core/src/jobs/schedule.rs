//! [`Schedule`]: the times of a cron expression, in a time zone.

use super::calendar::{millis_of, outside_the_calendar, zoned};
use crate::job_formats::span::Span;
use crate::time::millis::Millis;
use crate::{Error, Result};
use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::tz::TimeZone;
use std::sync::Arc;

#[derive(Clone, Debug, Eq)]
pub(super) struct Schedule {
    cron: Arc<Cron>,
    /// The six fields.
    pub(super) text: Arc<str>,
}

impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        self.cron == other.cron
    }
}

const FIELDS: [(&str, &str); 6] = [
    ("second", "0 to 59"),
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day", "1 to 31"),
    ("month", "1 to 12, or JAN to DEC"),
    ("weekday", "0 to 7, or SUN to SAT"),
];

const FORM: &str = "write minute, hour, day, month and weekday in quotes, such as '0 3 * * *'";

impl Schedule {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut fields: Vec<_> = text.split_whitespace().collect();
        let advice = if text.contains('*') { "" } else { "a shell replaces * with file names, so " };
        match fields.len() {
            5 => fields.insert(0, "0"),
            6 => {}
            count => {
                let message = format!("a schedule has five fields, or six with seconds first, not {count}");
                return Err(Error::invalid_config(format!("{message}; {advice}{FORM}")));
            }
        }
        let Ok(cron) = cron(&fields) else {
            let is_wrong = |index: &usize| {
                let mut alone = ["*"; 6];
                alone[*index] = fields[*index];
                cron(&alone).is_err()
            };
            let index = (0..fields.len()).find(is_wrong).unwrap_or_default();
            let (name, range) = FIELDS[index];
            let message = format!("the schedule has {:?} as its {name}, which is {range}", fields[index]);
            return Err(Error::invalid_config(format!("{message}; {advice}{FORM}")));
        };
        if cron.find_next_occurrence(&zoned(0, TimeZone::UTC)?, true).is_err() {
            return Err(Error::invalid_config(format!(
                "the schedule {text:?} never fires; write a day that its month has, or L for the last day"
            )));
        }
        Ok(Self { cron: Arc::new(cron), text: fields.join(" ").into() })
    }

    pub(super) fn span_at(&self, time: Millis, zone: TimeZone) -> Result<Span> {
        let time = zoned(time - time % 1000, zone)?;
        let start = self.cron.find_previous_occurrence(&time, true).map_err(outside_the_calendar)?;
        let end = self.cron.find_next_occurrence(&time, false).map_err(outside_the_calendar)?;
        Ok(Span {
            start: millis_of(start.timestamp().as_millisecond()),
            end: millis_of(end.timestamp().as_millisecond()),
        })
    }
}

/// Reads six fields by the rules of crontab(5) and cron(8), both of which look at whether a field begins with `*`.
fn cron(fields: &[&str]) -> Result<Cron, CronError> {
    let has_star = |fields: &[&str]| fields.iter().any(|field| field.starts_with('*'));
    // When the clocks change, a job for fixed times is neither left out nor repeated.
    let rule = if has_star(&fields[..3]) { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
    let needs_both_days = has_star(&[fields[3], fields[5]]);
    let parser = CronParser::builder().sloppy_ranges(true).fixed_time_rule(rule).dom_and_dow(needs_both_days);
    parser.build().parse(&fields.join(" "))
}
