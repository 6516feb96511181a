//! Jobs that are added, changed and missed.

use crate::fleet::{Fleet, period, text, time};
use crate::jobs::runs;
use crate::support::{SECOND, client};
use crate::{events, settle};
use dlock_core::backend::NoteStore;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Error, Job, LockKey, Period};
use futures_util::TryStreamExt;
use std::time::Duration;

const NAMES: [fn(Job, Period) -> Job; 2] = [Job::schedule, Job::once_per];

#[tokio::test(start_paused = true)]
async fn new_job_waits_for_its_first_time_and_is_listed_at_once() {
    let fleet = Fleet::at("03-07 22:00");
    let first = fleet.spawn(&fleet.schedule("0 9 * * 1-5"));
    settle().await;
    let listed: Vec<_> = client(&fleet.memory).jobs("").try_collect().await.unwrap();
    assert_eq!(listed, [fleet.history().await]);
    assert_eq!((listed[0].runs.len(), listed[0].next_at, listed[0].missed_at), (0, Some(time("03-08 09:00")), None));
    assert!(client(&fleet.memory).jobs("a/").try_next().await.unwrap().is_none());
    fleet.stop(first).await;
    fleet.spawn(&fleet.schedule("0 9 * * 1-5"));
    fleet.go_to("03-09 12:00").await;
    assert_eq!(fleet.ran(), ["03-08 09:00", "03-09 09:00"]);
    assert_eq!(events::warnings(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn last_time_that_downtime_has_cost_is_reported_and_made_up_for() {
    for (back, scheduled) in [("03-02 09:00", "03-02 03:00"), ("03-05 09:00", "03-05 03:00")] {
        let fleet = Fleet::at("03-01 12:00");
        let job = fleet.spawn(&fleet.schedule("0 3 * * *"));
        settle().await;
        fleet.stop(job).await;
        fleet.go_to("03-02 03:00").await;
        assert_eq!(fleet.history().await.missed_at, None);
        fleet.go_to("03-02 03:01").await;
        let history = fleet.history().await;
        assert_eq!((history.missed_at, history.next_at), (Some(time("03-02 03:00")), Some(time("03-03 03:00"))));
        fleet.go_to(back).await;
        fleet.spawn(&fleet.schedule("0 3 * * *"));
        settle().await;
        assert_eq!(fleet.starts(), [[time(scheduled), time(back)]]);
        assert_eq!(fleet.history().await.missed_at, None);
    }
}

#[tokio::test(start_paused = true)]
async fn caller_with_a_cron_schedule_can_miss_a_time_but_one_with_a_day_cannot() {
    for (times, missed) in [("0 3 * * *", Some(time("03-02 03:00"))), ("day", None)] {
        let fleet = Fleet::at("03-01 03:00");
        assert!(runs(&fleet.job().once_per(period(times))).await);
        fleet.go_to("03-02 09:00").await;
        let history = fleet.history().await;
        assert!(history.missed_at == missed && history.overdue_at > Some(fleet.now()), "{history:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn runs_of_once_per_count_for_the_same_schedule() {
    for (deployed, expected) in [("03-01 12:00", "03-02 03:00"), ("03-02 12:00", "03-02 12:00")] {
        let fleet = Fleet::at("03-01 03:00");
        assert!(runs(&fleet.job().once_per(period("0 3 * * *"))).await);
        fleet.go_to(deployed).await;
        fleet.spawn(&fleet.schedule("0 3 * * *"));
        fleet.go_to("03-02 23:00").await;
        assert_eq!(fleet.ran(), [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn changed_schedule_repeats_nothing() {
    for (old, new, deployed, end, expected) in [
        ("0 3 1 * *", "0 4 1 * *", "03-20 12:00", "04-02 00:00", &["04-01 04:00"][..]),
        ("0 3 1 * *", "0 2 1 * *", "03-20 12:00", "04-02 00:00", &["04-01 02:00"]),
        ("0 3 1 * *", "0 3 3 * *", "03-02 12:00", "04-04 00:00", &["04-03 03:00"]),
        ("0 3 * * *", "0 4 * * *", "03-01 03:30", "03-02 12:00", &["03-02 04:00"]),
        ("0 3 * * *", "0 3 * * 1", "03-01 12:00", "03-09 00:00", &["03-08 03:00"]),
        ("0 3 * * 1", "0 4 * * *", "03-01 12:00", "03-03 12:00", &["03-02 04:00", "03-03 04:00"]),
        ("0 3 * * 1", "day", "03-01 12:00", "03-02 12:00", &["03-02 00:00"]),
    ] {
        for (old_name, new_name) in NAMES.into_iter().flat_map(|old| NAMES.map(|new| (old, new))) {
            let fleet = Fleet::at("03-01 03:00");
            let job = fleet.spawn(&old_name(fleet.job(), period(old)));
            fleet.go_to(deployed).await;
            fleet.stop(job).await;
            fleet.spawn(&new_name(fleet.job(), period(new)).attempts(1));
            settle().await;
            assert_eq!(fleet.history().await.next_at, Some(time(expected[0])), "{old} to {new}");
            fleet.go_to(end).await;
            assert_eq!(fleet.ran()[1..], *expected, "{old} to {new}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_schedules_side_by_side_run_once_a_day_and_raise_no_alarm() {
    for other in ["0 2 * * *", "0 4 * * *", "0 15 * * *", "0 23 * * *"] {
        for name in NAMES {
            let fleet = Fleet::at("03-01 03:00");
            let old = fleet.spawn(&name(fleet.job(), period("0 3 * * *")));
            fleet.go_to("03-01 03:30").await;
            fleet.spawn(&name(fleet.job(), period(other)));
            for half_hour in 0..48 * 6 {
                if half_hour == 48 * 4 {
                    fleet.stop(old.clone()).await;
                }
                fleet.go_to(&text(fleet.now() + SECOND * 1_800)).await;
                let history = fleet.history().await;
                assert!(history.missed_at.is_none() && history.overdue_at > Some(fleet.now()), "{other}: {history:?}");
            }
            let gaps: Vec<_> = fleet.starts().windows(2).map(|pair| pair[1][1].duration_since(pair[0][1])).collect();
            let is_daily = |gap: &Result<Duration, _>| (20..=36).contains(&(gap.as_ref().unwrap().as_secs() / 3_600));
            assert!(gaps.len() >= 5 && gaps.iter().all(is_daily), "{other}: {:?}", fleet.ran());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn time_that_a_change_drops_is_made_up_for_or_reported() {
    let fleet = Fleet::at("03-01 04:00");
    let job = fleet.spawn(&fleet.schedule("0 4 * * *"));
    fleet.go_to("03-02 03:30").await;
    fleet.stop(job).await;
    let job = fleet.spawn(&fleet.schedule("0 3 * * *"));
    fleet.go_to("03-03 12:00").await;
    assert_eq!(fleet.ran(), ["03-01 04:00", "03-02 04:00", "03-03 03:00"]);

    fleet.stop(job).await;
    fleet.go_to("03-04 12:00").await;
    fleet.spawn(&fleet.schedule("0 3 1 * *"));
    fleet.go_to("03-05 12:00").await;
    events::expect("WARN the job has missed a run of its earlier schedule");
    assert_eq!((fleet.ran().len(), fleet.history().await.missed_at), (3, Some(time("03-04 03:00"))));
}

#[tokio::test(start_paused = true)]
async fn schedule_that_comes_back_waits_for_its_next_time() {
    let fleet = Fleet::at("03-01 03:00");
    for (times, until) in [("0 3 * * *", "03-01 12:00"), ("0 3 1 * *", "03-10 12:00"), ("0 3 * * *", "03-11 12:00")] {
        let job = fleet.spawn(&fleet.schedule(times));
        fleet.go_to(until).await;
        let history = fleet.history().await;
        assert!(history.missed_at.is_none() && history.overdue_at > Some(fleet.now()), "{history:?}");
        fleet.stop(job).await;
    }
    assert_eq!(fleet.ran(), ["03-01 03:00", "03-11 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn weekly_is_sunday_for_a_schedule_and_a_warning_for_a_period() {
    let fleet = Fleet::at("03-02 12:00");
    fleet.spawn(&fleet.schedule("@weekly"));
    fleet.go_to("03-09 00:00").await;
    assert_eq!((fleet.ran(), events::warnings()), (vec!["03-07 00:00".to_owned()], vec![]));
    assert!(runs(&fleet.job().once_per(period("@weekly"))).await);
    events::expect("WARN a period of @weekly begins on Monday");
}

#[tokio::test(start_paused = true)]
async fn removed_job_raises_no_alarm_and_waits_again_when_it_comes_back() {
    let fleet = Fleet::at("03-01 03:00");
    let job = fleet.schedule("0 3 * * *");
    let spawned = fleet.spawn(&job);
    settle().await;
    fleet.stop(spawned).await;
    dlock_core::__private::retire(&job).await.unwrap();
    fleet.go_to("03-05 12:00").await;
    let history = fleet.history().await;
    assert_eq!([history.missed_at, history.overdue_at, history.next_at], [None; 3]);
    fleet.spawn(&job);
    fleet.go_to("03-06 12:00").await;
    assert_eq!(fleet.ran(), ["03-01 03:00", "03-06 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn job_with_the_longest_key_keeps_its_orders_apart() {
    let fleet = Fleet::at("03-01 12:00");
    let locks = client(&fleet.memory);
    let [first, second] = ["a", "b"].map(|end| format!("{}x{end}", "ä".repeat(99)));
    for key in [&first, &second] {
        fleet.spawn(&locks.job(key).schedule(period("0 3 * * *")));
    }
    fleet.go_to("03-02 12:00").await;
    locks.job(&first).pause(None, None).await.unwrap();
    let paused = async |prefix| locks.jobs(prefix).map_ok(|job| job.pause.is_some()).try_collect::<Vec<_>>().await;
    assert_eq!([paused("").await.unwrap(), paused(&first).await.unwrap()], [vec![true, false], vec![true]]);
}

#[tokio::test(start_paused = true)]
async fn notes_keep_their_format() {
    let fleet = Fleet::at("03-01 12:00");
    fleet.spawn(&fleet.schedule("0 3 * * *"));
    settle().await;
    let name = LockKey::new("a/dlock-orders").unwrap();
    let note = fleet.memory.store().read_note(&name).await.unwrap().unwrap();
    assert!(note.text.starts_with(r#"{"v":1,"#) && note.text.contains(r#""runs":[]"#), "{}", note.text);
    let text = concat!(
        r#"{"v":1,"write":"9f","erased":[],"runs":[],"orders":{"job":"a","#,
        r#""pause":{"changed":5,"since":5,"until":null,"reason":"move","by":"ann","earlier":[[1,2]]},"#,
        r#""retries":{"":{"at":3,"after":2}},"plan":{"since":1,"after":0,"#,
        r#""times":"0 0 3 * * *|UTC","first":9,"dropped":null}}}"#,
    );
    assert!(fleet.memory.store().swap_note(&name, Some(&note), text).await.unwrap());
    assert_eq!(fleet.history().await.pause.unwrap().reason.as_deref(), Some("move"));
}

/// Does what the guide on testing does.
async fn four_days_have_four_runs() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let work = move |held: dlock_core::Held| std::future::ready(report.send(held.scheduled_at().unwrap()));
    let job = locks.job("a").schedule(period("0 3 * * *")).spawn(work).unwrap();
    for day in 16..20 {
        clock.advance(SECOND * 86_400);
        let scheduled = tokio::time::timeout(SECOND * 30, reports.recv()).await.unwrap();
        assert_eq!(scheduled, Some(time(&format!("01-{day} 03:00"))));
    }
    job.stop().await.unwrap();
}

#[tokio::test]
async fn test_on_one_thread_needs_no_sleep() {
    four_days_have_four_runs().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn test_on_several_threads_needs_no_sleep() {
    for _ in 0..200 {
        four_days_have_four_runs().await;
    }
}

#[tokio::test]
async fn replicas_share_the_jobs_that_are_due_together() {
    let memory = Memory::new();
    let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let mut jobs = Vec::new();
    // The jobs of the first replica come first in each queue of timers.
    for replica in 0..4_usize {
        let locks = client(&memory);
        for number in 0..100 {
            let report = report.clone();
            let work = move |_| std::future::ready(report.send(replica).map_err(|_| Error::invalid_config("too late")));
            jobs.push(locks.job(format!("job/{number}")).schedule(SECOND * 3).spawn(work).unwrap());
        }
    }
    // If the machine stalls at a scheduled time, all timers are overdue, and one replica gets all jobs. So one fair
    // time is enough.
    let mut unfair = Vec::new();
    while unfair.len() < 10 {
        let mut shares = [0; 4];
        for _ in 0..100 {
            shares[tokio::time::timeout(SECOND * 60, reports.recv()).await.unwrap().unwrap()] += 1;
        }
        if shares.iter().all(|share| (5..=50).contains(share)) {
            return;
        }
        unfair.push(shares);
    }
    panic!("{unfair:?}");
}
