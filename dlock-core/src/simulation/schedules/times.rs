//! [`Times`]: real schedules, whose times the model computes without the library's parser.

use crate::Period;
use crate::time::millis::Millis;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use std::sync::LazyLock;

pub(super) const MINUTE: Millis = 60_000;
pub(super) const DAY: Millis = 24 * 60 * MINUTE;
/// 1 February 2027, in UTC.
pub(super) const FIRST_DAY: Millis = 20_850 * DAY;

pub(super) struct Times {
    pub(super) name: String,
    pub(super) period: Period,
    all: Vec<Millis>,
}

pub(super) static SCHEDULES: LazyLock<Vec<Times>> = LazyLock::new(|| {
    let weekday = |date: Date| date.weekday().to_monday_zero_offset() + 1;
    vec![
        Times::new("0 3 * * *", "UTC", &[3], |_| true),
        Times::new("0 4 * * *", "UTC", &[4], |_| true),
        Times::new("0 15 * * *", "UTC", &[15], |_| true),
        // Each year, the clocks leave this hour out once, and repeat it once.
        Times::new("0 2 * * *", "Europe/Berlin", &[2], |_| true),
        Times::new("day", "America/New_York", &[0], |_| true),
        Times::new("0 9,17 * * *", "Asia/Kolkata", &[9, 17], |_| true),
        Times::new("0 3 * * 1-5", "UTC", &[3], |date| weekday(date) <= 5),
        Times::new("0 9 * * 1", "America/New_York", &[9], |date| weekday(date) == 1),
        Times::new("0 9 * * 1,2", "America/New_York", &[9], |date| weekday(date) <= 2),
        Times::new("0 3 1 * *", "UTC", &[3], |date| date.day() == 1),
        Times::new("0 3 3 * *", "Europe/Berlin", &[3], |date| date.day() == 3),
        Times::new("0 3 20 * *", "UTC", &[3], |date| date.day() == 20),
        Times::new("0 3 1 */3 *", "UTC", &[3], |date| date.day() == 1 && date.month() % 3 == 1),
    ]
});

impl Times {
    fn new(text: &str, zone: &str, hours: &[i8], has_day: impl Fn(Date) -> bool) -> Self {
        let time_zone = TimeZone::get(zone).unwrap();
        let mut all = Vec::new();
        for day in 0..12 * 365 {
            let midnight = Timestamp::from_millisecond((FIRST_DAY - 200 * DAY + day * DAY).cast_signed()).unwrap();
            let date = midnight.to_zoned_datetime(TimeZone::UTC).date();
            if has_day(date) {
                let zoned = hours.iter().map(|hour| date.at(*hour, 0, 0, 0).to_zoned_datetime(time_zone.clone()));
                all.extend(zoned.map(|time| time.unwrap().timestamp().as_millisecond().unsigned_abs()));
            }
        }
        let period = text.parse::<Period>().unwrap().in_time_zone(zone).unwrap();
        Self { name: format!("{text} in {zone}"), period, all }
    }

    pub(super) fn at_or_before(&self, time: Millis) -> Millis {
        self.all[self.all.partition_point(|own| *own <= time) - 1]
    }

    pub(super) fn after(&self, time: Millis) -> Millis {
        self.all[self.all.partition_point(|own| *own <= time)]
    }
}
