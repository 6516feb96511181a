//! An operator pauses, resumes, retries and forgets a job.

use crate::fleet::{Fleet, time};
use crate::jobs::{begin, runs, states};
use crate::support::{SECOND, client};
use crate::{pass, settle};
use dlock_core::{__private, Error, ErrorKind, Held, RunState};
use std::future::pending;

const NIGHTLY: &str = "0 3 * * *";

#[tokio::test(start_paused = true)]
async fn pause_covers_its_times_and_raises_no_alarm() {
    for has_end in [false, true] {
        let fleet = Fleet::at("03-01 03:00");
        fleet.spawn(&fleet.schedule(NIGHTLY));
        fleet.go_to("03-01 12:00").await;
        fleet.job().pause(Some(" new disk\n"), has_end.then(|| time("03-04 12:00"))).await.unwrap();
        fleet.go_to("03-04 11:00").await;
        let history = fleet.history().await;
        assert_eq!(history.pause.unwrap().reason.as_deref(), Some("new disk"));
        let next_at = has_end.then(|| time("03-05 03:00"));
        assert_eq!([history.missed_at, history.overdue_at, history.next_at], [None, None, next_at]);
        fleet.go_to("03-04 12:00").await;
        assert_eq!(fleet.job().resume().await.unwrap(), !has_end);
        // Neither a second pause nor a new replica brings the time back.
        fleet.job().pause(None, Some(time("03-04 13:00"))).await.unwrap();
        fleet.spawn(&fleet.schedule(NIGHTLY));
        fleet.go_to("03-05 02:00").await;
        let history = fleet.history().await;
        assert_eq!((history.pause, history.missed_at, history.overdue_at), (None, None, Some(time("03-06 03:00"))));
        fleet.go_to("03-05 12:00").await;
        assert_eq!(fleet.ran(), ["03-01 03:00", "03-05 03:00"]);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_is_an_error_unless_the_call_is_forced_or_done() {
    let fleet = Fleet::at("03-01 03:00");
    let job = |id| fleet.job().once_for(id).wait();
    assert_eq!(job("v1").pause(None, None).await.unwrap_err().kind(), ErrorKind::InvalidKey);
    let running = begin(&job("v1")).await;
    let waiter = tokio::spawn(job("v2").begin());
    settle().await;
    fleet.job().pause(Some("audit"), None).await.unwrap();
    running.succeed().await.unwrap();
    for error in [waiter.await.unwrap().unwrap_err(), fleet.job().begin().await.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Paused && error.to_string().contains("\"audit\""), "{error}");
    }
    assert!(!runs(&job("v1")).await && runs(&job("v2").force()).await);
    assert!(fleet.job().forget().await.unwrap() && fleet.history().await.pause.is_some());
    assert!(fleet.job().resume().await.unwrap() && !fleet.job().resume().await.unwrap() && runs(&job("v3")).await);
    for (reason, until) in [("x".repeat(201), None), (String::new(), Some(fleet.now()))] {
        assert_eq!(fleet.job().pause(Some(&reason), until).await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_and_break_stop_a_run_until_it_is_retried() {
    for is_stuck in [false, true] {
        let fleet = Fleet::at("03-01 03:00");
        for _ in 0..2 {
            let starts = fleet.clone();
            let work = move |held: Held| {
                let hangs = starts.start(&held) == 0;
                async move { if hangs { pending().await } else { Ok::<_, Error>(()) } }
            };
            let job = fleet.schedule(NIGHTLY);
            if is_stuck { __private::spawn_uninterrupted(&job, work) } else { job.spawn(work) }.unwrap();
        }
        pass(&fleet.clock, 5).await;
        fleet.job().pause(None, None).await.unwrap();
        let locks = client(&fleet.memory);
        assert!(locks.break_lock("a", &locks.inspect("a").await.unwrap().holders[0].id).await.unwrap());
        pass(&fleet.clock, 100).await;
        fleet.job().resume().await.unwrap();
        pass(&fleet.clock, 100).await;
        assert_eq!(fleet.starts().len(), 1);
        assert!(fleet.job().retry().await.unwrap());
        pass(&fleet.clock, 59).await;
        assert_eq!(states(&fleet.job()).await[1..], [RunState::Succeeded]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_gives_a_running_service_new_attempts_within_a_minute() {
    for has_id in [false, true] {
        let fleet = Fleet::at("03-01 03:00");
        assert_eq!(fleet.job().retry().await.unwrap_err().kind(), ErrorKind::InvalidKey);
        let job = if has_id { fleet.job().once_for("v1") } else { fleet.schedule(NIGHTLY) };
        let spawned = fleet.spawn_failing(&job.attempts(2), 3);
        pass(&fleet.clock, 600).await;
        assert_eq!(fleet.starts().len(), 2);
        assert!(!fleet.job().once_for("other").retry().await.unwrap() && fleet.job().retry().await.unwrap());
        pass(&fleet.clock, 60).await;
        assert_eq!((fleet.starts().len(), fleet.history().await.runs[0].state), (4, RunState::Succeeded));
        assert!(!fleet.job().retry().await.unwrap());
        spawned.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn retry_comes_in_time_for_a_short_period() {
    let fleet = Fleet::at("03-01 03:00");
    fleet.spawn_failing(&fleet.job().schedule(SECOND * 20).attempts(1), 1);
    pass(&fleet.clock, 5).await;
    assert!(fleet.job().retry().await.unwrap());
    pass(&fleet.clock, 10).await;
    assert_eq!(states(&fleet.job()).await, [RunState::Failed, RunState::Succeeded]);
}

#[tokio::test(start_paused = true)]
async fn forget_wakes_a_spawned_job_of_the_same_client() {
    let fleet = Fleet::at("03-01 03:00");
    let job = fleet.schedule(NIGHTLY);
    let spawned = fleet.spawn(&job);
    fleet.clock.advance(SECOND);
    settle().await;
    assert!(job.forget().await.unwrap());
    settle().await;
    assert_eq!(fleet.starts().len(), 2);
    fleet.stop(spawned).await;
    assert!(job.forget().await.unwrap() && !job.forget().await.unwrap());
    assert_eq!(fleet.history().await.next_at, None);
}
