//! [`Period`]: how often a job runs.

#[cfg(feature = "calendar")]
use super::calendar::{self, Unit};
#[cfg(feature = "calendar")]
use super::schedule::Schedule;
use crate::input::parse_duration;
use crate::job_formats::ledger::Occasion;
use crate::job_formats::names::stable_hash;
use crate::job_formats::span::Span;
use crate::time::millis::{Millis, millis};
use crate::user_input::bare;
use crate::{Error, Result};
use std::str::FromStr;
use std::time::Duration;

/// How often a [`Job`](crate::Job) runs: a cron schedule, a unit of the calendar, or a [`Duration`].
///
/// | text | a period lasts |
/// |---|---|
/// | `0 22 * * 1-5` | from one scheduled time to the next. The five fields are those of crontab; with six, seconds come first. |
/// | `hour`, `day`, `week`, `month`, `year`, or `@daily` and its like | for that unit of the calendar. Weeks begin on Monday. Only [`schedule`](crate::Job::schedule) reads `@weekly` as cron's Sunday. |
/// | `3months`, `2years` | for that many months of the calendar, counted from January 1970 |
/// | `15m`, `24h` | for that time, counted from the Unix epoch. Periods of 24 h begin at midnight UTC. |
///
/// Schedules and the calendar need the cargo feature `calendar`, which `dlocks` has by default. They follow the local
/// time zone or a named one. Daylight saving changes are handled as in cron: if the clocks skip a run's fixed time, it
/// runs right after the change, and if they repeat that time, it runs only once.
///
/// Because timers can fire early, a call up to five seconds before a period waits for that period and belongs to it.
/// For periods under a minute, this tolerance is a twelfth of the period, or zero if the period is a duration.
///
/// ```
/// # use dlock_core as dlocks;
/// # #[cfg(feature = "calendar")] {
/// let evenings = "0 22 * * 1-5".parse::<dlocks::Period>()?.in_time_zone("Europe/Berlin")?;
/// # }
/// # Ok::<(), dlock_core::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Period(Length);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Length {
    Fixed(Duration),
    /// `None` is the local time zone.
    #[cfg(feature = "calendar")]
    Calendar(Unit, Option<jiff::tz::TimeZone>),
    #[cfg(feature = "calendar")]
    Schedule(Schedule, Option<jiff::tz::TimeZone>),
    /// The times of several lines of a crontab.
    Union(Vec<Period>),
    /// The few times that are known of a stored schedule which this client can't read.
    Times(Vec<Millis>),
}

/// How early a timer may fire.
pub(super) const LONGEST_LEAD: Duration = Duration::from_secs(5);

/// How much of the end of a period with this length counts for the next one.
pub(super) fn lead(length: Millis) -> Millis {
    millis(LONGEST_LEAD).min(length / 12)
}

/// A longer text would crowd the runs out of their note.
const MAX_TEXT_BYTES: usize = 1_000;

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
    pub const MONTH: Self = Self(Length::Calendar(Unit::Months(1), None));

    /// Follows a time zone such as `Europe/Berlin` or `UTC`. The default is each machine's local zone.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the zone is unknown, or if the period is a duration.
    pub fn in_time_zone(self, name: &str) -> Result<Self> {
        let zone = || calendar::named_zone(name).map(Some);
        match self.0 {
            Length::Fixed(_) | Length::Times(_) => {
                Err(Error::invalid_config("a duration has no time zone; use a schedule, or hour, day, week or month"))
            }
            Length::Union(all) => {
                all.into_iter().map(|one| one.in_time_zone(name)).collect::<Result<_>>().map(Length::Union).map(Self)
            }
            Length::Calendar(unit, _) => Ok(Self(Length::Calendar(unit, zone()?))),
            Length::Schedule(schedule, _) => Ok(Self(Length::Schedule(schedule, zone()?))),
        }
    }
}

impl Period {
    pub(super) fn is_schedule(&self) -> bool {
        #[cfg(feature = "calendar")]
        if let Length::Schedule(..) = self.0 {
            return true;
        }
        matches!(self.0, Length::Union(_))
    }

    /// Whether a stored period is this unit of the calendar, in any time zone.
    #[cfg_attr(not(feature = "calendar"), expect(unused_variables))]
    pub(super) fn has_unit_of(&self, stored: &str) -> bool {
        #[cfg(feature = "calendar")]
        if let Length::Calendar(unit, _) = self.0 {
            return stored.split_once('|').and_then(|(times, _)| Unit::named(times)) == Some(unit);
        }
        false
    }

    /// Whether the user wrote `@weekly`.
    pub(super) fn is_cron_week(&self) -> bool {
        #[cfg(feature = "calendar")]
        if let Length::Calendar(Unit::CronWeek, _) = self.0 {
            return true;
        }
        false
    }

    /// The period as [`Job::schedule`](crate::Job::schedule) reads it.
    pub(super) fn for_schedule(self) -> Self {
        #[cfg(feature = "calendar")]
        if let Length::Calendar(Unit::CronWeek, zone) = &self.0
            && let Ok(sunday) = Schedule::parse("0 0 * * 0")
        {
            return Self(Length::Schedule(sunday, zone.clone()));
        }
        self
    }

    pub(super) fn of_times(times: Vec<Millis>) -> Self {
        Self(Length::Times(times))
    }

    pub(super) fn union(all: &[Self]) -> Result<Self> {
        match all {
            [] => Err(Error::invalid_config("the job has no schedule; give it at least one")),
            [only] => Ok(only.clone()),
            _ => Ok(Self(Length::Union(all.iter().cloned().map(Self::for_schedule).collect()))),
        }
    }

