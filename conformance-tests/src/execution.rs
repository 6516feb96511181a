//! [`Execution`]: runs cases, each with its own runtime and a time limit.

use crate::context::{CaseContext, Depth, answered};
use crate::delay::failed_in;
use crate::explanation;
use crate::failure::Failure;
use crate::order::{Rank, rank};
use crate::pauses::wait_out_pause;
use crate::runner::is_set;
use crate::schedule::Turn;
use crate::starvation::Starvation;
use crate::step::Step;
use crate::unchecked::{End, Gap, Notes, Reasons};
use crate::{Case, CaseResult, Harness, Outcome};
use dlock_core::backend::{Cancel, Capabilities};
use futures_util::StreamExt;
use std::io::Write;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

/// How long a case may take. A slow case, or one that runs alone, may take twice as long.
const LIMIT: Duration = Duration::from_secs(200);
/// After this many cases have hung, the remaining cases don't run, because each would wait for its own limit.
const MOST_HANGS: usize = 3;
/// After this many cases have failed twice, no further case is repeated, because the run has failed anyway.
const MOST_FAILED_REPEATS: usize = 3;

pub(crate) const NEEDLESS: &str = "a more basic case has failed";

/// One run of the suite.
#[derive(Debug)]
pub(crate) struct Execution {
    harness: Arc<dyn Harness>,
    /// The keys of all cases begin with this text.
    prefix: String,
    started: AtomicU32,
    hangs: AtomicUsize,
    failed_repeats: AtomicUsize,
    shows_keys: Arc<OnceCell<bool>>,
    /// Whether the store may still pause its grants because of an earlier case.
    may_pause: AtomicBool,
    /// After this has fired, no case is repeated.
    stop: Cancel,
    fails_fast: bool,
    depth: Depth,
    /// The rank of the most basic failure, if the run fails fast. Cases with a later rank end, or don't begin.
    last_needed: watch::Sender<Rank>,
    measure: fn(&mut dyn FnMut()) -> Starvation,
}

/// One run of a case.
struct Try {
    /// Why the case does not apply, or why it has failed.
    ended: Result<Option<(Gap, String)>, Failure>,
    notes: Notes,
    starvation: Starvation,
}

impl Try {
    /// Returns why the case has no full result, or the text of its failure.
    fn end(self, case: &Case) -> Result<Option<Reasons>, String> {
        match self.ended {
            Ok(Some((gap, why))) => Ok(Some(Reasons::one(gap, why))),
            Ok(None) => Ok(self.notes.reasons(End::Reached)),
            Err(Failure::Stopped) => Ok(self.notes.reasons(End::Stopped)),
            Err(why) => Err(explanation::of_case(case, &why, self.notes.failed_call(), self.starvation)),
        }
    }
}

/// The time limit of a case. `DLOCK_CONFORMANCE_LIMIT` sets another one, in seconds.
pub(crate) fn limit() -> Duration {
    let seconds = std::env::var("DLOCK_CONFORMANCE_LIMIT").ok().and_then(|seconds| seconds.parse::<u32>().ok());
    seconds.map_or(LIMIT, |seconds| Duration::from_secs(seconds.into()))
}

impl Execution {
    pub(crate) fn new(harness: Arc<dyn Harness>, stop: Cancel) -> Self {
        Self {
            prefix: format!("{}t{:09x}", harness.key_prefix(), rand::random::<u64>() >> 28),
            harness,
            started: AtomicU32::new(0),
            hangs: AtomicUsize::new(0),
            failed_repeats: AtomicUsize::new(0),
            shows_keys: Arc::default(),
            may_pause: AtomicBool::new(false),
            stop,
            fails_fast: false,
            depth: if is_set("DLOCK_CONFORMANCE_QUICK") { Depth::Brief } else { Depth::Full },
            last_needed: watch::Sender::new(Rank::LAST),
            measure: Starvation::during,
        }
    }

    pub(crate) fn failing_fast(self, fails_fast: bool) -> Self {
        Self { fails_fast, ..self }
    }

