//! Lets the clients with their own thread finish their releases, and leave their queues, while the process exits
//! (rule K8).
//!
//! Such a thread runs until the exit handlers of the C library have returned, so also after `main` has dropped its
//! runtime. The handler itself neither logs nor drops anything, because its thread has lost its thread-local variables.

use super::lingering;
use super::queue::Queues;
use super::store::Store;
use crate::types::fork::Process;
use crate::{Moment, locked};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Once, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// An outage delays an exit by one round. A further round follows only if this one has finished some of the releases.
const ROUND: Duration = Duration::from_secs(1);
/// The time that the client's thread gets to report the end of a round.
const GRACE: Duration = Duration::from_millis(200);
/// How often the handler and the client's thread look whether the work is done.
const POLL: Duration = Duration::from_millis(1);

/// The clients of one process. A forked child has none of their threads, and may have inherited a locked mutex. So it
/// appends a list of its own.
struct OfProcess {
    process: Process,
    clients: Mutex<Vec<Registered>>,
    child: OnceLock<Box<OfProcess>>,
}

#[derive(Clone)]
struct Registered {
    store: Weak<Store>,
    queues: Weak<Queues>,
}

fn clients_of_this_process() -> &'static Mutex<Vec<Registered>> {
    static FIRST: OnceLock<Box<OfProcess>> = OnceLock::new();
    let new = || Box::new(OfProcess { process: Process::current(), clients: Mutex::default(), child: OnceLock::new() });
    let mut entry = FIRST.get_or_init(new);
    while !entry.process.is_current() {
        entry = entry.child.get_or_init(new);
    }
    &entry.clients
}

pub(super) fn register(store: &Arc<Store>, queues: &Arc<Queues>) {
    static HANDLER: Once = Once::new();
    HANDLER.call_once(|| {
        // SAFETY: The argument is a safe function with the right signature. The call fails only without memory.
        #[allow(unsafe_code, reason = "neither the standard library nor rustix offers this call")]
        unsafe {
            libc::atexit(at_exit)
        };
    });
    let mut clients = locked(clients_of_this_process());
    if clients.len() == clients.capacity() {
        clients.retain(|client| client.store.strong_count() > 0);
    }
    clients.push(Registered { store: Arc::downgrade(store), queues: Arc::downgrade(queues) });
}

extern "C" fn at_exit() {
    let clients = locked(clients_of_this_process()).clone();
    let exits: Vec<_> = clients.into_iter().filter_map(Exit::begin).collect();
    while exits.iter().any(Exit::is_pending) {
        std::thread::sleep(POLL);
    }
    // An exit handler that runs later may take locks too.
    exits.iter().for_each(|exit| exit.store.is_exiting.store(false, Ordering::SeqCst));
    std::mem::forget(exits);
}

/// The exit of one client.
struct Exit {
    store: Arc<Store>,
    _queues: Option<Arc<Queues>>,
    /// `None` if the client is idle.
    task: Option<JoinHandle<()>>,
    round_ends: Arc<Mutex<Instant>>,
}

impl Exit {
    fn begin(client: Registered) -> Option<Self> {
        let store = client.store.upgrade()?;
        store.is_exiting.store(true, Ordering::SeqCst);
        let queues = client.queues.upgrade();
        let has_no_work = store.calls.tracker.is_empty() && queues.as_ref().is_none_or(|queues| queues.is_empty());
        let is_idle = has_no_work || store.runtime().keep().is_none();
        let round_ends = Arc::new(Mutex::new(Instant::now() + ROUND));
        let finish = || finish(store.clone(), queues.clone().unwrap_or_default(), round_ends.clone());
        let task = (!is_idle).then(|| store.runtime().spawn(finish()));
        Some(Self { store, _queues: queues, task, round_ends })
    }

    fn is_pending(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.is_finished()) && Instant::now() < *locked(&self.round_ends) + GRACE
    }
}

/// Runs on the client's thread. It releases no lock that is still held, because other threads work until the very end.
async fn finish(store: Arc<Store>, queues: Arc<Queues>, round_ends: Arc<Mutex<Instant>>) {
    leave_queues(&store, &queues);
    lingering::release_at_exit(&store, &queues);
    // Threads that still work may begin further releases, which must not prolong the exit.
    let last = store.cleanups.last_number();
    let mut left_before = store.cleanups.count_up_to(last);
    while is_busy(&store) {
        tokio::time::sleep(POLL).await;
        lingering::release_at_exit(&store, &queues);
        if Instant::now() < *locked(&round_ends) {
            continue;
        }
        let left = store.cleanups.count_up_to(last);
        if left == 0 || left == left_before {
            break;
        }
        left_before = left;
        *locked(&round_ends) += ROUND;
        leave_queues(&store, &queues);
    }
    if is_busy(&store) {
        tracing::warn!(
            key = store.cleanups.first_unreported().map(tracing::field::display),
            "the process exits before the store has confirmed a release or withdrawal, so others may wait until the \
             lease expires"
        );
    }
}

/// The waiting tasks get no error, because they would report it, or panic, while the process exits.
fn leave_queues(store: &Store, queues: &Queues) {
    for queue in queues.all() {
        queue.handle(|machine, now| machine.leave_store_until(store.paused_until(now), now));
    }
}

fn is_busy(store: &Store) -> bool {
    store.cleanups.first_unreported().is_some() || !store.finished_jobs.is_empty() || !store.before_close.is_empty()
}

impl Store {
    /// The moment before which the client requests no lease. It has passed unless the process is exiting.
    pub(crate) fn paused_until(&self, now: Moment) -> Moment {
        if self.is_exiting.load(Ordering::SeqCst) { now + 2 * ROUND } else { Moment::MIN }
    }
}
