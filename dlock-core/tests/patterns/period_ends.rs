//! A period that ends while a job begins is neither an outage nor a missed period.

use crate::fleet::period;
use crate::jobs::states;
use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::{clock_start, events, pass};
use dlock_core::{__private, Clock, Error, ErrorKind, HolderId, Job, Locks, RunState};
use std::time::Duration;

/// A manual clock starts at the beginning of one of these periods.
const TEN_SECONDS: &str = "*/10 * * * * *";

/// [`pass`] moves the clock by a second in this much of tokio's time.
const SLOW: Duration = Duration::from_millis(4);

/// A job whose store takes these times for a lock and for a write of a note.
fn job(clock: &Clock, lock_delay: Duration, write_delay: Duration) -> Job {
    events::take();
    let store = FakeBackend::with_clock(clock).on(&[Step::Acquire, Step::SwapNote], move |call| async move {
        let delay = if call.step == Step::Acquire { lock_delay } else { write_delay };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    });
    Locks::new(store).unwrap().job("a")
}

#[tokio::test(start_paused = true)]
async fn job_that_is_spawned_as_its_period_ends_runs_without_a_warning() {
    // The period ends before, during or after each request of the job's start.
    for quarters in 1..=16 {
        let clock = Clock::manual();
        clock.advance(SECOND * 10 - SECOND / 4 * quarters);
        let job = job(&clock, SLOW, SLOW).once_per(period(TEN_SECONDS));
        job.spawn(async |_| Ok::<_, Error>(())).unwrap();
        pass(&clock, 9).await;
        let success = job.history().await.unwrap().last_success.unwrap();
        assert_eq!(success.period, Some(clock_start() + SECOND * 10), "{quarters}");
        assert_eq!(events::warnings(), [""; 0], "{quarters}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_lock_is_reported_although_the_period_is_shorter_than_op_timeout() {
    let clock = Clock::manual();
    let job = job(&clock, SECOND * 3_600, Duration::ZERO).once_per(SECOND);
    job.spawn(async |_| Ok::<_, Error>(())).unwrap();
    pass(&clock, 6).await;
    events::expect("WARN could not begin the job; trying again key=a");
}

#[tokio::test(start_paused = true)]
async fn only_the_limit_of_its_user_hurries_the_store_for_a_command() {
    let ran = (None, vec![RunState::Succeeded]);
    for (limit, outer_locks, expected) in [
        (None, vec![], ran.clone()),
        (Some(SECOND * 60), vec![], ran.clone()),
        (Some(SECOND * 60), vec![HolderId::random()], ran),
        (Some(SECOND / 2), vec![], (Some(ErrorKind::Unavailable), vec![])),
    ] {
        let clock = Clock::manual();
        // The next command starts before the store answers.
        clock.advance(SECOND * 10 - SECOND / 4);
        let mut job = job(&clock, SLOW, Duration::ZERO).once_per(period(TEN_SECONDS)).due_at(clock_start()).wait();
        if let Some(limit) = limit {
            job = job.wait_at_most(limit);
        }
        let job = __private::as_command(job, outer_locks, SECOND * 60);
        let (outcome, ()) = tokio::join!(job.run(async |_| Ok::<_, Error>(())), pass(&clock, 5));
        assert_eq!((outcome.err().map(|error| error.kind()), states(&job).await), expected, "{limit:?}");
    }
}
