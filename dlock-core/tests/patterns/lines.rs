//! What `dlock cron` needs of a job.

use crate::fleet::{Fleet, period, time};
use crate::support::client;
use crate::{events, settle};
use dlock_core::__private::{Gate, LineOptions, crontab_line, open_time, reinstate, retire};
use dlock_core::Job;
use std::sync::Arc;
use std::time::Duration;

const TEN_MINUTES: Option<Duration> = Some(Duration::from_secs(600));

fn line(fleet: &Fleet) -> Job {
    crontab_line(fleet.schedule("0 3 * * *"), LineOptions::default())
}

#[tokio::test(start_paused = true)]
async fn line_that_soon_returns_owes_its_time_and_a_later_one_is_new() {
    for born in ["03-01 03:00", "03-01 12:00"] {
        for (back, runs) in [("03-02 03:10", 1), ("05-02 12:00", 0)] {
            let fleet = Fleet::at(born);
            let spawned = fleet.spawn(&line(&fleet));
            fleet.go_to("03-02 02:50").await;
            fleet.stop(spawned).await;
            assert!(!retire(&fleet.job()).await.unwrap().unwrap().has_open_work);
            assert!(retire(&fleet.job()).await.unwrap().is_none());
            let earlier = fleet.ran().len();
            fleet.skip_to(back).await;
            assert_eq!(open_time(&line(&fleet), fleet.now()).await.unwrap().is_some(), runs == 1);
            fleet.spawn(&line(&fleet));
            settle().await;
            assert_eq!(fleet.ran().len() - earlier, runs);
            fleet.expect_no_alarm().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn line_of_a_living_replica_is_watched_again() {
    for is_asked in [true, false] {
        let fleet = Fleet::at("03-01 03:00");
        let spawned = fleet.spawn_failing(&line(&fleet), 2);
        fleet.go_to("03-02 12:00").await;
        let before = fleet.history().await;
        assert!(retire(&fleet.job()).await.unwrap().unwrap().has_open_work);
        assert!(!fleet.job().retry().await.unwrap());
        if is_asked {
            assert!(reinstate(&line(&fleet)).await.unwrap() && !reinstate(&line(&fleet)).await.unwrap());
        } else {
            fleet.go_to("03-02 13:00").await;
        }
        assert_eq!(fleet.history().await, before);
        fleet.stop(spawned).await;
        fleet.go_to("03-03 12:00").await;
        assert_eq!(fleet.history().await.missed_at, Some(time("03-03 03:00")));
    }
}

#[tokio::test(start_paused = true)]
async fn time_that_is_too_late_is_missed_until_it_is_retried() {
    let fleet = Fleet::at("03-01 03:00");
    let job = crontab_line(line(&fleet), LineOptions { late: TEN_MINUTES, ..LineOptions::default() });
    for back in ["03-02 03:09", "03-03 03:10"] {
        let spawned = fleet.spawn(&job);
        settle().await;
        fleet.stop(spawned).await;
        fleet.skip_to(back).await;
    }
    fleet.spawn(&job);
    fleet.go_to("03-03 12:00").await;
    assert_eq!((events::warnings().len(), fleet.history().await.missed_at), (1, Some(time("03-03 03:00"))));
    assert!(fleet.job().retry().await.unwrap());
    fleet.go_to("03-03 12:01").await;
    assert_eq!(fleet.ran(), ["03-01 03:00", "03-02 03:09", "03-03 12:01"]);
}

#[tokio::test(start_paused = true)]
async fn gate_holds_a_time_back_until_it_closes() {
    let fleet = Fleet::at("03-01 03:00");
    let gate: Gate = Arc::new(|open| {
        if open.closes_at == time("03-01 03:10") { Box::pin(std::future::pending()) } else { Box::pin(async {}) }
    });
    fleet.spawn(&crontab_line(
        line(&fleet),
        LineOptions { late: TEN_MINUTES, success_detail: Some("started"), gate: Some(gate) },
    ));
    fleet.go_to("03-02 12:00").await;
    assert_eq!(fleet.ran(), ["03-02 03:00"]);
    assert_eq!(fleet.history().await.runs[0].detail.as_deref(), Some("started"));
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_new_line_runs_its_last_time() {
    let fleet = Fleet::at("03-01 12:00");
    let job = || client(&fleet.memory).job("cron/mended");
    fleet.spawn(&crontab_line(job().schedule(period("0 3 * * *")), LineOptions::default()));
    settle().await;
    assert!(job().retry().await.unwrap());
    fleet.go_to("03-01 12:01").await;
    assert_eq!(fleet.starts(), [[time("03-01 03:00"), time("03-01 12:01")]]);
}
