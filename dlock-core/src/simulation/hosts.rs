//! [`Hosts`]: runs the processes in turns, each on a runtime and a clock of its own. All clocks show the same time.

use crate::{Clock, Moment, locked};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;

/// Where one process runs.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) clock: Clock,
    pub(super) runtime: Handle,
    /// While the process is paused, none of its tasks runs and none of its timers fires.
    pauses: Mutex<Vec<Range<Moment>>>,
    /// The pauses, and the faults of the process's links, in the order of their beginnings.
    troubles: Mutex<Vec<Range<Moment>>>,
    /// On the host of the network: when an overloaded store will have served the requests that it has.
    pub(super) busy_until: Mutex<Moment>,
}

impl Host {
    pub(super) fn new(clock: Clock, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            clock,
            runtime,
            pauses: Mutex::default(),
            troubles: Mutex::default(),
            busy_until: Mutex::new(Moment::MIN),
        })
    }

    pub(super) fn pause(&self, time: Range<Moment>) {
        locked(&self.pauses).push(time.clone());
        self.add_trouble(time);
    }

    pub(super) fn add_trouble(&self, time: Range<Moment>) {
        let mut troubles = locked(&self.troubles);
        let index = troubles.partition_point(|other| other.start <= time.start);
        troubles.insert(index, time);
    }

    /// The end of the present pause.
    fn resumes(&self, now: Moment) -> Option<Moment> {
        locked(&self.pauses).iter().filter(|pause| pause.contains(&now)).map(|pause| pause.end).max()
    }

    pub(super) fn was_paused_since(&self, moment: Moment) -> bool {
        let now = self.clock.now();
        locked(&self.pauses).iter().any(|pause| pause.start <= now && moment <= pause.end)
    }

    /// How much of `time` the process has spent in trouble, if each trouble lasts for `aftermath` beyond its end.
    pub(super) fn trouble_within(&self, time: Range<Moment>, aftermath: Duration) -> Duration {
        let mut counted_until = time.start;
        let count = |trouble: &Range<Moment>| {
            let start = trouble.start.max(counted_until);
            let end = (trouble.end + aftermath).min(time.end);
            counted_until = counted_until.max(end);
            end.since(start)
        };
        locked(&self.troubles).iter().map(count).sum()
    }
}

/// A host with its runtime.
struct Machine {
    host: Arc<Host>,
    runtime: Runtime,
    /// Gets a permit when no task of the runtime can go on.
    idle: Arc<Notify>,
}

impl Machine {
    fn has_work(&self) -> bool {
        let now = self.host.clock.now();
        let is_woken = self.host.clock.next_timer() <= now || self.runtime.metrics().global_queue_depth() > 0;
        is_woken && self.host.resumes(now).is_none()
    }
}

#[derive(Default)]
pub(super) struct Hosts(Mutex<Vec<Arc<Machine>>>);

impl Hosts {
    pub(super) fn add(&self) -> Arc<Host> {
        let idle = Arc::new(Notify::new());
        let report = idle.clone();
        let runtime = Builder::new_current_thread().on_thread_park(move || report.notify_one()).build().unwrap();
        let host = Host::new(Clock::manual(), runtime.handle().clone());
        let mut all = locked(&self.0);
        if let Some(first) = all.first() {
            host.clock.skip_to(first.host.clock.now());
        }
        all.push(Arc::new(Machine { host: host.clone(), runtime, idle }));
        host
    }

    /// Runs the processes that are not paused, until none of them can go on at the present time.
    pub(super) fn run_until_idle(&self) {
        let next = || locked(&self.0).iter().find(|machine| machine.has_work()).cloned();
        while let Some(machine) = next() {
            machine.host.clock.advance(Duration::ZERO);
            machine.runtime.block_on(machine.idle.notified());
        }
    }

    /// Sets all clocks to the next moment at which a process may have something to do.
    pub(super) fn advance(&self) {
        let all = locked(&self.0);
        let next_event = |host: &Host| host.resumes(host.clock.now()).unwrap_or_else(|| host.clock.next_timer());
        let next = all.iter().map(|machine| next_event(&machine.host)).min().unwrap();
        all.iter().for_each(|machine| machine.host.clock.skip_to(next));
    }

    /// Drops all tasks.
    pub(super) fn shut_down(&self) {
        let all = std::mem::take(&mut *locked(&self.0));
        drop(all);
    }
}
