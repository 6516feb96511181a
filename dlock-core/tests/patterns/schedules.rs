//! Periods that follow a schedule or the calendar.

use crate::jobs::{begin, runs};
use crate::support::fake_backend::FakeBackend;
use crate::support::{SECOND, client};
use crate::{clock_start, events, settle, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, ErrorKind, Held, Job, JobOutcome, Locks, Period};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// A store, and a clock that only moves forward.
struct World {
    clock: Clock,
    memory: Memory,
}

fn time(text: &str) -> SystemTime {
    humantime::parse_rfc3339_weak(text).unwrap()
}

impl World {
    fn new() -> Self {
        events::take();
        let clock = Clock::manual();
        Self { memory: Memory::with_clock(clock.clone()), clock }
    }

    fn now(&self) -> SystemTime {
        clock_start() + self.clock.now().since(Clock::manual().now())
    }

    /// The job of a machine whose timer fires at this time in UTC.
    fn job(&self, period: &str, at: &str) -> Job {
        self.clock.advance(time(at).duration_since(self.now()).unwrap());
        let period: Period = period.parse().unwrap();
        client(&self.memory).job("a").once_per(period.clone().in_time_zone("UTC").unwrap_or(period))
    }

    /// Returns the scheduled time for which the call has run.
    async fn call(&self, period: &str, at: &str) -> Option<SystemTime> {
        let work = async |held: Held| {
            assert!(held.scheduled_at().unwrap() <= self.now(), "the work runs before its period");
            Ok::<_, Error>(held.scheduled_at())
        };
        match with_time(&self.clock, self.job(period, at).run(work)).await.unwrap() {
            JobOutcome::Ran(scheduled) => scheduled,
            _ => None,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn early_timer_waits_for_its_period() {
    for (period, early, start) in [
        ("0 * * * *", "2027-03-01 10:59:59", "2027-03-01 11:00:00"),
        ("hour", "2027-03-01 10:59:55", "2027-03-01 11:00:00"),
        ("1h", "2027-03-01 10:59:59", "2027-03-01 11:00:00"),
        ("day", "2027-03-01 23:59:57", "2027-03-02 00:00:00"),
        ("month", "2027-03-31 23:59:59", "2027-04-01 00:00:00"),
        ("*/10 * * * * *", "2027-03-01 10:00:09.5", "2027-03-01 10:00:10"),
    ] {
        let world = World::new();
        assert!(world.call(period, "2027-03-01 10:00:00").await.is_some());
        assert_eq!(world.call(period, early).await, Some(time(start)), "{period}");
    }
    for (period, too_early) in [("hour", "2027-03-01 10:59:54"), ("*/10 * * * * *", "2027-03-01 10:00:09")] {
        let world = World::new();
        assert!(world.call(period, "2027-03-01 10:00:00").await.is_some());
        assert_eq!(world.call(period, too_early).await, None, "{period}");
    }
}

#[tokio::test(start_paused = true)]
async fn machine_that_catches_up_does_not_use_the_next_night() {
    let world = World::new();
    for (at, expected) in [("2027-03-01 22:00:00", true), ("2027-03-02 07:30:00", false), ("2027-03-02 22:00:00", true)]
    {
        assert_eq!(world.call("0 22 * * *", at).await, expected.then(|| time(at)), "{at}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_for_weekdays_is_not_overdue_on_the_weekend() {
    let job = World::new().job("0 9 * * 1-5", "2027-03-05 09:00:00");
    assert!(runs(&job).await);
    assert_eq!(job.history().await.unwrap().overdue_at, Some(time("2027-03-09 09:00:00")));
}

#[tokio::test(start_paused = true)]
async fn months_and_years_follow_the_calendar() {
    for (period, months) in [("1month", 1), ("3 months", 3), ("1year", 12), ("@yearly", 12), ("2y", 24)] {
        let world = World::new();
        for month in 0..48 {
            let month_text = format!("{}-{:02}", 2028 + month / 12, month % 12 + 1);
            let expected = (month % months == 0).then(|| time(&format!("{month_text}-01 00:00:00")));
            assert_eq!(world.call(period, &format!("{month_text}-03 03:00:00")).await, expected, "{period}");
        }
        assert_eq!(events::warnings(), [""; 0]);
    }
    assert_eq!("1d".parse::<Period>().unwrap(), Period::from(SECOND * 86_400));
    assert_eq!("@weekly".parse::<Period>().unwrap(), Period::WEEK);
}

#[tokio::test(start_paused = true)]
async fn success_that_looks_wrong_is_a_warning() {
    for (daily, weekly) in [("day", "week"), ("0 3 * * *", "0 3 * * 0"), ("24h", "7d")] {
        let world = World::new();
        assert!(world.call(daily, "2027-03-07 03:00:00").await.is_some());
        assert_eq!(world.call(weekly, "2027-03-07 04:00:00").await, None);
        events::expect("WARN the job is skipped because of a success with another length of period");
    }
    let job = World::new().job("day", "2027-03-01 03:00:00");
    assert!(runs(&job.clone().due_at(time("2028-03-01 03:00:00"))).await && !runs(&job).await);
    events::expect("WARN the job is skipped because of a run in the future");
}

#[tokio::test(start_paused = true)]
async fn fleet_changes_from_day_to_a_schedule_one_machine_at_a_time() {
    for schedule in ["0 22 * * *", "0 22 * * 1-5"] {
        // Each bit says whether the machine with the schedule comes first on one day from Monday to Friday.
        for order in 0..32 {
            let world = World::new();
            for day in 1..=5 {
                let mut periods = [schedule, "day"];
                periods.rotate_left((order >> (day - 1)) & 1);
                let first = world.call(periods[0], &format!("2027-03-0{day} 22:00:00")).await;
                let second = world.call(periods[1], &format!("2027-03-0{day} 22:00:02")).await;
                let after_boot = world.call(schedule, &format!("2027-03-0{} 07:30:00", day + 1)).await;
                assert!(first.is_some() && second.or(after_boot).is_none(), "{schedule}, order {order}, day {day}");
            }
            // On Friday, a machine with `day` may see a period that lasts for the weekend.
            let warnings = events::warnings();
            assert!(warnings.iter().all(|warning| warning.ends_with("length=3days")), "{warnings:#?}");
        }
    }
    let world = World::new();
    begin(&world.job("day", "2027-03-01 22:00:00")).await.fail("").await.unwrap();
    let error = world.job("0 22 * * *", "2027-03-01 22:00:02").attempts(1).begin().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfAttempts);
}

#[test]
fn wrong_schedule_says_what_to_write() {
    for (text, words) in [
        ("0 25 * * *", "\"25\" as its hour, which is 0 to 23"),
        ("0 3 * * funday", "as its weekday"),
        ("*/0 * * * *", "as its minute"),
        ("0 3 * * * root", "as its weekday"),
        ("0 3 * *", "five fields"),
        ("*/5", "such as '0 3 * * *'"),
        ("0 0 30 2 *", "never fires"),
        ("0 0 31 4,6 *", "never fires"),
        ("0 3 a.txt a.txt a.txt", "a shell replaces * with file names"),
        ("0 3 a b c a b c a b c", "a shell replaces * with file names"),
        ("@reboot", "such as '0 3 * * *'"),
        ("0months", "out of range"),
        ("11years", "out of range"),
    ] {
        let error = text.parse::<Period>().unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(words), "{text}: {error}");
    }
    for text in ["'0 0 29 2 *'", "0 9 * jan-mar MON-FRI\r\n", "0\t3 * * 7", "5/15 * * * *", "0 0 3 * * ?"] {
        text.parse::<Period>().unwrap();
    }
}

/// The times of one line of `cron_times.txt`, in seconds since the Unix epoch.
fn times_of(text: &str) -> Vec<u64> {
    let mut last = 0;
    let steps = text.split(' ').flat_map(|word| {
        let (step, count) = word.split_once('x').unwrap_or((word, "1"));
        std::iter::repeat_n(step.parse::<u64>().unwrap(), count.parse().unwrap())
    });
    steps
        .map(|minutes| {
            last += minutes * 60;
            last
        })
        .collect()
}

/// The first time of each schedule is the last one before the clocks start, for which the job runs at once.
async fn each_time_of_a_year_runs_once(zone: &str) {
    let lines = include_str!("cron_times.txt").lines().filter_map(|line| line.strip_prefix(zone)?[1..].split_once('|'));
    let schedules: Vec<_> = lines.map(|(schedule, times)| (schedule, times_of(times))).collect();
    assert_eq!(schedules.len(), 10);
    let seconds = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let wall = move |clock: &Clock| seconds(clock_start() + clock.now().since(Clock::manual().now()));
    let clocks = [0, 2, 4].map(|ahead| {
        let clock = Clock::manual();
        clock.advance(SECOND * ahead);
        clock
    });
    let memory = Memory::with_clock(clocks[0].clone());
    // For each schedule, the scheduled time of each run, and how late it began on the clock of its replica.
    let ran = Arc::new(Mutex::new(vec![Vec::new(); schedules.len()]));
    for clock in &clocks {
        let locks = Locks::new(FakeBackend::over(&memory).client_clock(clock)).unwrap();
        for (index, (schedule, _)) in schedules.iter().enumerate() {
            let period = schedule.parse::<Period>().unwrap().in_time_zone(zone).unwrap();
            let ran = ran.clone();
            let clock = clock.clone();
            let work = move |held: Held| {
                let scheduled = seconds(held.scheduled_at().unwrap());
                ran.lock().unwrap()[index].push((scheduled, wall(&clock).checked_sub(scheduled)));
                async { Ok::<_, Error>(()) }
            };
            locks.job(format!("job/{index}")).once_per(period).spawn(work).unwrap();
        }
    }
    let mut moments: Vec<_> = schedules.iter().flat_map(|(_, times)| &times[1..]).collect();
    moments.sort();
    moments.dedup();
    // The fastest clock stops just before each time, and then each clock stops at it.
    for stop in moments.into_iter().flat_map(|time| [time - 5, time - 4, time - 2, *time]) {
        settle().await;
        let step = Duration::from_secs(stop - wall(&clocks[0]));
        clocks.iter().for_each(|clock| clock.advance(step));
    }
    settle().await;
    for ((schedule, times), ran) in schedules.iter().zip(ran.lock().unwrap().iter()) {
        let wrong = times.iter().zip(ran).skip(1).find(|(time, run)| **run != (**time, Some(0)));
        assert_eq!((wrong, ran.len(), ran[0].0), (None, times.len(), times[0]), "{schedule} in {zone}");
    }
}

#[tokio::test(start_paused = true)]
async fn year_in_berlin_has_the_times_of_cronsim() {
    each_time_of_a_year_runs_once("Europe/Berlin").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "full: 3,000 runs"]
async fn year_in_new_york_has_the_times_of_cronsim() {
    each_time_of_a_year_runs_once("America/New_York").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "full: 3,000 runs"]
async fn year_in_santiago_has_the_times_of_cronsim() {
    each_time_of_a_year_runs_once("America/Santiago").await;
}

#[tokio::test(start_paused = true)]
#[ignore = "full: 3,000 runs"]
async fn year_on_lord_howe_has_the_times_of_cronsim() {
    each_time_of_a_year_runs_once("Australia/Lord_Howe").await;
}