    pub(crate) fn at_depth(self, depth: Depth) -> Self {
        Self { depth, ..self }
    }

    /// Connects a client, and returns its capabilities.
    pub(crate) fn capabilities(&self) -> Result<Capabilities, String> {
        let harness = self.harness.clone();
        let connect =
            async move || answered("Harness::client", || harness.client()).await.map(|client| client.capabilities());
        match on_own_thread(limit(), Notes::default(), connect) {
            Ok(connected) => {
                connected.map_err(|error| format!("the harness can't connect a client: {}", error.chain()))
            }
            Err(why) => Err(why.to_string()),
        }
    }

    /// Runs a case. If a time limit runs out while the machine is starved, runs the case once more, alone.
    ///
    /// A caller without a turn must keep other cases away from the store.
    pub(crate) fn test(&self, case: &Case, turn: Option<Turn>) -> (CaseResult, Option<Reasons>) {
        let start = Instant::now();
        let (outcome, reasons) = match self.end_of(case, turn) {
            Ok(None) => (Outcome::Passed, None),
            Ok(Some(reasons)) => (reasons.outcome(), Some(reasons)),
            Err(why) => (Outcome::Failed(why), None),
        };
        (CaseResult { case: case.name, outcome, took: start.elapsed() }, reasons)
    }

    fn end_of(&self, case: &Case, turn: Option<Turn>) -> Result<Option<Reasons>, String> {
        if self.hangs.load(Ordering::Relaxed) >= MOST_HANGS {
            return Ok(Some(Reasons::one(Gap::NotChecked, "earlier cases did not end")));
        }
        let mut tried = self.try_once(case);
        if let Err(why) = &tried.ended
            && why.is_about_time()
            && tried.starvation.is_high()
            && self.may_repeat()
        {
            let _alone = turn.map(Turn::alone);
            // Other cases may have failed twice during the wait for the turn.
            if self.is_needless(case) {
                return Ok(Some(Reasons::one(Gap::NotApplicable, NEEDLESS)));
            }
            if self.may_repeat() {
                report_repetition(case, why, tried.starvation);
                tried = self.try_once(case);
                self.failed_repeats.fetch_add(tried.ended.is_err().into(), Ordering::Relaxed);
            }
        }
        if let Err(Failure::Hangs(_)) = tried.ended {
            self.hangs.fetch_add(1, Ordering::Relaxed);
        }
        let end = tried.end(case);
        if self.fails_fast && end.is_err() {
            self.last_needed.send_modify(|last| *last = rank(case.name).min(*last));
        }
        end
    }

    /// Whether the run fails fast, and a more basic case has failed.
    pub(crate) fn is_needless(&self, case: &Case) -> bool {
        rank(case.name) > *self.last_needed.borrow()
    }

    fn may_repeat(&self) -> bool {
        self.failed_repeats.load(Ordering::Relaxed) < MOST_FAILED_REPEATS
            && !self.stop.is_fired()
            && !is_set("DLOCK_CONFORMANCE_STRICT")
    }

