//! Tests that a client's bursts leave room for its renewals, and delay no report of an outage (rule K5).

mod overload;

use crate::support::fake_backend::{Call, FakeBackend, Step};
use dlock_core::{
    Clock, Effect, Error, ErrorKind, Job, JobOutcome, LockGuard, Locks, LocksBuilder, Moment, Result, RunState, Ticket,
};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// How long the server takes for a request.
const EACH: Duration = Duration::from_millis(20);
const TTL: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_secs(3_600);
const OP_TIMEOUT: Duration = LocksBuilder::OP_TIMEOUT;

/// Answers one request after another. A renewal would wait for all that are in front of it.
#[derive(Debug)]
struct Server {
    clock: Clock,
    order: tokio::sync::Mutex<()>,
    notes_at_once: Semaphore,
    longest_wait: Mutex<Duration>,
    is_silent: AtomicBool,
    /// If this is set, the server has no limit, and each request takes this long.
    distance: OnceLock<Duration>,
}

impl Server {
    async fn serve(&self, answer_by: Moment) -> Result<()> {
        if self.is_silent.load(Ordering::SeqCst) {
            self.clock.sleep_until(answer_by).await;
            return Err(Error::new(ErrorKind::Unavailable, "the server is silent").with_effect(Effect::Unknown));
        }
        if let Some(distance) = self.distance.get() {
            self.clock.sleep(*distance).await;
            return Ok(());
        }
        let sent = self.clock.now();
        let _turn = self.order.lock().await;
        self.clock.sleep(EACH).await;
        let mut longest = self.longest_wait.lock().unwrap();
        *longest = self.clock.now().since(sent).max(*longest);
        Ok(())
    }

    /// Other requests overtake those for notes, whose answers come in waves.
    async fn serve_note(&self) {
        let _turn = self.notes_at_once.acquire().await;
        self.clock.sleep(EACH * 60).await;
    }

    async fn answer(self: Arc<Self>, call: Call) -> Result<()> {
        match call.step {
            // A listing pays for its pages.
            Step::Withdraw | Step::List => Ok(()),
            // A client checks for a move once. That read would blur the times and counts of its first lock.
            Step::ReadNote if call.key.starts_with("dlock-move/") => Ok(()),
            Step::ReadNote | Step::SwapNote => self.serve_note().map(Ok).await,
            Step::Renew => {
                let late = || Err(Error::new(ErrorKind::Unavailable, "the renewal has waited too long"));
                self.clock.timeout_at(call.answer_by, self.serve(call.answer_by)).await.unwrap_or_else(late)
            }
            _ => self.serve(call.answer_by).await,
        }
    }
}

/// Runs a test on a manual clock, which advances whenever no task can go on.
async fn run<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Locks, Arc<Server>) -> F) {
    let clock = Clock::manual();
    let (order, longest_wait, is_silent, distance) = Default::default();
    let notes_at_once = Semaphore::new(16);
    let server = Arc::new(Server { clock: clock.clone(), order, notes_at_once, longest_wait, is_silent, distance });
    let serving = server.clone();
    let answer = move |call| serving.clone().answer(call);
    let backend = FakeBackend::with_clock(&clock).on(Step::CALLS, answer.clone()).on(&[Step::Page], answer);
    let locks = Locks::builder(Arc::new(backend)).ttl(HOUR).build().unwrap();
    let test = tokio::spawn(test(locks, server));
    while !test.is_finished() {
        tokio::time::sleep(EACH).await;
        clock.advance(EACH);
    }
    test.await.unwrap();
}

/// Runs each call in a task of its own.
async fn burst<T: Send + 'static>(
    calls: impl IntoIterator<Item = impl Future<Output = Result<T>> + Send + 'static>,
) -> Vec<T> {
    let tasks: JoinSet<_> = calls.into_iter().collect();
    tasks.join_all().await.into_iter().map(Result::unwrap).collect()
}

