//! [`SuspensionMonitor`]: records when a worker could not run, so that the checker does not blame dlock for the delay.

use crate::history::{AcquisitionId, Nanos, Recorder, Timed, WorkerEvent, WorkerRecord, now};
use dlock_core::backend::locked;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number of threads that run async tasks.
pub(crate) const RUNTIME_THREADS: usize = 2;
/// The interval between checks. A shorter interval would spend more CPU time on monitoring than on locking.
const TICK: Duration = Duration::from_millis(10);
/// The process counts as suspended if the monitoring thread has not run for this long.
const SUSPENDED: Nanos = 20_000_000;
/// Shorter waits for a CPU are not recorded.
const STARVED: Nanos = 5_000_000;

/// Records two kinds of suspensions: the whole process is stopped, or one of the runtime's threads waits for a CPU. If
/// dlock itself blocks a thread, nothing is recorded.
#[derive(Debug)]
pub(crate) struct SuspensionMonitor {
    id: AcquisitionId,
    recorder: Arc<Recorder>,
    /// For each runtime thread and for dlock's two threads, the file with its scheduler statistics, and how long the
    /// thread had waited at the last check. The key is the thread's id.
    threads: Mutex<HashMap<u32, (File, Nanos)>>,
}

impl SuspensionMonitor {
    /// Starts the monitoring thread.
    pub(crate) fn start(id: AcquisitionId, recorder: Arc<Recorder>) -> Arc<Self> {
        let monitor = Arc::new(Self { id, recorder, threads: Mutex::default() });
        let running = monitor.clone();
        std::thread::spawn(move || running.run());
        monitor
    }

    fn run(&self) {
        let mut last_awake = now();
        loop {
            std::thread::sleep(TICK);
            // The kernel can stall a memory allocation for a long time, for example while another thread loads a
            // memory-mapped file from disk. To detect such stalls, this thread regularly allocates a large
            // block. If that takes too long, the process counts as suspended.
            let mut memory = vec![0_u8; 64 << 20];
            memory[32 << 20] = 1;
            std::hint::black_box(memory);
            let awake = now();
            if awake - last_awake > SUSPENDED {
                self.record(last_awake, awake);
            }
            last_awake = awake;
            self.record_waits_for_a_cpu();
        }
    }

    /// Records how long the runtime's threads have waited for a CPU since the last call. Call this method before you
    /// record an event that may be late, because the process may be killed before the next check.
    pub(crate) fn record_waits_for_a_cpu(&self) {
        let mut threads = locked(&self.threads);
        // The thread of a client ends if it can't connect.
        threads.retain(|_, (file, _)| total_wait(file).is_some());
        if threads.len() < RUNTIME_THREADS + DLOCK_THREADS.len() {
            // dlock starts its threads only when it first needs them.
            for (id, statistics) in open_statistics() {
                threads.entry(id).or_insert(statistics);
            }
        }
        for (file, before) in threads.values_mut() {
            let total = total_wait(file).unwrap_or(*before);
            let waited = total.saturating_sub(std::mem::replace(before, total));
            if waited > STARVED {
                let end = now();
                self.record(end.saturating_sub(waited), end);
            }
        }
    }

    fn record(&self, from: Nanos, to: Nanos) {
        let event = WorkerEvent::Suspended { from };
        self.recorder.record(&Timed { at: to, event: WorkerRecord { id: self.id, event } });
    }
}

const DLOCK_THREADS: [&str; 2] = ["dlock-client", "dlock-timer"];

/// How long a thread has waited for a CPU so far, as counted by the kernel.
fn total_wait(statistics: &File) -> Option<Nanos> {
    let mut line = [0; 64];
    let length = statistics.read_at(&mut line, 0).ok()?;
    str::from_utf8(&line[..length]).ok()?.split(' ').nth(1)?.parse().ok()
}

fn open_statistics() -> Vec<(u32, (File, Nanos))> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut ids: Vec<u32> = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()).collect();
    ids.sort_unstable();
    let name = |id: &u32| std::fs::read_to_string(format!("/proc/self/task/{id}/comm")).unwrap_or_default();
    // Tokio gives the same name to its worker threads and its blocking threads. The worker threads start first.
    let runtime = ids.iter().filter(|id| name(id).trim() == "tokio-rt-worker").take(RUNTIME_THREADS);
    let of_dlock = ids.iter().filter(|id| DLOCK_THREADS.contains(&name(id).trim()));
    let open = |id: &u32| {
        let file = File::open(format!("/proc/self/task/{id}/schedstat")).ok()?;
        let total = total_wait(&file)?;
        Some((*id, (file, total)))
    };
    runtime.chain(of_dlock).filter_map(open).collect()
}
