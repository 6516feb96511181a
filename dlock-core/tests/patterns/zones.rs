//! Callers of one calendar job in different time zones.

use crate::clock_start;
use crate::jobs::runs;
use crate::support::client;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Period};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

/// Each zone calls the job once per `step`. Returns the time from each run to the next.
async fn gaps(period: Period, zones: &[&str], step: Duration, steps: u32) -> Vec<Duration> {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let mut times = Vec::new();
    for number in 0..steps {
        for zone in zones {
            if runs(&locks.job("a").once_per(period.clone().in_time_zone(zone).unwrap())).await {
                times.push(step * number);
            }
        }
        clock.advance(step);
    }
    // The first call comes in the middle of a period.
    times.windows(2).skip(1).map(|pair| pair[1] - pair[0]).collect()
}

#[tokio::test]
async fn callers_in_two_zones_run_the_job_once_per_period() {
    for zones in [["Europe/Berlin", "UTC"], ["UTC", "America/Los_Angeles"], ["America/Los_Angeles", "Asia/Tokyo"]] {
        for (period, length, step) in [(Period::DAY, HOUR * 24, HOUR / 2), (Period::WEEK, HOUR * 168, HOUR * 3)] {
            let gaps = gaps(period, &zones, step, 250).await;
            assert!(gaps.len() >= 3 && gaps.iter().all(|gap| *gap == length), "{zones:?}: {gaps:?}");
        }
    }
    let gaps = gaps(Period::HOUR, &["Asia/Kolkata", "UTC"], HOUR / 6, 40).await;
    assert!(gaps.len() >= 3 && gaps.iter().all(|gap| *gap == HOUR), "{gaps:?}");
}

#[tokio::test]
async fn callers_in_any_zones_run_a_daily_job_once_a_day() {
    let fleets: [&[&str]; 4] = [
        &["Europe/Berlin", "America/Los_Angeles", "Asia/Tokyo"],
        &["America/Los_Angeles", "UTC", "Asia/Shanghai"],
        &["Pacific/Pago_Pago", "America/New_York", "Europe/London", "Asia/Kolkata", "Pacific/Kiritimati"],
        &["Pacific/Auckland", "Pacific/Honolulu", "America/Sao_Paulo", "Asia/Dubai"],
    ];
    for zones in fleets {
        for times in ["day", "0 3 * * *", "30 22 * * *"] {
            let gaps = gaps(times.parse().unwrap(), zones, HOUR / 2, 48 * 30).await;
            // The very first call catches up on a period that began before these 30 days.
            assert!((29..=31).contains(&(gaps.len() + 1)), "{times} in {zones:?}: {gaps:?}");
            assert!(gaps.iter().all(|gap| *gap <= HOUR * 24), "{times} in {zones:?}: {gaps:?}");
        }
    }
}

#[tokio::test]
async fn distant_zone_takes_over_with_the_next_date() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let job = |zone| locks.job("a").once_per(Period::DAY.in_time_zone(zone).unwrap());
    // It is 15 January in both zones.
    assert!(runs(&job("Asia/Tokyo").due_at(clock_start() - HOUR * 2)).await);
    clock.advance(HOUR * 24);
    assert!(runs(&job("America/Los_Angeles")).await);
}

#[tokio::test]
async fn caller_takes_over_the_next_day_when_the_other_zone_has_left() {
    for zones in [["Europe/Berlin", "UTC"], ["UTC", "Europe/Berlin"]] {
        let clock = Clock::manual();
        let locks = client(&Memory::with_clock(clock.clone()));
        let [first, second] = zones.map(|zone| locks.job("a").once_per(Period::DAY.in_time_zone(zone).unwrap()));
        assert!(runs(&first).await && !runs(&second).await);
        clock.advance(HOUR * 24);
        assert!(runs(&second.due_at(clock_start() + HOUR * 24)).await, "{zones:?}");
    }
}
