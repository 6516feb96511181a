//! A leader in the background whose work fails, returns, or finishes its batch.

use crate::support::{SECOND, client, expect_empty};
use crate::{events, pass, with_time};
use dlock_core::memory::Memory;
use dlock_core::{Clock, Held};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[tokio::test(start_paused = true)]
async fn fleet_has_a_leader_again_after_its_work_has_failed_everywhere() {
    events::take();
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let repaired = clock.now() + 2 * SECOND;
    let candidates = [false, false, true].map(|panics| {
        let clock = clock.clone();
        client(&memory).election("a").spawn_fallible("here", move |_| {
            let is_down = clock.now() < repaired;
            async move {
                assert!(!(is_down && panics), "on purpose");
                if is_down { Err("the database is down") } else { pending().await }
            }
        })
    });
    pass(&clock, 10).await;
    assert_eq!(candidates.iter().filter(|candidate| candidate.is_leader()).count(), 1);
    let warnings = events::warnings();
    assert!((6..=12).contains(&warnings.len()), "{warnings:#?}");
    assert!(warnings.iter().all(|warning| warning.starts_with("WARN the leader's work has failed key=a")));
    assert!(["is down", "panicked"].iter().all(|why| warnings.iter().any(|warning| warning.contains(why))));
    for candidate in candidates {
        candidate.resign().await.unwrap();
    }
    expect_empty(&memory).await;
}

#[tokio::test(start_paused = true)]
async fn terms_are_events_and_a_candidate_that_leaves_warns() {
    events::take();
    let mut candidate = client(&Memory::new()).election("a").spawn("here", async |_| ());
    while candidate.changed().await.is_ok() {}
    let events = events::take();
    let expected = [
        "INFO the leader's term has begun key=a token=",
        "INFO the leader's term has ended key=a token=",
        "WARN the candidate has left the election, because its work has returned key=\"a\"",
    ];
    assert!(
        events.len() == 3 && events.iter().zip(expected).all(|(event, start)| event.starts_with(start)),
        "{events:#?}"
    );
}

#[tokio::test(start_paused = true)]
async fn leader_finishes_its_batch_before_it_resigns() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let steps = Arc::new(AtomicUsize::new(0));
    let work = {
        let clock = clock.clone();
        let steps = steps.clone();
        move |held: Held| {
            let clock = clock.clone();
            let steps = steps.clone();
            async move {
                while !held.is_resigning() {
                    for _ in 0..2 {
                        clock.sleep(2 * SECOND).await;
                        held.check().unwrap();
                        steps.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        }
    };
    let candidate = client(&memory).election("a").spawn("here", work);
    pass(&clock, 3).await;
    events::take();
    with_time(&clock, candidate.resign_within(60 * SECOND)).await.unwrap();
    assert_eq!((steps.load(Ordering::Relaxed), events::warnings()), (2, vec![]));
    expect_empty(&memory).await;
}

#[tokio::test(start_paused = true)]
async fn work_that_does_not_return_is_dropped_at_the_limit() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let election = client(&memory).election("a");
    let mut stubborn = election.spawn("here", |_| pending());
    stubborn.changed().await.unwrap();
    let mut polite = election.spawn("there", |held| held.resigning());
    events::take();
    with_time(&clock, stubborn.resign_within(5 * SECOND)).await.unwrap();
    events::expect("WARN the leader's work has not returned in time");
    with_time(&clock, polite.changed()).await.unwrap();
    // No time passes.
    polite.resign_within(5 * SECOND).await.unwrap();
    expect_empty(&memory).await;
}
