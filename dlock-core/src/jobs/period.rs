//! [`Period`]: how often a job runs.

#[cfg(feature = "calendar")]
use super::calendar::{self, Unit};
use crate::input::parse_duration;
use crate::reading::bare;
use crate::types::ledger::{Millis, Occasion, millis};
use crate::{Error, Result};
use std::str::FromStr;
use std::time::Duration;

/// How often a [`Job`](crate::Job) runs: a [`Duration`], or a unit of the calendar.
///
/// Periods of a duration count from the Unix epoch, so those of 24 h begin at midnight UTC. The calendar needs the cargo feature
/// `calendar`, which `dlocks` has by default. It follows the local time zone or a named one, so a day may have 23 or 25 hours.
///
/// The text of a period is `hour`, `day`, `week`, `month`, or a duration such as `15m`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Period(Length);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Length {
    Fixed(Duration),
    /// `None` is the local time zone.
    #[cfg(feature = "calendar")]
    Calendar(Unit, Option<jiff::tz::TimeZone>),
}

const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_secs(3_660 * 24 * 60 * 60);

#[cfg(feature = "calendar")]
impl Period {
    /// From one full hour to the next. An hour that the clocks repeat is two periods.
    pub const HOUR: Self = Self(Length::Calendar(Unit::Hour, None));
    /// From midnight to midnight.
    pub const DAY: Self = Self(Length::Calendar(Unit::Day, None));
    /// From Monday to Sunday.
    pub const WEEK: Self = Self(Length::Calendar(Unit::Week, None));
    /// From the first day of a month to its last.
    pub const MONTH: Self = Self(Length::Calendar(Unit::Month, None));

    /// Follows a time zone such as `Europe/Berlin` or `UTC`. Name one if the machines' local zones may differ.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the zone is unknown, or if the period is a duration.
    pub fn in_time_zone(self, name: &str) -> Result<Self> {
        let Length::Calendar(unit, _) = self.0 else {
            return Err(Error::invalid_config("a duration has no time zone; use the period hour, day, week or month"));
        };
        Ok(Self(Length::Calendar(unit, Some(calendar::named_zone(name)?))))
    }
}

impl Period {
    /// The period that contains a time.
    pub(super) fn around(&self, time: Millis) -> Result<Occasion> {
        match &self.0 {
            Length::Fixed(length) => {
                let length = millis(checked(*length)?);
                let start = time - time % length;
                Ok(Occasion::Period {
                    start,
                    end: start.saturating_add(length),
                    next_end: start.saturating_add(2 * length),
                })
            }
            #[cfg(feature = "calendar")]
            Length::Calendar(unit, zone) => unit.around(time, zone.clone()),
        }
    }
}

fn checked(length: Duration) -> Result<Duration> {
    if (SHORTEST..=LONGEST).contains(&length) {
        return Ok(length);
    }
    let length = humantime::format_duration(length);
    Err(Error::invalid_config(format!("a period of {length} is out of range; use 1ms to ten years")))
}

impl From<Duration> for Period {
    fn from(length: Duration) -> Self {
        Self(Length::Fixed(length))
    }
}

impl FromStr for Period {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = bare(text);
        #[cfg(feature = "calendar")]
        if let Some(unit) = Unit::named(text) {
            return Ok(Self(Length::Calendar(unit, None)));
        }
        let length = parse_duration(text).map_err(|_| {
            let feature = if cfg!(feature = "calendar") { "" } else { " with the cargo feature calendar" };
            Error::invalid_config(format!(
                "{text:?} is not a period; write a duration such as 15m, or hour, day, week or month{feature}"
            ))
        })?;
        checked(length).map(Self::from)
    }
}
