//! Renewals and adopters of a ticket beside its steps (rule P6).

use crate::support::fake_backend::{FakeBackend, Step};
use crate::support::{SECOND, client, poll_once};
use crate::with_time;
use dlock_core::memory::Memory;
use dlock_core::{Clock, ErrorKind, Locks, Ticket};
use std::time::Duration;

async fn ticket(locks: &Locks, seconds: u32) -> Ticket {
    locks.lock("k").acquire().await.unwrap().into_ticket(seconds * SECOND).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn slow_renewal_does_not_shorten_the_ticket_of_a_step_that_begins_meanwhile() {
    let clock = Clock::manual();
    let slow = FakeBackend::with_clock(&clock).delay(&[Step::Prolong], SECOND);
    let [worker, next] = [client(&slow.memory), client(&slow.memory)];
    let renewer = Locks::new(slow).unwrap();
    let ticket = ticket(&worker, 600).await;
    let step = async {
        clock.sleep(SECOND / 2).await;
        let [guard, _step] = worker.borrow_ticket(&ticket, None).await.unwrap();
        clock.sleep(5 * SECOND).await;
        assert!(guard.is_valid());
        assert!(next.lock("k").try_acquire().await.unwrap().is_none(), "the lock has a holder beside the step");
    };
    with_time(&clock, async { tokio::join!(renewer.renew_ticket(&ticket, SECOND), step).0.unwrap() }).await;
}

#[tokio::test(start_paused = true)]
async fn renewal_sets_its_time_but_at_least_thirty_seconds() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    let ticket = ticket(&locks, 600).await;
    for (seconds, expected) in [(100, 100), (2, 30), (7_200, 7_200)] {
        locks.renew_ticket(&ticket, seconds * SECOND).await.unwrap();
        drop(locks.borrow_ticket(&ticket, None).await.unwrap());
        let remaining = locks.inspect("k").await.unwrap().holders[0].remaining.unwrap();
        assert!(remaining.abs_diff(expected * SECOND) < SECOND, "{remaining:?} instead of {expected} s");
    }
}

#[tokio::test(start_paused = true)]
async fn short_ticket_lasts_while_its_adopter_waits_for_a_step() {
    let clock = Clock::manual();
    let memory = Memory::with_clock(clock.clone());
    let [worker, adopter] = [client(&memory), client(&memory)];
    let ticket = ticket(&worker, 1).await;
    let [guard, step] = worker.borrow_ticket(&ticket, None).await.unwrap();
    let slow_stop = async {
        guard.lost().await;
        clock.sleep(60 * SECOND).await;
        drop(step);
    };
    let (adopted, ()) = with_time(&clock, async { tokio::join!(adopter.adopt(&ticket), slow_stop) }).await;
    assert!(adopted.unwrap().token() > ticket.token());
}

#[tokio::test(start_paused = true)]
async fn used_ticket_neither_waits_for_the_steps_of_the_next_one_nor_stops_them() {
    let clock = Clock::manual();
    let locks = client(&Memory::with_clock(clock.clone()));
    let used = ticket(&locks, 600).await;
    let next = locks.adopt(&used).await.unwrap().into_ticket(600 * SECOND).await.unwrap();
    let [guard, _step] = locks.borrow_ticket(&next, None).await.unwrap();
    let adopted = with_time(&clock, locks.adopt(&used)).await;
    assert_eq!(adopted.unwrap_err().kind(), ErrorKind::LeaseLost);
    let released = locks.release_ticket(&used, Some(Duration::ZERO)).await;
    assert_eq!(released.unwrap_err().kind(), ErrorKind::LeaseLost);
    with_time(&clock, clock.sleep(60 * SECOND)).await;
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn dropped_renewal_is_completed_before_the_client_closes() {
    let memory = Memory::with_clock(Clock::manual());
    let locks = client(&memory);
    let ticket = ticket(&locks, 1).await;
    poll_once(&mut Box::pin(locks.renew_ticket(&ticket, 20 * SECOND))).await.transpose().unwrap();
    locks.close().await.unwrap();
    assert!(client(&memory).inspect("k").await.unwrap().holders[0].remaining.unwrap() > 19 * SECOND);
}