    #[cfg(feature = "calendar")]
    fn zone(&self) -> Option<jiff::tz::TimeZone> {
        match &self.0 {
            Length::Fixed(_) | Length::Times(_) => None,
            Length::Calendar(_, zone) | Length::Schedule(_, zone) => {
                zone.clone().or_else(|| calendar::local_zone().ok())
            }
            Length::Union(all) => all.first()?.zone(),
        }
    }

    pub(super) fn zone_name(&self) -> Option<String> {
        #[cfg(feature = "calendar")]
        if let Some(zone) = self.zone() {
            return zone.iana_name().map(str::to_owned);
        }
        None
    }

    #[cfg_attr(not(feature = "calendar"), expect(unused_variables))]
    pub(super) fn utc_offset(&self, time: Millis) -> Option<i32> {
        #[cfg(feature = "calendar")]
        if let Some(zone) = self.zone() {
            return calendar::zoned(time, zone).ok().map(|time| time.offset().seconds());
        }
        None
    }

    /// What the zone's clocks show at this time, counted as if they showed UTC.
    pub(super) fn local_time(&self, time: Millis) -> Option<Millis> {
        time.checked_add_signed(i64::from(self.utc_offset(time)?) * 1_000)
    }

    /// The stored form, from which other machines compute the job's times: `TIMES|ZONE`, or several of those with `;`
    /// in between.
    pub(super) fn to_text(&self, now: Millis) -> String {
        let times = match &self.0 {
            Length::Fixed(length) => format!("{}ms", millis(*length)),
            Length::Times(_) => String::new(),
            #[cfg(feature = "calendar")]
            Length::Calendar(unit, _) => unit.name(),
            #[cfg(feature = "calendar")]
            Length::Schedule(schedule, _) => schedule.text.to_string(),
            Length::Union(all) => {
                let texts: std::collections::BTreeSet<_> = all.iter().map(|one| one.to_text(now)).collect();
                return shortened(Vec::from_iter(texts).join(";"));
            }
        };
        let zone = self.zone_name().or_else(|| self.utc_offset(now).map(|seconds| seconds.to_string()));
        shortened(format!("{times}|{}", zone.unwrap_or_default()))
    }

    /// `None` if this machine lacks the zone or the cargo feature, or if the text was too long to store.
    pub(super) fn from_text(text: &str) -> Option<Self> {
        let one = |text: &str| {
            let (times, zone) = text.split_once('|')?;
            match times.parse::<Self>().ok()?.0 {
                #[cfg(feature = "calendar")]
                Length::Calendar(unit, _) => Some(Length::Calendar(unit, Some(calendar::stored_zone(zone)?))),
                #[cfg(feature = "calendar")]
                Length::Schedule(schedule, _) => Some(Length::Schedule(schedule, Some(calendar::stored_zone(zone)?))),
                length => zone.is_empty().then_some(length),
            }
        };
        Self::union(&text.split(';').map(|text| one(text).map(Self)).collect::<Option<Vec<_>>>()?).ok()
    }

    /// The period for which a call at this time counts (rule N3).
    pub(super) fn for_call_at(&self, time: Millis) -> Result<Span> {
        let present = self.span_at(time)?;
        // No timer aims at the beginnings of such short periods.
        let has_lead = !matches!(self.0, Length::Fixed(length) if length < Duration::from_secs(60));
        if has_lead && present.end - time <= lead(present.length()) { self.span_at(present.end) } else { Ok(present) }
    }

    /// One of the periods, as a run records it.
    pub(super) fn occasion(&self, Span { start, end }: Span) -> Result<Occasion> {
        Ok(Occasion::Period { start, end, next_end: self.span_at(end)?.end })
    }

    /// The period that contains a time.
    pub(super) fn span_at(&self, time: Millis) -> Result<Span> {
        match &self.0 {
            Length::Fixed(length) => {
                let length = millis(checked(*length)?);
                let start = time - time % length;
                Ok(Span { start, end: start.saturating_add(length) })
            }
            #[cfg(feature = "calendar")]
            Length::Calendar(unit, zone) => unit.span_at(time, zone.clone().map_or_else(calendar::local_zone, Ok)?),
            #[cfg(feature = "calendar")]
            Length::Schedule(schedule, zone) => {
                schedule.span_at(time, zone.clone().map_or_else(calendar::local_zone, Ok)?)
            }
            Length::Union(all) => {
                let mut common = Span::ALL_TIME;
                for one in all {
                    let own = one.span_at(time)?;
                    common = Span { start: common.start.max(own.start), end: common.end.min(own.end) };
                }
                Ok(common)
            }
            Length::Times(times) => Ok(Span {
                start: times.iter().copied().filter(|known| *known <= time).max().unwrap_or(0),
                end: times.iter().copied().filter(|known| *known > time).min().unwrap_or(Millis::MAX),
            }),
        }
    }
}

/// The times in the [stored form](Period::to_text) of a period.
pub(super) fn without_zones(text: &str) -> impl Iterator<Item = &str> {
    text.split(';').map(|one| one.split_once('|').map_or(one, |(times, _)| times))
}

fn shortened(text: String) -> String {
    if text.len() > MAX_TEXT_BYTES { format!("{:016x}", stable_hash(&text)) } else { text }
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
        match parse_duration(text) {
            Ok(length) => checked(length).map(Self::from),
            #[cfg(feature = "calendar")]
            Err(_) if text.contains('*') || text.split_whitespace().count() > 3 => {
                Ok(Self(Length::Schedule(Schedule::parse(text)?, None)))
            }
            Err(_) => {
                let feature = if cfg!(feature = "calendar") { "" } else { " with the cargo feature calendar" };
                Err(Error::invalid_config(format!(
                    "{text:?} is not a period; write a duration such as 15m, or hour, day, week, month or a schedule \
                     such as '0 3 * * *'{feature}"
                )))
            }
        }
    }
}
