//! [`blocked_share`]: measures how long tasks block their thread, also on a busy machine.

use rustix::time::{ClockId, clock_gettime};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A single sleep counts for at most this long. On a busy machine, a correct task sometimes waits long for the owner of
/// a mutex.
const LONGEST_SLEEP: Duration = Duration::from_millis(25);

/// A thread's times so far.
#[derive(Clone, Copy, Debug)]
struct Times {
    at: Instant,
    /// How long the thread has used a CPU, or has waited for one.
    runnable: Duration,
    /// How long the thread has waited for a CPU.
    waited: Duration,
    /// How often the thread has given up its CPU to sleep or to wait.
    sleeps: u32,
}

impl Times {
    fn now() -> Option<Self> {
        let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        let waited = Duration::from_nanos(statistics.split(' ').nth(1)?.parse().ok()?);
        let at = Instant::now();
        let used = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).ok()?;
        let status = std::fs::read_to_string("/proc/thread-self/status").ok()?;
        let sleeps =
            status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()?;
        Some(Self { at, runnable: waited + used, waited, sleeps })
    }
}

#[derive(Debug, Default)]
struct Meter {
    began: Option<Times>,
    /// When the runtime last began to run tasks.
    woke: Option<Times>,
    blocked: Duration,
}

impl Meter {
    fn tasks_pause(&mut self) {
        if let (Some(woke), Some(now)) = (self.woke.take(), Times::now()) {
            let blocked = (now.at - woke.at).saturating_sub(now.runnable.saturating_sub(woke.runnable));
            self.blocked += blocked.min(LONGEST_SLEEP * now.sleeps.saturating_sub(woke.sleeps));
        }
    }
}

/// Runs `work` on a runtime with only this thread. Returns the share of the time in which a task slept or waited in a
/// system call, from the moment when `work` calls its argument. Waiting for a CPU does not count as time. `None` if the
/// kernel has no scheduler statistics.
pub(crate) fn blocked_share(work: impl AsyncFnOnce(&dyn Fn())) -> Option<f64> {
    Times::now()?;
    let meter = Arc::new(Mutex::new(Meter::default()));
    let hook = |change: fn(&mut Meter)| {
        let meter = meter.clone();
        move || change(&mut meter.lock().unwrap_or_else(PoisonError::into_inner))
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.on_thread_park(hook(Meter::tasks_pause)).on_thread_unpark(hook(|meter| meter.woke = Times::now()));
    let runtime = builder.enable_all().build().expect("a runtime");
    runtime
        .block_on(work(&hook(|meter| *meter = Meter { began: Times::now(), woke: Times::now(), ..Meter::default() })));
    hook(Meter::tasks_pause)();
    let meter = std::mem::take(&mut *meter.lock().unwrap_or_else(PoisonError::into_inner));
    let began = meter.began?;
    let ended = Times::now()?;
    let measured = (ended.at - began.at).saturating_sub(ended.waited.saturating_sub(began.waited));
    let share = meter.blocked.div_duration_f64(measured);
    runtime.shutdown_background();
    Some(share)
}
