//! [`Context`]: what all connections of a client share.

use super::dialer::Dialer;
use super::protections::Protections;
use super::replicas::Witness;
use super::subscription::Unsubscribed;
use crate::early_renewals::EarlyRenewals;
use crate::error::{from_redis, no_answer, runtime_ended};
use crate::protocol::server_info::Eviction;
use crate::topology::releases::Releases;
use dlock_core::backend::{SharedAttempt, WaiterNotifier, random_id};
use dlock_core::{Clock, Effect, Moment, Result};
use futures_util::FutureExt;
use redis::Script;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub(crate) struct Context {
    pub(crate) dialer: Dialer,
    pub(crate) clock: Clock,
    /// The client's runtime, on which the connections run. A caller's runtime may stop while other callers still need
    /// them.
    pub(crate) runtime: Handle,
    pub(crate) op_timeout: Duration,
    pub(crate) protections: Protections,
    /// Empty behind a single address, and if the client does not follow the replicas.
    pub(crate) witness: OnceLock<Weak<dyn Witness>>,
    /// The client's own messages that have come back through another node of a cluster.
    pub(crate) echoes: WaiterNotifier,
    /// The script for locks, without and with copies.
    scripts: [OnceLock<Script>; 2],
    pub(crate) note_script: Script,
    /// Whether the client only looks, so that its user needs neither scripts nor channels.
    pub(crate) is_read_only: bool,
    /// The channel on which the servers notify this client's waiters.
    pub(crate) channel: String,
    pub(crate) waiters: WaiterNotifier,
    pub(crate) unsubscribed: Unsubscribed,
    pub(crate) releases: Releases,
    pub(crate) early_renewals: Arc<EarlyRenewals>,
    /// Whether `connect` has succeeded. From then on, a server that is not fit for locks counts as an outage.
    pub(crate) has_connected: AtomicBool,
    has_warned_of_eviction: AtomicBool,
    has_met_volatile_policy: AtomicBool,
    pub(crate) has_advised_prefix: AtomicBool,
    pub(crate) is_closed: AtomicBool,
    /// Fires when the connection is dropped, or `connect` ends without one.
    pub(super) dropped: CancellationToken,
}

impl Context {
    pub(crate) fn new(dialer: Dialer, op_timeout: Duration, protections: Protections, is_read_only: bool) -> Self {
        Self {
            dialer,
            clock: Clock::system(),
            runtime: Handle::current(),
            op_timeout,
            protections,
            witness: OnceLock::new(),
            echoes: WaiterNotifier::default(),
            scripts: Default::default(),
            note_script: Script::new(include_str!("../scripts/note.lua")),
            is_read_only,
            channel: format!("dlock:{:016x}", random_id()),
            waiters: WaiterNotifier::default(),
            unsubscribed: Unsubscribed::default(),
            releases: Releases::default(),
            early_renewals: EarlyRenewals::new(Clock::system(), Handle::current()),
            has_connected: AtomicBool::new(false),
            has_warned_of_eviction: AtomicBool::new(false),
            has_met_volatile_policy: AtomicBool::new(false),
            has_advised_prefix: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            dropped: CancellationToken::new(),
        }
    }

    pub(crate) fn script(&self, keeps_copies: bool) -> &Script {
        let text = || format!("local COPIES = {keeps_copies} {}", include_str!("../scripts/lock.lua"));
        self.scripts[usize::from(keeps_copies)].get_or_init(|| Script::new(&text()))
    }

    /// Lets these servers confirm the writes that a replica lacks, unless the user has chosen otherwise.
    pub(crate) fn offer_witness(&self, witness: Weak<dyn Witness>) {
        if self.protections.follows_replicas() && !self.is_read_only {
            self.witness.get_or_init(|| witness);
        }
    }

    /// Whether a connection to a server with this policy keeps copies. A client goes on with them after a change of the
    /// policy, because only then does it remove those that exist.
    pub(crate) fn choose_copies(&self, eviction: &Eviction) -> bool {
        let is_volatile = matches!(eviction, Eviction::KeysWithTtl(_));
        self.has_met_volatile_policy.fetch_or(is_volatile, Ordering::Relaxed) || eviction.needs_copies()
    }

    /// Warns once of a server that may evict any key. Before `connect` has succeeded, it may still refuse the server.
    pub(crate) fn report_eviction(&self, eviction: &Eviction) {
        if let Some(risk) = eviction.risk()
            && self.has_connected.load(Ordering::Relaxed)
            && !self.has_warned_of_eviction.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(error = %risk, "the Redis server may evict locks");
        }
    }

    /// The time limit of a request that begins now.
    pub(crate) fn answer_by(&self) -> Moment {
        self.clock.now() + self.op_timeout
    }

    /// Starts `work` on the client's runtime. The work continues if the returned future is dropped, but ends with the
    /// connection.
    pub(crate) fn detached<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T>> + Send + use<T, F> {
        let dropped = self.dropped.clone();
        let task = self.runtime.spawn(async move { dropped.run_until_cancelled(work).await });
        async move { task.await.ok().flatten().unwrap_or_else(|| Err(from_redis(runtime_ended()))) }
    }

    /// Waits for the attempt in flight, or else starts `work` as the next one.
    ///
    /// The work gets a task, and `attempt` keeps only that task's handle. If it kept work that refers to its owner,
    /// neither would be freed once the last caller has gone.
    pub(crate) async fn join<T: Clone + Send + Sync + 'static>(
        &self,
        attempt: &SharedAttempt<Result<T>>,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        attempt.join(|| self.detached(work).boxed()).await
    }

    /// Runs `work`, which changes no lock, until `answer_by`.
    pub(crate) async fn within<T>(&self, answer_by: Moment, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.clock.timeout_at(answer_by, work).await.unwrap_or_else(|| Err(from_redis(no_answer())));
        result.map_err(|error| error.with_effect(Effect::NotApplied))
    }
}