async fn acquire_many(locks: &Locks, count: usize) -> Vec<LockGuard> {
    burst((0..count).map(|key| locks.lock(format!("k{key}")).acquire())).await
}

async fn tickets(locks: &Locks) -> Vec<(Locks, Ticket)> {
    let tickets = burst(acquire_many(locks, 300).await.into_iter().map(|guard| guard.into_ticket(HOUR))).await;
    tickets.into_iter().map(|ticket| (locks.clone(), ticket)).collect()
}

/// Checks that no request of `work` waits for long at the server, and that a lock with a short TTL survives.
async fn leaves_a_renewal_enough_time<F: Future<Output = ()> + Send + 'static>(
    work: impl FnOnce(Locks) -> F + Send + 'static,
) {
    run(|locks, server| async move {
        let guard = locks.lock("held").ttl(TTL).acquire().await.unwrap();
        work(locks).await;
        guard.check().unwrap();
        let longest_wait = *server.longest_wait.lock().unwrap();
        assert!(longest_wait < TTL / 3, "{longest_wait:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_acquisitions_and_releases_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        burst(acquire_many(&locks, 600).await.into_iter().map(LockGuard::release)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_adoptions_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        burst(tickets(&locks).await.into_iter().map(|(locks, ticket)| async move { locks.adopt(&ticket).await })).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_ticket_renewals_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let renew = |(locks, ticket): (Locks, Ticket)| async move { locks.renew_ticket(&ticket, HOUR).await };
        burst(tickets(&locks).await.into_iter().map(renew)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_finished_jobs_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let guards = burst((0..300).map(|key| locks.lock(format!("k{key}")).at_least(HOUR).acquire())).await;
        burst(guards.into_iter().map(LockGuard::release)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_breaks_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let guards = acquire_many(&locks, 300).await;
        burst(guards.iter().map(|guard| locks.break_lock(guard.name(), &guard.holder()))).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_listings_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let _guards = acquire_many(&locks, 160).await;
        burst((0..100).map(|_| locks.list("k").try_collect::<Vec<_>>())).await;
    })
    .await;
}

/// The server needs 2 s for these checks, which is twice the time that a request may wait.
#[tokio::test(start_paused = true)]
async fn listing_of_running_jobs_leaves_a_renewal_enough_time() {
    leaves_a_renewal_enough_time(|locks| async move {
        let _runs = burst((0..100).map(|key| locks.job(format!("k{key}")).begin())).await;
        let jobs: Vec<_> = locks.jobs("").try_collect().await.unwrap();
        assert_eq!(jobs.iter().filter(|job| job.runs[0].state == RunState::Running).count(), 100);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn finished_job_is_parked_although_a_burst_outlasts_its_lease() {
    run(|locks, _| async move {
        let job = locks.lock("job").ttl(TTL).at_least(HOUR).acquire().await.unwrap();
        tokio::join!(acquire_many(&locks, 600), async {
            locks.clock().sleep(EACH).await;
            job.release().await.unwrap();
        });
        assert!(locks.inspect("job").await.unwrap().holders[0].is_finished_job());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_slow_notes_delays_neither_a_lock_nor_the_record_of_a_run() {
    run(|locks, _| async move {
        // Only the renewals show that the store works between two waves.
        let _guard = locks.lock("held").ttl(TTL / 2).acquire().await.unwrap();
        let job = |name: String| locks.job(name).once_for("1");
        let look = |job: Job| async move { job.done().await };
        let work = async |_| {
            let looks = tokio::spawn(burst((0..300).map(|key| look(job(format!("k{key}")))).collect::<Vec<_>>()));
            locks.clock().sleep(EACH).await;
            Ok::<_, Error>((looks, locks.clock().now()))
        };
        let JobOutcome::Ran((looks, ended)) = job("one".into()).run(work).await.unwrap() else { panic!("skipped") };
        assert!(locks.clock().now().since(ended) < OP_TIMEOUT * 2);
        while !looks.is_finished() {
            let began = locks.clock().now();
            locks.lock("plain").run(async |_| {}).await.unwrap();
            assert!(locks.clock().now().since(began) < EACH * 10);
        }
        looks.await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn repeated_batch_does_not_wait_for_the_window_to_grow_again() {
    run(|locks, server| async move {
        let round_trip = 10 * EACH;
        server.distance.set(round_trip).unwrap();
        for batch in 0..8 {
            let began = locks.clock().now();
            let guards = acquire_many(&locks, 100).await;
            burst(guards.into_iter().map(LockGuard::release)).await;
            let took = locks.clock().now().since(began);
            assert!(batch < 5 || took < 3 * round_trip, "batch {batch} took {took:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn item_that_has_arrived_with_an_earlier_one_waits_for_no_turn() {
    run(|locks, _| async move {
        let _guards = acquire_many(&locks, 10).await;
        let mut listing = locks.list("k");
        listing.next().await.unwrap().unwrap();
        let _others: JoinSet<_> = (0..100).map(|key| locks.lock(format!("other{key}")).acquire()).collect();
        locks.clock().sleep(EACH).await;
        let before = locks.clock().now();
        assert_eq!(listing.try_collect::<Vec<_>>().await.unwrap().len(), 9);
        assert_eq!(locks.clock().now(), before);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn each_call_of_a_burst_reports_an_outage_after_op_timeout() {
    for call in ["acquire", "try_acquire", "release", "inspect", "break"] {
        run(|locks, server| async move {
            let guards = acquire_many(&locks, 600).await;
            server.is_silent.store(true, Ordering::SeqCst);
            let began = locks.clock().now();
            let fail = |guard: LockGuard| {
                let locks = locks.clone();
                async move {
                    let other = locks.lock(format!("other/{}", guard.name()));
                    let error = match call {
                        "acquire" => other.acquire().await.unwrap_err(),
                        "try_acquire" => other.try_acquire().await.unwrap_err(),
                        "release" => guard.release().await.unwrap_err(),
                        "inspect" => locks.inspect(guard.name()).await.unwrap_err(),
                        _ => locks.break_lock(guard.name(), &guard.holder()).await.unwrap_err(),
                    };
                    Ok(error.kind())
                }
            };
            assert_eq!(burst(guards.into_iter().map(fail)).await, [ErrorKind::Unavailable; 600], "{call}");
            // A call that waits tries once more (rule K7).
            let tries = if call == "acquire" { 2 } else { 1 };
            assert_eq!(locks.clock().now().since(began), tries * OP_TIMEOUT, "{call}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_takes_no_longer_in_an_outage_if_the_client_holds_many_locks() {
    for count in [1, 100, 600] {
        run(|locks, server| async move {
            let _guards = acquire_many(&locks, count).await;
            // The backlog of the burst is over.
            locks.inspect("other").await.unwrap();
            let took = close_in_outage(&locks, &server).await;
            // The client waits for the releases, and then gives their repetitions the time for one response.
            assert!(took > OP_TIMEOUT && took < OP_TIMEOUT + OP_TIMEOUT / 10, "{count} locks: {took:?}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_waits_a_little_longer_if_the_store_was_slow_before_its_outage() {
    run(|locks, server| async move {
        let _guards = acquire_many(&locks, 600).await;
        let (took, limit) = (close_in_outage(&locks, &server).await, OP_TIMEOUT + OP_TIMEOUT * 3 / 8);
        // The clock advances in steps.
        assert!((limit..limit + EACH).contains(&took), "{took:?}");
    })
    .await;
}

/// Returns how long `close` takes to fail.
async fn close_in_outage(locks: &Locks, server: &Server) -> Duration {
    server.is_silent.store(true, Ordering::SeqCst);
    let began = locks.clock().now();
    assert_eq!(locks.close().await.unwrap_err().kind(), ErrorKind::Unavailable);
    locks.clock().now().since(began)
}
