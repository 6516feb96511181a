//! [`EarlyRenewals`]: renews the leases on a server that may have lost them in a restart or a failover (rule D9).

use crate::lease::RedisLease;
use crate::topology::address::Address;
use dlock_core::backend::{locked, random_id};
use dlock_core::{Clock, Moment};
use futures_util::future::join_all;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::runtime::Handle;

/// All clients of a server lose their connections at the same moment, so even the first attempt has a random delay.
const FIRST_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most early renewals in flight to one server. Other calls wait behind them on the same connection.
const BATCH: usize = 1_000;

/// The address of a server. `None` stands for the primary that the Sentinels name.
pub(crate) type Server = Option<Address>;

pub(crate) struct EarlyRenewals {
    clock: Clock,
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A lease does not remove itself, because a forked child that drops it must not lock the mutex.
    leases: Vec<Weak<RedisLease>>,
    doubts: HashMap<Server, Doubt>,
    last_doubt: Option<Moment>,
}

struct Doubt {
    /// The server may have lost each lease whose last request was sent until then.
    at: Moment,
    task: Task,
}

#[derive(PartialEq, Eq)]
enum Task {
    Ended,
    /// The task has yet to look for leases that need a renewal.
    Due,
    Running,
}

impl EarlyRenewals {
    pub(crate) fn new(clock: Clock, runtime: Handle) -> Arc<Self> {
        Arc::new(Self { clock, runtime, state: Mutex::default() })
    }

    pub(crate) fn add(self: &Arc<Self>, lease: &Arc<RedisLease>) {
        let mut state = locked(&self.state);
        let leases = &mut state.leases;
        if leases.len() == leases.capacity() {
            leases.retain(|lease| lease.strong_count() > 0);
            // With this much room, the clean-up takes constant time per lease.
            leases.reserve(leases.len());
        }
        leases.push(Arc::downgrade(lease));
        let last_doubt = state.last_doubt;
        drop(state);
        // The connection may have closed between the grant and this call.
        if last_doubt.is_some_and(|at| lease.needs_check(at)) {
            self.start(lease.server());
        }
    }

    /// Call this once new calls can no longer use the lost connection or the former primary.
    pub(crate) fn doubt(self: &Arc<Self>, server: Server) {
        let mut state = locked(&self.state);
        let at = self.clock.now();
        state.last_doubt = Some(at);
        state.doubts.entry(server.clone()).or_insert(Doubt { at, task: Task::Ended }).at = at;
        drop(state);
        self.start(server);
    }

    /// Like [`doubt`](Self::doubt), for a server that has a working connection. The first renewals go out at once,
    /// because the server's task may be waiting for a connection that hangs.
    pub(crate) fn doubt_and_renew(self: &Arc<Self>, server: Server) {
        self.runtime.spawn(renew(self.unconfirmed(&server, self.clock.now())));
        self.doubt(server);
    }

    /// All leases that still exist.
    pub(crate) fn leases(&self) -> Vec<Arc<RedisLease>> {
        locked(&self.state).leases.iter().filter_map(Weak::upgrade).collect()
    }

    /// Each server has its own task, so that a node that hangs does not delay the others.
    fn start(self: &Arc<Self>, server: Server) {
        let before = self.with_doubt(&server, |doubt| std::mem::replace(&mut doubt.task, Task::Due));
        if before == Some(Task::Ended) {
            self.runtime.spawn(self.clone().run(server));
        }
    }

    async fn run(self: Arc<Self>, server: Server) {
        self.clock.sleep(with_jitter(FIRST_DELAY)).await;
        loop {
            let leases = self.begin_round(&server);
            if leases.is_empty() && self.end_unless_due(&server) {
                return;
            }
            renew(leases).await;
            self.clock.sleep(with_jitter(RETRY_DELAY)).await;
        }
    }

    /// Returns the leases that the server has not confirmed since the doubt.
    fn begin_round(&self, server: &Server) -> Vec<Arc<RedisLease>> {
        let begin = |doubt: &mut Doubt| {
            doubt.task = Task::Running;
            doubt.at
        };
        self.with_doubt(server, begin).map(|at| self.unconfirmed(server, at)).unwrap_or_default()
    }

    fn unconfirmed(&self, server: &Server, since: Moment) -> Vec<Arc<RedisLease>> {
        // A cluster locks its slot map before the mutex of the leases, so that mutex must be free again.
        let mut leases = self.leases();
        leases.retain(|lease| lease.needs_check(since) && lease.server() == *server);
        leases
    }

    fn end_unless_due(&self, server: &Server) -> bool {
        let end = |doubt: &mut Doubt| {
            if doubt.task == Task::Running {
                doubt.task = Task::Ended;
            }
            doubt.task == Task::Ended
        };
        self.with_doubt(server, end).unwrap_or(true)
    }

    fn with_doubt<T>(&self, server: &Server, change: impl FnOnce(&mut Doubt) -> T) -> Option<T> {
        locked(&self.state).doubts.get_mut(server).map(change)
    }
}

/// Begins with a single lease, so that a server that is still down gets one attempt to connect. That lease is random,
/// because an error may concern only its key.
async fn renew(mut leases: Vec<Arc<RedisLease>>) {
    let Some(index) = (random() as usize).checked_rem(leases.len()) else { return };
    let first = [leases.swap_remove(index)];
    for batch in std::iter::once(&first[..]).chain(leases.chunks(BATCH)) {
        let renewals: Vec<_> = batch.iter().map(|lease| lease.renew_early()).collect();
        if let Some(errors) = join_all(renewals).await.into_iter().map(Result::err).collect::<Option<Vec<_>>>() {
            tracing::debug!(error = %errors[0].chain(), "could not check the locks after a lost connection; retrying");
            return;
        }
    }
}

/// Shortens a delay by up to a half, at random.
fn with_jitter(delay: Duration) -> Duration {
    delay - (delay / 2).mul_f64(f64::from(random()) / f64::from(u32::MAX))
}

fn random() -> u32 {
    (random_id() >> 32) as u32
}
