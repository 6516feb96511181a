//! Tests that a client's bursts leave room for its renewals, and delay no report of an outage (rule K5).

mod listings;
mod overload;

use async_trait::async_trait;
use dlock_core::backend::{
    Attempt, Capabilities, Deadline, Lease, LockBackend, Note, NoteStore, Parked, Release, Request,
};
use dlock_core::memory::Memory;
use dlock_core::{
    Clock, Effect, Error, ErrorKind, FencingToken, HolderId, Job, JobOutcome, LockGuard, LockInfo, LockKey, Locks,
    LocksBuilder, Moment, Result, Ticket,
};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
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

    async fn serve_request(&self, request: &Request) -> Result<()> {
        self.serve(self.clock.now() + request.op_timeout()).await
    }
}

/// A backend or a lease whose requests go through the server.
#[derive(Debug)]
struct Served<T> {
    server: Arc<Server>,
    inner: T,
}

impl Served<Memory> {
    fn lease(&self, inner: Arc<dyn Lease>) -> Arc<dyn Lease> {
        Arc::new(Served { server: self.server.clone(), inner })
    }

    fn attempt(&self, attempt: Attempt) -> Attempt {
        match attempt {
            Attempt::Acquired(lease) => Attempt::Acquired(self.lease(lease)),
            held @ Attempt::Held(_) => held,
        }
    }
}

#[async_trait]
impl LockBackend for Served<Memory> {
    fn name(&self) -> &'static str {
        "served"
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn clock(&self) -> Clock {
        self.inner.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.server.serve_request(request).await?;
        Ok(self.attempt(self.inner.try_acquire(request).await?))
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        self.server.serve_request(request).await?;
        Ok(self.attempt(self.inner.acquire(request).await?))
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.inner.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.server.serve(Moment::MAX).await?;
        self.inner.inspect(key).await
    }

    /// Each page has 50 locks.
    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let server = self.server.clone();
        let fetch = move |page| {
            let server = server.clone();
            async move { server.serve(Moment::MAX).await.map(|()| stream::iter(page)) }
        };
        self.inner.list(prefix).chunks(50).then(fetch).try_flatten().boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.server.serve(Moment::MAX).await?;
        self.inner.break_lock(key, holder).await
    }

    fn can_park(&self) -> bool {
        true
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        self.server.serve_request(request).await?;
        Ok(self.inner.adopt(request, parked).await?.map(|lease| self.lease(lease)))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.server.serve_request(request).await?;
        self.inner.prolong(request, parked).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.server.serve_request(request).await?;
        self.inner.prolong_at_least(request, parked).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn close(&self) -> Result<()> {
        self.inner.close().await
    }
}

#[async_trait]
impl NoteStore for Served<Memory> {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        // A client checks for a move once. That read would blur the times and counts of its first lock.
        if name.as_str().starts_with("dlock-move/") {
            return Ok(None);
        }
        self.server.serve_note().await;
        self.inner.notes().unwrap().read_note(name).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.server.serve_note().await;
        self.inner.notes().unwrap().swap_note(name, expected, text).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.inner.notes().unwrap().list_notes(prefix)
    }
}

#[async_trait]
impl Lease for Served<Arc<dyn Lease>> {
    fn holder(&self) -> HolderId {
        self.inner.holder()
    }

    fn token(&self) -> FencingToken {
        self.inner.token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.inner.fence_floor()
    }

    fn ttl(&self) -> Duration {
        self.inner.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.inner.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        let late = || Err(Error::new(ErrorKind::Unavailable, "the renewal has waited too long"));
        self.server.clock.timeout_at(answer_by, self.server.serve(answer_by)).await.unwrap_or_else(late)?;
        self.inner.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.server.serve(answer_by).await?;
        self.inner.release(answer_by).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.server.serve_request(request).await?;
        self.inner.park(request).await
    }
}

/// Runs a test on a manual clock, which advances whenever no task can go on.
async fn run<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Locks, Arc<Server>) -> F) {
    let clock = Clock::manual();
    let (order, longest_wait, is_silent, distance) = Default::default();
    let notes_at_once = Semaphore::new(16);
    let server = Arc::new(Server { clock: clock.clone(), order, notes_at_once, longest_wait, is_silent, distance });
    let backend = Served { server: server.clone(), inner: Memory::with_clock(clock.clone()) };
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
