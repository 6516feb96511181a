//! The periods of the calendar, in a time zone.

use crate::job_formats::span::Span;
use crate::time::millis::Millis;
use crate::user_input::bare;
use crate::{Error, Result};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, ZonedDateTime};

#[derive(Clone, Copy, Debug, Eq)]
pub(super) enum Unit {
    Hour,
    Day,
    Week,
    /// From `@weekly`, which is a week for `once_per`, and cron's Sunday for `schedule`.
    CronWeek,
    /// This many months, counted from January 1970.
    Months(u8),
}

impl PartialEq for Unit {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

const HOUR_MILLIS: i64 = 3_600_000;

impl Unit {
    pub(super) fn name(self) -> String {
        match self {
            Self::Hour => "hour".to_owned(),
            Self::Day => "day".to_owned(),
            Self::Week | Self::CronWeek => "week".to_owned(),
            Self::Months(months) => format!("{months}months"),
        }
    }

    /// Also accepts the words of cron and systemd.
    pub(super) fn named(text: &str) -> Option<Self> {
        match text.trim_start_matches('@').to_ascii_lowercase().as_str() {
            "hour" | "hourly" => Some(Self::Hour),
            "day" | "daily" | "midnight" => Some(Self::Day),
            "weekly" if text.starts_with('@') => Some(Self::CronWeek),
            "week" | "weekly" => Some(Self::Week),
            "month" | "monthly" => Some(Self::Months(1)),
            "year" | "yearly" | "annually" => Some(Self::Months(12)),
            text => {
                let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
                let months = match unit.trim_start() {
                    "month" | "months" => 1,
                    "y" | "yr" | "yrs" | "year" | "years" => 12,
                    _ => return None,
                };
                let months = number.parse::<u8>().ok()?.checked_mul(months)?;
                (1..=120).contains(&months).then_some(Self::Months(months))
            }
        }
    }

    pub(super) fn span_at(self, time: Millis, zone: TimeZone) -> Result<Span> {
        let time = zoned(time, zone)?;
        let start = |later| self.start(&time, later).map(millis_of).map_err(outside_the_calendar);
        Ok(Span { start: start(0)?, end: start(1)? })
    }

    /// When the period begins that comes `later` periods after that of `time`.
    fn start(self, time: &ZonedDateTime, later: i64) -> Result<i64, jiff::Error> {
        let date = time.date();
        let first_day = match self {
            Self::Hour => return full_hour(time, later),
            Self::Day => date.checked_add(later.days()),
            Self::Week | Self::CronWeek => {
                date.checked_add((later * 7 - i64::from(date.weekday().to_monday_zero_offset())).days())
            }
            Self::Months(length) => {
                let length = i64::from(length);
                let past = ((i64::from(date.year()) - 1970) * 12 + i64::from(date.month()) - 1).rem_euclid(length);
                date.first_of_month().checked_add((later * length - past).months())
            }
        };
        Ok(first_day?.to_zoned_datetime(time.time_zone().clone())?.timestamp().as_millisecond())
    }
}

/// The full hour that comes `later` hours after the last one. Clocks that change by half an hour make one period
/// longer.
fn full_hour(time: &ZonedDateTime, later: i64) -> Result<i64, jiff::Error> {
    let past = |millis: i64| {
        let offset = Timestamp::from_millisecond(millis)?.to_zoned_datetime(time.time_zone().clone()).offset();
        Ok::<_, jiff::Error>((millis + i64::from(offset.seconds()) * 1000).rem_euclid(HOUR_MILLIS))
    };
    let mut hour = time.timestamp().as_millisecond();
    while past(hour)? != 0 {
        hour -= past(hour)?;
    }
    for _ in 0..later {
        hour += HOUR_MILLIS;
        while past(hour)? != 0 {
            hour += HOUR_MILLIS - past(hour)?;
        }
    }
    Ok(hour)
}

pub(super) fn zoned(time: Millis, zone: TimeZone) -> Result<ZonedDateTime> {
    let time = Timestamp::from_millisecond(i64::try_from(time).unwrap_or(i64::MAX));
    Ok(time.map_err(outside_the_calendar)?.to_zoned_datetime(zone))
}

pub(super) fn millis_of(time: i64) -> Millis {
    time.max(0).unsigned_abs()
}

pub(super) fn outside_the_calendar(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::invalid_config("the job's time is outside the calendar; correct the clock").with_source(error)
}

pub(super) fn named_zone(name: &str) -> Result<TimeZone> {
    let name = bare(name);
    TimeZone::get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        Error::invalid_config(format!("the time zone {name:?} is unknown; write a name such as Europe/Berlin or UTC"))
    })
}

/// Reads a zone's name, or the offset in seconds that stands for a zone without a name.
pub(super) fn stored_zone(text: &str) -> Option<TimeZone> {
    match text.parse() {
        Ok(seconds) => jiff::tz::Offset::from_seconds(seconds).ok().map(TimeZone::fixed),
        Err(_) => named_zone(text).ok(),
    }
}

/// A machine without a time zone, such as a small container, has UTC.
pub(super) fn local_zone() -> Result<TimeZone> {
    TimeZone::try_system().or_else(|_| match std::env::var("TZ") {
        Ok(name) => named_zone(&name).map_err(|error| Error::invalid_config(format!("in the variable TZ, {error}"))),
        Err(_) => Ok(TimeZone::UTC),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_follow_the_clocks_of_their_zone() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs();
        for (unit, zone, time, first, hours) in [
            (Unit::Day, "Europe/Berlin", "2026-03-29T23:59+02", "2026-03-29T00:00+01", 23),
            (Unit::Day, "europe/berlin\r", "2026-10-25T23:59+01", "2026-10-25T00:00+02", 25),
            (Unit::Hour, "Europe/Berlin", "2026-10-25T02:30+02", "2026-10-25T02:00+02", 1),
            (Unit::Hour, "Europe/Berlin", "2026-10-25T02:30+01", "2026-10-25T02:00+01", 1),
            (Unit::Hour, "Asia/Kolkata", "2026-01-01T10:10+05:30", "2026-01-01T10:00+05:30", 1),
            // This day has no midnight.
            (Unit::Day, "America/Sao_Paulo", "2017-10-15T12:00-02", "2017-10-15T01:00-02", 23),
            (Unit::Week, "UTC", "2027-01-03T23:59Z", "2026-12-28T00:00Z", 7 * 24),
            (Unit::Months(3), "UTC", "2027-05-20T12:00Z", "2027-04-01T00:00Z", 91 * 24),
            (Unit::Months(12), "UTC", "2028-12-31T12:00Z", "2028-01-01T00:00Z", 366 * 24),
            (Unit::Months(1), "UTC", "2028-02-29T12:00Z", "2028-02-01T00:00Z", 29 * 24),
        ] {
            let period = unit.span_at(at(time), named_zone(zone).unwrap()).unwrap();
            assert_eq!((period.start, period.length()), (at(first), hours * 3_600_000), "{unit:?} of {time}");
        }
        for day in ["2026-04-04T13:00Z", "2026-10-03T13:00Z"] {
            let hour = |time| Unit::Hour.span_at(time, named_zone("Australia/Lord_Howe").unwrap()).unwrap();
            for time in (0..30).map(|step| at(day) + step * 600_000) {
                let period = hour(time);
                assert_eq!([hour(period.start), hour(period.end - 1)], [period; 2], "{time}");
                assert_eq!(hour(period.end).start, period.end, "{time}");
            }
        }
        assert!(named_zone("Mars/Olympus").unwrap_err().to_string().contains("\"Mars/Olympus\" is unknown"));
    }
}
