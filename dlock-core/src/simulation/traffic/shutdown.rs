//! The calls of a shutdown share their time (rule T9). That must leave nothing behind in a store that answers.

use super::remote::{Route, Site};
use super::{SECOND, millis, simulate};
use crate::{Candidate, Locks};
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};

/// Returns the candidates of a client that leads every second election, and stands by in the others.
async fn candidates(site: &Site, locks: &Locks, count: usize) -> (Vec<Candidate>, impl Send + use<>) {
    let keys = || (0..count).map(|number| format!("k{number}"));
    let other = site.client(&Route::default());
    let leaders = join_all(keys().step_by(2).map(|key| other.lock(key).acquire().map(Result::unwrap))).await;
    let candidates = keys().map(|key| locks.election(key).spawn("here", |held| held.resigning())).collect();
    site.clock.sleep(10 * SECOND).await;
    (candidates, leaders)
}

/// Counts the holders and the waiters of all locks.
async fn entries(site: &Site) -> usize {
    let found: Vec<_> = site.client(&Route::default()).list("").try_collect().await.unwrap();
    found.iter().map(|info| info.holders.len() + info.waiters.iter().flatten().count()).sum()
}

#[test]
fn backlog_in_a_slow_store_is_no_outage() {
    simulate(0, |site| async move {
        let slow = Route { change: Some((10 * SECOND, millis(700))), ..Route::of(millis(2)) };
        let locks = site.builder(&slow).in_flight(8).build().unwrap();
        let (candidates, _leaders) = candidates(&site, &locks, 160).await;
        let resign = async |(number, candidate): (u64, &Candidate)| {
            site.clock.sleep(millis(number)).await;
            candidate.resign().await
        };
        let mut resignations = Vec::new();
        for numbered in (0..).zip(&candidates) {
            resignations.push(resign(numbered));
        }
        let results = join_all(resignations).await;
        assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
        locks.close().await.unwrap();
        assert_eq!(entries(&site).await, 80);
    });
}

#[test]
fn outage_of_a_distant_store_still_takes_about_one_op_timeout() {
    simulate(0, |site| async move {
        let locks = site.client(&Route { outage: 10 * SECOND..100 * SECOND, ..Route::of(millis(100)) });
        let _held = locks.lock("held").acquire().await.unwrap();
        let (candidates, _leaders) = candidates(&site, &locks, 64).await;
        let began = site.elapsed();
        for candidate in &candidates {
            let _leaders_fail = candidate.resign().await;
        }
        locks.close().await.unwrap_err();
        assert!(site.elapsed() - began < 7 * SECOND, "{:?}", site.elapsed() - began);
    });
}
