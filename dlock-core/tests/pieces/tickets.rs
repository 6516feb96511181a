//! Short renewals of a ticket beside its steps (rule P6).

use crate::support::{Hooked, SECOND, Step, client, poll_once};
use crate::with_time;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Locks, Ticket};

async fn ticket(locks: &Locks, seconds: u32) -> Ticket {
    locks.lock("k").acquire().await.unwrap().into_ticket(seconds * SECOND).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn slow_renewal_does_not_shorten_the_ticket_of_a_step_that_begins_meanwhile() {
    let clock = Clock::manual();
    let delays = clock.clone();
    let mut slow = Hooked::new(move |step, _| {
        let clock = delays.clone();
        Box::pin(async move {
            if step == Step::Prolong {
                clock.sleep(SECOND).await;
            }
            Ok(())
        })
    });
    slow.memory = Memory::with_clock(clock.clone());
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
async fn short_renewals_set_their_time_and_leave_no_other_lock() {
    let locks = client(&Memory::with_clock(Clock::manual()));
    let ticket = ticket(&locks, 600).await;
    for time in [5 * SECOND, 2 * SECOND] {
        locks.renew_ticket(&ticket, time).await.unwrap();
        assert!(!locks.inspect("k/dlock-steps").await.unwrap().is_held());
        assert!(locks.inspect("k").await.unwrap().holders[0].remaining.unwrap().abs_diff(time) < SECOND);
    }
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
