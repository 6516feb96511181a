//! [`Timers`]: wakes tasks at given moments, without a tokio runtime.
//!
//! tokio's timers stop while their runtime is parked, and while the worker that ran them last is blocked. Renewals and
//! time limits must not depend on that, so one thread per process runs the timers of the system clock.

use super::moment::{Moment, system_now};
use crate::types::fork::Process;
use crate::types::mutex::locked;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Waker;

/// The timers of one clock.
#[derive(Debug)]
pub(super) struct Timers {
    state: Mutex<State>,
    /// Wakes the thread that fires the timers. `None` for a manual clock, which fires its timers when it is advanced.
    alarm: Option<Alarm>,
}

#[derive(Debug)]
struct State {
    wakers: BTreeMap<(Moment, u64), Waker>,
    next_id: u64,
    /// The moment for which the alarm is set.
    wakes_at: Moment,
}

/// Wakes a task at a moment, unless this value is dropped first.
#[derive(Debug)]
pub(crate) struct Timer {
    timers: Arc<Timers>,
    key: (Moment, u64),
}

/// The timers of the system clock in one process. A forked child has no timer thread, and may have inherited a locked
/// mutex. So it appends timers of its own to the list.
struct OfProcess {
    process: Process,
    timers: Arc<Timers>,
    child: OnceLock<Box<OfProcess>>,
}

impl Timers {
    pub(super) fn manual() -> Arc<Self> {
        Self::new(None)
    }

    fn new(alarm: Option<Alarm>) -> Arc<Self> {
        let state = State { wakers: BTreeMap::new(), next_id: 0, wakes_at: Moment::MAX };
        Arc::new(Self { state: Mutex::new(state), alarm })
    }

    /// The timers of the system clock. The first call in a process starts their thread.
    pub(super) fn system() -> &'static Arc<Self> {
        static FIRST: OnceLock<Box<OfProcess>> = OnceLock::new();
        let mut slot = &FIRST;
        loop {
            let entry = slot.get_or_init(Self::start);
            if entry.process.is_current() {
                return &entry.timers;
            }
            slot = &entry.child;
        }
    }

    fn start() -> Box<OfProcess> {
        let timers = Self::new(Some(Alarm::new()));
        let shared = timers.clone();
        let run = move || {
            while let Some(alarm) = &shared.alarm {
                shared.fire(system_now());
                alarm.wait();
            }
        };
        std::thread::Builder::new().name("dlock-timer".to_owned()).spawn(run).expect("the timer thread starts");
        Box::new(OfProcess { process: Process::current(), timers, child: OnceLock::new() })
    }

    pub(super) fn set(self: &Arc<Self>, at: Moment, waker: Waker) -> Timer {
        let mut state = locked(&self.state);
        let key = (at, state.next_id);
        state.next_id += 1;
        state.wakers.insert(key, waker);
        if at < state.wakes_at {
            self.set_alarm(&mut state, at);
        }
        Timer { timers: self.clone(), key }
    }

    fn set_alarm(&self, state: &mut State, at: Moment) {
        state.wakes_at = at;
        if let Some(alarm) = &self.alarm {
            alarm.set(at);
        }
    }

    #[cfg(test)]
    pub(super) fn next(&self) -> Moment {
        locked(&self.state).wakers.first_key_value().map_or(Moment::MAX, |((at, _), _)| *at)
    }

    /// Wakes the tasks whose moment has come.
    pub(super) fn fire(&self, now: Moment) {
        let due = {
            let mut state = locked(&self.state);
            let later = state.wakers.split_off(&(now, u64::MAX));
            let due = std::mem::replace(&mut state.wakers, later);
            let next = state.wakers.first_key_value().map_or(Moment::MAX, |((at, _), _)| *at);
            self.set_alarm(&mut state, next);
            due
        };
        for waker in due.into_values() {
            // A waker that panics must not stop the timers of all other tasks.
            let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
        }
    }
}

impl Timer {
    pub(crate) fn at(&self) -> Moment {
        self.key.0
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // Dropping a waker can drop its task, and with it other timers. So unlock the state first.
        let waker = locked(&self.timers.state).wakers.remove(&self.key);
        drop(waker);
    }
}

/// Blocks one thread until a moment, which other threads can change.
#[derive(Debug)]
enum Alarm {
    /// The kernel's timer also counts the time of a suspend, and fires as soon as the machine resumes.
    #[cfg(target_os = "linux")]
    Kernel(std::os::fd::OwnedFd),
    Portable(Mutex<Moment>, std::sync::Condvar),
}

/// A portable alarm checks the clock at least this often, because its timeout may stop while the machine is suspended.
const LONGEST_SLEEP: std::time::Duration = std::time::Duration::from_secs(1);

impl Alarm {
    fn new() -> Self {
        #[cfg(target_os = "linux")]
        {
            use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
            if let Ok(timer) = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC) {
                return Self::Kernel(timer);
            }
        }
        Self::portable()
    }

    fn portable() -> Self {
        Self::Portable(Mutex::new(Moment::MAX), std::sync::Condvar::new())
    }

    fn set(&self, at: Moment) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Kernel(timer) => {
                use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
                // A time of zero would stop the timer.
                let nanos = at.as_nanos().max(1);
                let (tv_sec, tv_nsec) = ((nanos / 1_000_000_000).cast_signed(), (nanos % 1_000_000_000).cast_signed());
                let when = Itimerspec { it_interval: Timespec::default(), it_value: Timespec { tv_sec, tv_nsec } };
                // The call fails only for invalid arguments.
                let _ = timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &when);
            }
            Self::Portable(moment, has_changed) => {
                *locked(moment) = at;
                has_changed.notify_one();
            }
        }
    }

    /// May return early.
    fn wait(&self) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Kernel(timer) => drop(rustix::io::read(timer, &mut [0; 8])),
            Self::Portable(moment, has_changed) => {
                let moment = locked(moment);
                let left = moment.since(system_now()).min(LONGEST_SLEEP);
                drop(has_changed.wait_timeout(moment, left));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn alarm_that_is_set_to_an_earlier_moment_wakes_its_thread() {
        for alarm in [Alarm::new(), Alarm::portable()] {
            alarm.set(Moment::MAX);
            let at = system_now() + Duration::from_millis(20);
            std::thread::scope(|scope| {
                let waiting = scope.spawn(|| {
                    while system_now() < at {
                        alarm.wait();
                    }
                });
                alarm.set(at);
                waiting.join().unwrap();
            });
            assert!(system_now() >= at);
        }
    }
}
