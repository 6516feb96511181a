//! One record without an inbox, which many clients change. A write then succeeds only if nobody else writes for
//! one round trip (rule E12).

use super::remote::{Route, Site};
use super::{SECOND, events, millis, simulate};
use crate::simulation::chance::{below, seeded, up_to};
use crate::{Error, ErrorKind, Lock, Locks, LostCause};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const KEY: &str = "busy";
const CAUSE: &str = "other clients kept changing the lock";

pub(super) type LockOf = fn(&Locks) -> Lock;

/// Connects a client that is this far from the store.
pub(super) type Connect = Arc<dyn Fn(&Route) -> Locks + Send + Sync>;

/// Replicas that are 3 to 5 ms from the store. Their calls arrive at random, and hold the lock for 50 to 100 ms.
#[derive(Clone)]
pub(super) struct Crowd {
    pub(super) replicas: u32,
    pub(super) calls_per_second: u32,
    pub(super) lock: LockOf,
    pub(super) wait: Duration,
    pub(super) outage: Range<Duration>,
    /// Each replica is up to 2 ms further away than this.
    pub(super) round_trip: Duration,
    /// `None` for the site's own store.
    pub(super) connect: Option<Connect>,
}

/// A call that has not got the lock. The time counts from the start of the run.
#[derive(Debug)]
pub(super) struct Refused {
    began: Duration,
    pub(super) error: Error,
}

pub(super) fn permit(locks: &Locks) -> Lock {
    locks.lock(KEY).permits(50)
}

pub(super) fn reader(locks: &Locks) -> Lock {
    locks.lock(KEY).shared()
}

pub(super) fn writer(locks: &Locks) -> Lock {
    locks.lock(KEY)
}

impl Crowd {
    pub(super) fn new(replicas: u32, calls_per_second: u32, lock: LockOf) -> Self {
        Self {
            replicas,
            calls_per_second,
            lock,
            wait: millis(500),
            outage: Range::default(),
            round_trip: millis(3),
            connect: None,
        }
    }