    /// Returns a new beginning for keys.
    fn next_prefix(&self) -> String {
        format!("{}{:03x}", self.prefix, self.started.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits until the store grants locks again. Returns the longest TTL for `case`, if longer ones are still paused.
    fn wait_out_pause_before(&self, case: &Case) -> Option<Duration> {
        let mut longest_ttl = None;
        if self.may_pause.load(Ordering::Relaxed) {
            let harness = self.harness.clone();
            let prefix = self.next_prefix();
            let waited = on_own_thread(limit(), Notes::default(), async move || {
                let capabilities = connect(&harness).await.capabilities();
                wait_out_pause(&CaseContext::new(harness, capabilities, &prefix, Arc::default(), Depth::Brief)).await
            });
            longest_ttl = waited.ok().flatten();
        }
        self.may_pause.store(longest_ttl.is_some() || case.may_cause_a_pause(&*self.harness), Ordering::Relaxed);
        longest_ttl
    }

    fn try_once(&self, case: &Case) -> Try {
        let case = *case;
        let longest_ttl = self.wait_out_pause_before(&case);
        let limit = if case.is_slow() || case.runs_alone() { 2 * limit() } else { limit() };
        let notes = Notes::default();
        let mut ended = Ok(None);
        let starvation = (self.measure)(&mut || {
            let harness = self.harness.clone();
            let prefix = self.next_prefix();
            let shows_keys = self.shows_keys.clone();
            let mut last_needed = self.last_needed.subscribe();
            let depth = self.depth;
            let own_rank = rank(case.name);
            ended = on_own_thread(limit, notes.clone(), async move || {
                let run = async {
                    let mut capabilities =
                        if case.opens_the_run() { Capabilities::BASE } else { connect(&harness).await.capabilities() };
                    capabilities.ttl.max = longest_ttl.unwrap_or(capabilities.ttl.max);
                    let missing = case.missing(&capabilities, &*harness);
                    if missing.is_none() {
                        (case.run)(CaseContext::new(harness, capabilities, &prefix, shows_keys, depth)).await;
                    }
                    missing
                };
                let is_needless = last_needed.wait_for(|last| own_rank > *last);
                tokio::select! {
                    biased;
                    Ok(_) = is_needless => Some((Gap::OtherLevel, NEEDLESS.to_owned())),
                    missing = run => missing,
                }
            });
        });
        Try { ended, notes, starvation }
    }

    /// Removes the holders and waiters that the cases have left in the store.
    pub(crate) fn clean_up(&self) {
        let harness = self.harness.clone();
        let prefix = self.prefix.clone();
        // The cases have already reported a store that fails. The entries then expire.
        let _ = on_own_thread(limit() / 4, Notes::default(), async move || {
            let client = connect(&harness).await;
            let locks: Vec<_> = client.list(&prefix).collect().await;
            for lock in locks.into_iter().flatten() {
                // Remove the waiters first, so that none of them becomes a holder.
                let waiters = lock.waiters.into_iter().flatten().map(|waiter| waiter.id);
                for id in waiters.chain(lock.holders.into_iter().map(|holder| holder.id)) {
                    let _ = client.break_lock(&lock.key, &id).await;
                }
            }
            let _ = client.close().await;
        });
    }
}

fn report_repetition(case: &Case, why: &Failure, starvation: Starvation) {
    let why = why.to_string();
    let line = format!(
        "repeating {} alone, because {starvation} of its first try: {}\n",
        case.name,
        why.lines().next().unwrap_or_default()
    );
    let _ = std::io::stderr().write_all(line.as_bytes());
}

async fn connect(harness: &Arc<dyn Harness>) -> crate::context::Client {
    let client = answered("Harness::client", || harness.client()).await;
    client.unwrap_or_else(|error| failed_in(Step::Connect, "Harness::client", &error))
}

/// Runs `work` on a new thread and runtime.
///
/// A backend may block its thread for ever, so the calling thread keeps the time. The future of a case is not `Send`.
fn on_own_thread<T: Send + 'static>(
    limit: Duration,
    notes: Notes,
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    /// How long the tasks of a case may take to end.
    const SHUTDOWN: Duration = Duration::from_secs(5);
    let hangs = move |how: &str| Failure::Hangs(format!("the case did not end within {limit:?}{how}"));
    let run = move || {
        notes.enter();
        let of_workers = notes.clone();
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().on_thread_start(move || of_workers.enter()).build();
        let runtime = runtime.map_err(|error| Failure::Wrong(format!("no runtime: {error}")))?;
        let in_time = async { tokio::time::timeout(limit, work()).await.map_err(|_| hangs("")) };
        let ended = std::panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(in_time)));
        let ended = match ended.unwrap_or_else(|panic| Err(Failure::of(&*panic))) {
            // The case may have waited in vain for a task that has found a wrong result.
            Err(why) if why.is_about_time() => Err(notes.first_panic().unwrap_or(why)),
            ended => ended,
        };
        // A failed case may leave tasks running.
        runtime.shutdown_timeout(SHUTDOWN);
        ended
    };
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(run()));
    receiver.recv_timeout(limit + 2 * SHUTDOWN).unwrap_or_else(|_| Err(hangs(", and blocks its thread")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delay::{late, lost};
    use crate::unchecked::{not_checked, stop};
    use dlock_core::LostCause;
    use dlock_core::backend::LockBackend;
    use dlock_core::memory::Memory;
    use futures_util::future::LocalBoxFuture;

    #[derive(Debug)]
    struct Empty;

    #[async_trait::async_trait]
    impl Harness for Empty {
        async fn client(&self) -> dlock_core::Result<Arc<dyn LockBackend>> {
            Ok(Arc::new(Memory::new()))
        }
    }

    fn waits<const PERCENT: u8>(work: &mut dyn FnMut()) -> Starvation {
        work();
        Starvation(f64::from(PERCENT) / 100.0)
    }

    /// Returns the outcome of a case, and the number of its tries.
    fn test<const PERCENT: u8>(run: fn(CaseContext) -> LocalBoxFuture<'static, ()>) -> (Outcome, u32) {
        let execution = Execution { measure: waits::<PERCENT>, ..Execution::new(Arc::new(Empty), Cancel::new()) };
        let case = Case { name: "own::case", requirements: &[], flags: &[], own_steps: &[], run };
        (execution.test(&case, Some(Turn::wait(&case))).0.outcome, execution.started.into_inner())
    }

    fn late_at_first(context: CaseContext) -> LocalBoxFuture<'static, ()> {
        if context.prefix().ends_with("000") {
            late("a release".to_owned());
        }
        Box::pin(async {})
    }

    #[test]
    fn late_case_is_repeated_only_on_a_starved_machine() {
        assert_eq!(test::<50>(late_at_first), (Outcome::Passed, 2));
        let (outcome, tries) = test::<5>(late_at_first);
        assert!(outcome.is_delay() && tries == 1, "{outcome:?}");
    }

    #[test]
    fn case_that_is_late_twice_has_failed() {
        let (outcome, tries) = test::<100>(|_| late("a release".to_owned()));
        assert!(format!("{outcome:?}").contains("during 100% of this case"), "{outcome:?}");
        assert!(outcome.is_delay() && tries == 2, "{outcome:?}");
    }

    #[test]
    fn lost_lock_is_never_repeated() {
        let (outcome, tries) = test::<100>(|_| lost("a held lock", LostCause::Expired));
        assert!(matches!(outcome, Outcome::Failed(_)) && !outcome.is_delay() && tries == 1, "{outcome:?}");
    }

    #[test]
    fn case_reports_each_check_that_it_leaves_out() {
        let (outcome, _) = test::<0>(|_| {
            ["a; add x", "b; add y", "a; add x"].into_iter().for_each(not_checked);
            Box::pin(async {})
        });
        assert_eq!(outcome.unchecked_parts(), ["a", "b"]);
        let (outcome, _) = test::<0>(|_| stop("a; add x"));
        assert_eq!(outcome, Outcome::Ignored("not checked: a; add x".to_owned()));
        assert!(outcome.unchecked_parts().is_empty());
    }

    #[test]
    fn wrong_result_is_never_repeated_even_if_the_case_only_sees_a_delay() {
        let direct = test::<100>(|_| panic!("two holders"));
        let in_a_task = test::<100>(|_| {
            Box::pin(async {
                let _ = tokio::spawn(async { panic!("two holders") }).await;
                late("the task's answer".to_owned())
            })
        });
        for (outcome, tries) in [direct, in_a_task] {
            assert!(matches!(&outcome, Outcome::Failed(why) if why.starts_with("two holders")), "{outcome:?}");
            assert!(!format!("{outcome:?}").contains("CPU"), "{outcome:?}");
            assert_eq!(tries, 1);
        }
    }
}
