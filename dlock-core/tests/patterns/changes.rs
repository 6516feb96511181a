//! A change of a job meets a failure, a pause or a rollback.

use crate::fleet::{Fleet, period, time};
use crate::jobs::runs;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client};
use crate::{events, pass, settle};
use dlock_core::{Held, Job, SpawnedJob};
use futures_util::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const NIGHTLY: &str = "0 3 * * *";
const MONTHLY: &str = "0 3 1 * *";

impl Fleet {
    /// Lets the time pass in steps of a day, so that a run starts on the right day, but late.
    pub(crate) async fn skip_to(&self, end: &str) {
        self.step_to(end, SECOND * 86_400).await;
    }

    async fn replace(&self, old: SpawnedJob, new: &Job) -> SpawnedJob {
        self.stop(old).await;
        let new = self.spawn(new);
        settle().await;
        new
    }

    pub(crate) async fn expect_no_alarm(&self) {
        let history = self.history().await;
        assert!(history.missed_at.is_none() && history.overdue_at.is_none_or(|at| at > self.now()), "{history:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_time_gets_its_own_attempts_unless_they_are_explicit() {
    for (attempts, failures, next) in [(None, 6, "03-03 03:00"), (Some(1), 1, "04-03 03:00")] {
        let fleet = Fleet::at("03-01 03:00");
        let job = |times| attempts.into_iter().fold(fleet.schedule(times), Job::attempts);
        let old = fleet.spawn_failing(&job(MONTHLY), failures);
        fleet.go_to("03-01 15:00").await;
        fleet.replace(old, &job("0 3 3 * *")).await;
        assert_eq!(fleet.history().await.next_at, Some(time(next)));
        fleet.skip_to(next).await;
        assert_eq!(fleet.ran()[failures..], [next]);
    }
}

#[tokio::test(start_paused = true)]
async fn rarer_schedule_keeps_its_first_time() {
    let fleet = Fleet::at("03-05 03:00");
    assert!(runs(&fleet.job().once_per(period("0 3 5 * *"))).await);
    fleet.skip_to("04-01 03:00").await;
    assert!(runs(&fleet.job().once_per(period("0 3 1 */3 *"))).await);
}

#[tokio::test(start_paused = true)]
async fn change_does_not_make_up_for_a_paused_time_but_a_retry_does() {
    for name in [Job::schedule, Job::once_per] {
        let fleet = Fleet::at("02-01 03:00");
        let old = fleet.spawn(&name(fleet.job(), period(MONTHLY)));
        fleet.skip_to("02-28 12:00").await;
        fleet.job().pause(None, Some(time("03-01 12:00"))).await.unwrap();
        fleet.skip_to("03-20 12:00").await;
        fleet.replace(old, &name(fleet.job(), period("0 3 2 * *"))).await;
        fleet.skip_to("04-01 12:00").await;
        fleet.expect_no_alarm().await;
        assert_eq!((fleet.ran().len(), fleet.history().await.next_at), (1, Some(time("04-02 03:00"))));
        assert!(fleet.job().retry().await.unwrap());
        fleet.go_to("04-01 12:01").await;
        assert_eq!(fleet.ran()[1..], ["04-01 12:01"]);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_around_a_deployment_does_not_lose_the_night() {
    let fleet = Fleet::at("03-01 04:00");
    let old = fleet.spawn(&fleet.schedule("0 4 * * *"));
    fleet.go_to("03-02 02:50").await;
    fleet.job().pause(None, None).await.unwrap();
    fleet.go_to("03-02 03:30").await;
    fleet.stop(old).await;
    fleet.spawn_failing(&fleet.schedule(NIGHTLY), 2);
    settle().await;
    fleet.job().resume().await.unwrap();
    assert_eq!(fleet.history().await.next_at, Some(time("03-02 04:00")));
    fleet.go_to("03-02 12:00").await;
    assert_eq!(fleet.ran(), ["03-01 04:00", "03-02 04:00", "03-02 04:30"]);
}

#[tokio::test(start_paused = true)]
async fn hung_run_stays_stopped_only_if_it_was_broken_before_its_pause_expired() {
    for (broken_after, starts) in [(10, 1), (70, 2)] {
        let fleet = Fleet::at("03-01 02:59");
        for _ in 0..2 {
            let own = fleet.clone();
            let work = move |held: Held| {
                let hangs = own.start(&held) == 0;
                async move { if hangs { std::future::pending().await } else { Ok::<_, String>(()) } }
            };
            dlock_core::__private::spawn_uninterrupted(&fleet.schedule(NIGHTLY), work).unwrap();
        }
        fleet.go_to("03-01 03:01").await;
        pass(&fleet.clock, 20).await;
        fleet.job().pause(None, Some(time("03-01 03:02"))).await.unwrap();
        pass(&fleet.clock, broken_after).await;
        assert!(fleet.memory.lose("a"));
        pass(&fleet.clock, 120).await;
        assert_eq!(fleet.starts().len(), starts);
        assert_eq!(fleet.job().retry().await.unwrap(), starts == 1);
        pass(&fleet.clock, 60).await;
        assert_eq!(fleet.starts().len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn corrected_job_does_not_run_for_a_time_before_it_existed() {
    let fleet = Fleet::at("03-05 12:00");
    let old = fleet.spawn(&fleet.schedule(NIGHTLY));
    fleet.go_to("03-05 13:00").await;
    fleet.replace(old, &fleet.schedule("0 3 * * 1-5")).await;
    assert!(!fleet.job().retry().await.unwrap());
    fleet.go_to("03-08 12:00").await;
    assert_eq!(fleet.ran(), ["03-08 03:00"]);
}

#[tokio::test(start_paused = true)]
async fn replica_that_has_left_raises_no_alarm() {
    for (leaves, runs_of_canary) in [("03-05 12:30", 0), ("03-07 12:00", 2)] {
        let fleet = Fleet::at("03-01 03:00");
        let monthly = fleet.spawn(&fleet.schedule(MONTHLY));
        fleet.skip_to("03-05 12:00").await;
        let canary = fleet.spawn(&fleet.schedule(NIGHTLY));
        fleet.go_to(leaves).await;
        fleet.stop(canary).await;
        for end in ["03-06 04:00", "03-10 12:00"] {
            fleet.go_to(end).await;
            fleet.expect_no_alarm().await;
        }
        assert_eq!(fleet.history().await.next_at, Some(time("04-01 03:00")));
        fleet.replace(monthly, &fleet.schedule(MONTHLY)).await;
        fleet.expect_no_alarm().await;
        fleet.skip_to("04-01 03:00").await;
        assert_eq!(fleet.ran()[1 + runs_of_canary..], ["04-01 03:00"]);
    }
}

#[tokio::test(start_paused = true)]
async fn forgetting_a_failure_does_not_repeat_the_work() {
    let kinds: [fn(Job) -> Job; 3] =
        [|job| job.schedule(period(NIGHTLY)), |job| job.once_per(period(NIGHTLY)), |job| job.once_for("v1")];
    for (kind, later_runs) in kinds.into_iter().zip([1, 1, 0]) {
        let fleet = Fleet::at("03-01 03:00");
        for _ in 0..2 {
            fleet.spawn_failing(&kind(fleet.job()).attempts(1), 1);
        }
        fleet.go_to("03-01 09:00").await;
        assert!(fleet.job().forget().await.unwrap());
        fleet.go_to("03-02 02:00").await;
        fleet.expect_no_alarm().await;
        fleet.go_to("03-02 09:00").await;
        assert_eq!(fleet.ran()[1..], vec!["03-02 03:00"; later_runs]);
    }
}

#[tokio::test(start_paused = true)]
async fn attempts_follow_a_pause_unless_the_run_was_broken() {
    for (attempts, is_broken, starts) in [(None, false, 6), (Some(3), false, 3), (None, true, 1), (Some(3), true, 1)] {
        let fleet = Fleet::at("03-01 03:00");
        let own = fleet.clone();
        let work = move |held: Held| {
            let takes = SECOND * if own.start(&held) == 0 { 20 } else { 0 };
            let clock = own.clock.clone();
            async move {
                clock.sleep(takes).await;
                Err("no disk")
            }
        };
        attempts.into_iter().fold(fleet.schedule(NIGHTLY), Job::attempts).spawn(work).unwrap();
        pass(&fleet.clock, 1).await;
        fleet.job().pause(None, Some(time("03-01 03:02"))).await.unwrap();
        if is_broken {
            let locks = client(&fleet.memory);
            assert!(locks.break_lock("a", &locks.inspect("a").await.unwrap().holders[0].id).await.unwrap());
        }
        pass(&fleet.clock, 60).await;
        assert_eq!(fleet.starts().len(), 1);
        fleet.go_to("03-01 12:00").await;
        assert_eq!(fleet.starts().len(), starts);
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_was_removed_and_forgotten_waits_when_it_returns() {
    let fleet = Fleet::at("03-02 12:00");
    let job = fleet.spawn(&fleet.schedule("0 9 * * 1-5"));
    fleet.go_to("03-03 12:00").await;
    fleet.stop(job).await;
    assert!(fleet.job().forget().await.unwrap());
    fleet.skip_to("03-07 22:00").await;
    fleet.spawn(&fleet.schedule("0 9 * * 1-5"));
    fleet.go_to("03-08 12:00").await;
    assert_eq!(fleet.ran(), ["03-03 09:00", "03-08 09:00"]);
}

#[tokio::test(start_paused = true)]
async fn replica_that_loses_the_race_for_a_note_neither_pauses_nor_writes_again() {
    let fleet = Fleet::at("03-01 12:00");
    let requests = Arc::new(AtomicUsize::new(0));
    for _ in 0..3 {
        let slow = FakeBackend::over(&fleet.memory).on(&[Step::SwapNote], |_| tokio::time::sleep(SECOND).map(Ok));
        let store = slow.count(Step::CALLS, &requests);
        fleet.spawn(&dlock_core::Locks::new(store).unwrap().job("a").schedule(period(NIGHTLY)));
    }
    // Only tokio's time passes, so a pause would never end.
    tokio::time::sleep(SECOND * 10).await;
    let events = events::take();
    assert!(events.len() == 3 && events.iter().all(|event| event.starts_with("INFO the job waits")), "{events:?}");
    assert_eq!(requests.load(Ordering::Relaxed), 5 + 6 + 6);
}

#[tokio::test(start_paused = true)]
async fn due_job_warns_once_of_an_outage() {
    let fleet = Fleet::at("03-01 03:00");
    fleet.memory.set_available(false);
    fleet.spawn(&fleet.schedule(NIGHTLY));
    pass(&fleet.clock, 120).await;
    assert_eq!(events::warnings().iter().filter(|warning| warning.contains("could not begin")).count(), 1);
    fleet.memory.set_available(true);
    pass(&fleet.clock, 5).await;
    assert_eq!(fleet.ran(), ["03-01 03:02"]);
}