    /// Begins calls for this time, and returns when all have ended.
    pub(super) async fn run(self, site: Site, time: Duration) -> Vec<Refused> {
        let route = || Route { outage: self.outage.clone(), ..Route::of(self.round_trip + up_to(2)) };
        let client = |route| self.connect.as_ref().map_or_else(|| site.client(&route), |connect| connect(&route));
        let locks: Vec<_> = (0..self.replicas).map(|_| (self.lock)(&client(route()))).collect();
        let end = site.clock.now() + time;
        let mut calls = JoinSet::new();
        while site.clock.now() < end {
            let lock = locks[usize::try_from(below(self.replicas.into())).unwrap()].clone();
            calls.spawn(call(site.clone(), lock.wait_at_most(self.wait)));
            let gap = -(1.0 - seeded::<f64>().unwrap()).ln() / f64::from(self.calls_per_second);
            site.clock.sleep(Duration::from_secs_f64(gap)).await;
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    /// Returns when the load has begun. It lasts until the end of the run.
    pub(super) async fn start(self, site: &Site) {
        tokio::spawn(self.run(site.clone(), 3_600 * SECOND));
        site.clock.sleep(SECOND).await;
    }
}

async fn call(site: Site, lock: Lock) -> Option<Refused> {
    let began = site.elapsed();
    match lock.acquire().await {
        Ok(_guard) => site.clock.sleep(millis(50) + up_to(50)).await,
        Err(error) => return Some(Refused { began, error }),
    }
    None
}

fn distant_client(site: &Site) -> Locks {
    site.client(&Route::of(millis(70)))
}

#[track_caller]
fn assert_names_the_cause(message: &str) {
    let blames_others = ["not answer", "has failed", "held"].iter().any(|blame| message.contains(blame));
    assert!(message.contains(CAUSE) && !blames_others, "{message}");
}

#[track_caller]
fn assert_crowded(error: &Error, kind: ErrorKind) {
    assert_eq!(error.kind(), kind, "{error}");
    assert_names_the_cause(&error.chain());
}

#[test]
fn eight_replicas_get_free_permits_in_time() {
    for seed in 0..2 {
        let refused = simulate(seed, |site| Crowd::new(8, 100, permit).run(site, 10 * SECOND));
        assert_eq!(refused.len(), 0, "with the seed {seed}");
    }
}

#[test]
fn waits_of_too_many_replicas_time_out_and_name_the_cause() {
    let refused = simulate(0, |site| Crowd::new(16, 200, permit).run(site, 10 * SECOND));
    assert!(!refused.is_empty(), "the load is too light for this test");
    refused.iter().for_each(|refused| assert_crowded(&refused.error, ErrorKind::TimedOut));
}

#[test]
fn distant_wait_names_the_cause() {
    let loads: [(LockOf, LockOf); 3] = [(permit, permit), (reader, reader), (reader, writer)];
    for (near, distant) in loads {
        simulate(0, |site| async move {
            Crowd::new(4, 100, near).start(&site).await;
            let locks = distant_client(&site);
            // The last wait outlasts `op_timeout`.
            for limit in [millis(500), 2 * SECOND, 12 * SECOND] {
                let error = distant(&locks).wait_at_most(limit).acquire().await.unwrap_err();
                assert_crowded(&error, ErrorKind::TimedOut);
            }
        });
    }
}

#[test]
fn distant_try_and_calls_for_several_locks_name_the_cause() {
    simulate(0, |site| async move {
        Crowd::new(4, 100, permit).start(&site).await;
        let locks = distant_client(&site);
        assert_crowded(&permit(&locks).try_acquire().await.unwrap_err(), ErrorKind::Unavailable);
        let limited = permit(&locks).wait_at_most(SECOND);
        assert_crowded(&locks.any([&limited]).acquire().await.unwrap_err(), ErrorKind::TimedOut);
        let both = locks.all([locks.lock("a free lock"), limited]);
        assert_crowded(&both.acquire().await.unwrap_err(), ErrorKind::Unavailable);
    });
}

#[test]
fn distant_holder_that_loses_its_permit_is_told_why() {
    simulate(0, |site| async move {
        let guard = permit(&distant_client(&site)).acquire().await.unwrap();
        Crowd::new(4, 100, permit).start(&site).await;
        events::take();
        assert_eq!(guard.lost().await, LostCause::Expired);
        site.clock.sleep(millis(10)).await;
        let events = events::take();
        assert_eq!(events.len(), 2, "{events:#?}");
        for (event, beginning) in events.iter().zip(["WARN could not renew the lock", "WARN the lock was lost"]) {
            assert!(event.starts_with(beginning), "{event}");
            assert_names_the_cause(event);
        }
    });
}

#[test]
fn distant_release_and_break_name_the_cause() {
    simulate(0, |site| async move {
        let locks = distant_client(&site);
        let guard = permit(&locks).acquire().await.unwrap();
        Crowd::new(4, 100, permit).start(&site).await;
        let error = distant_client(&site).break_lock(KEY, &guard.holder()).await.unwrap_err();
        assert_crowded(&error, ErrorKind::Unavailable);
        assert_crowded(&guard.release().await.unwrap_err(), ErrorKind::Unavailable);
    });
}

#[test]
fn distant_user_of_a_ticket_is_told_the_cause() {
    simulate(0, |site| async move {
        let locks = distant_client(&site);
        let ticket = writer(&locks).acquire().await.unwrap().into_ticket(600 * SECOND).await.unwrap();
        let [step, share] = locks.borrow_ticket(&ticket, None).await.unwrap();
        // Each of these waits joins the queue, and leaves it again.
        Crowd { wait: millis(10), ..Crowd::new(8, 100, writer) }.start(&site).await;
        events::take();
        assert_crowded(&locks.renew_ticket(&ticket, 900 * SECOND).await.unwrap_err(), ErrorKind::Unavailable);
        assert_crowded(&locks.borrow_ticket(&ticket, None).await.unwrap_err(), ErrorKind::Unavailable);
        assert_eq!(step.lost().await, LostCause::Expired);
        site.clock.sleep(millis(10)).await;
        assert_names_the_cause(&events::expect("WARN the lock was lost"));
        share.release().await.unwrap();
        assert_crowded(&locks.adopt(&ticket).await.unwrap_err(), ErrorKind::Unavailable);
    });
}

#[test]
fn outage_under_load_is_unavailable() {
    let outage = 3 * SECOND..20 * SECOND;
    for seed in 0..3 {
        let crowd = Crowd { outage: outage.clone(), ..Crowd::new(16, 200, permit) };
        let mut refused = simulate(seed, |site| crowd.run(site, 10 * SECOND));
        // Earlier calls may have lost races just before the outage.
        refused.retain(|refused| refused.began > outage.start + SECOND);
        assert!(refused.len() > 1_000, "{} calls have failed", refused.len());
        for Refused { began, error } in refused {
            assert!(error.kind() == ErrorKind::Unavailable && !error.chain().contains(CAUSE), "{began:?}: {error:?}");
        }
    }
}

#[test]
fn outage_after_lost_races_is_not_blamed_on_other_clients() {
    simulate(0, |site| async move {
        let route = Route { outage: 13 * SECOND..100 * SECOND, ..Route::of(millis(70)) };
        let guard = permit(&site.client(&route)).acquire().await.unwrap();
        Crowd::new(4, 100, permit).start(&site).await;
        site.clock.sleep(10 * SECOND).await;
        let error = permit(&site.client(&route)).try_acquire().await.unwrap_err();
        assert!(error.to_string().contains("did not answer"), "{error}");
        guard.lost().await;
        site.clock.sleep(millis(10)).await;
        let events = events::take();
        assert!(events.iter().any(|event| event.starts_with("WARN the lock was lost")), "{events:#?}");
        assert!(!events.iter().any(|event| event.contains(CAUSE)), "{events:#?}");
    });
}

#[test]
fn full_semaphore_is_held_by_others() {
    simulate(0, |site| async move {
        let two = |locks: &Locks| locks.lock(KEY).permits(2);
        let holder = two(&site.client(&Route::of(millis(2))));
        let _guards = [holder.acquire().await.unwrap(), holder.acquire().await.unwrap()];
        let distant = two(&distant_client(&site)).wait_at_most(SECOND).acquire().await.unwrap_err();
        let near = Crowd::new(8, 40, two).run(site, 10 * SECOND).await;
        assert!(near.len() > 300, "{} calls have failed", near.len());
        for error in near.iter().map(|refused| &refused.error).chain([&distant]) {
            assert!(error.kind() == ErrorKind::TimedOut && error.to_string().contains("others held"), "{error}");
        }
        assert_eq!(distant.lock_info().unwrap().holders.len(), 2);
    });
}
