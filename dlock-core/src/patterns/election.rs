//! [`Election`]: one leader among many processes.

use crate::api::body::{never, until_lost};
use crate::api::spans;
use crate::backend::random_id;
use crate::client::destructors::with_thread_locals;
use crate::client::metrics::ClientMetrics;
use crate::client::runtime::cooperate;
use crate::flow::retry::{Stake, Verdict};
use crate::types::fork::Process;
use crate::types::label;
use crate::{
    Error, ErrorKind, FencingToken, Held, HolderId, Lock, LockGuard, LockKey, Locks, Moment, ReleaseLock, Request,
    Result,
};
use futures_core::stream::BoxStream;
use futures_util::StreamExt;
use serde::Serialize;
use std::ops::Deref;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tracing::Instrument;

impl Locks {
    /// Returns the election with this key. The leader is the holder of the exclusive lock with that key, and its
    /// address is the label.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let election = locks.election("scheduler");
    /// let leadership = election.campaign("10.0.0.7:8080").await?;
    /// assert_eq!(election.leader().await?.expect("a leader").address, "10.0.0.7:8080");
    /// leadership.resign().await?;
    /// assert!(election.leader().await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    pub fn election(&self, key: impl Into<String>) -> Election {
        Election {
            locks: self.clone(),
            lock: self.lock(key),
            poll: Duration::from_secs(1),
            has_campaigned: Arc::default(),
        }
    }
}

/// An election, for candidates and for observers: see [`Locks::election`].
#[derive(Clone, Debug)]
#[must_use = "an `Election` does nothing until you campaign or observe"]
#[non_exhaustive]
pub struct Election {
    pub(super) locks: Locks,
    pub(super) lock: Lock,
    poll: Duration,
    /// Whether the store has ever queued or elected this candidate.
    has_campaigned: Arc<AtomicBool>,
}

/// The leader of an election, as the store has reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Leader {
    /// The text with which the leader has campaigned. Empty if the holder of the lock does not use dlock.
    pub address: String,
    /// The leader's fencing token, which grows with each term.
    pub token: Option<FencingToken>,
    /// The holder id, which differs in each term.
    pub holder: HolderId,
}

/// The shortest pause between two reads of an observer.
const SHORTEST_POLL: Duration = Duration::from_millis(10);

impl Election {
    /// Sets how long the other candidates wait after the leader has crashed: see [`Lock::ttl`].
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lock = self.lock.ttl(ttl);
        self
    }

    /// Sets how long before its lease ends a leader is stopped: see [`Lock::margin`].
    pub fn margin(mut self, margin: Duration) -> Self {
        self.lock = self.lock.margin(margin);
        self
    }

    /// Ends a term after this time, so that a stuck leader does not lead indefinitely. A leader that makes progress
    /// calls [`Held::extend_max_hold`].
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.lock = self.lock.max_hold(limit);
        self
    }

    /// Sets how often [`changes`](Self::changes) reads the store. The default is one second.
    pub fn poll_every(mut self, interval: Duration) -> Self {
        self.poll = interval.max(SHORTEST_POLL);
        self
    }

    /// Returns an election with these settings and another key, for a caller that the store has already served. Its
    /// candidates retry after every error.
    pub(super) fn part(&self, key: String) -> Self {
        let mut part = Self { has_campaigned: Arc::new(true.into()), ..self.clone() };
        part.lock.0.key = key;
        part
    }

    /// Waits until this candidate is the leader, also through outages of the store. `address` is what observers see.
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves the queue in the [background](Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`Lock::acquire`], except `TimedOut` and `Unavailable`. So a wrong password fails
    /// immediately. But once the store has queued or elected this candidate, it logs each error and retries, until the
    /// client is closed. An address of more than [`Request::MAX_LABEL_BYTES`] bytes is
    /// [`InvalidConfig`](ErrorKind::InvalidConfig).
    pub fn campaign<A: Into<String>>(&self, address: A) -> impl Future<Output = Result<Leadership>> + Send + use<A> {
        self.campaign_with(address.into(), None)
    }

    /// Errors of the kind `retried` never end this campaign.
    pub(super) fn campaign_with(
        &self,
        address: String,
        retried: Option<ErrorKind>,
    ) -> impl Future<Output = Result<Leadership>> + Send + use<> {
        let has_campaigned = self.has_campaigned.clone();
        let mut lock = self.lock.clone().label(address);
        // Two candidates of one client must not share a lease, which has only one label.
        lock.0.owner = random_id() | 1;
        lock.0.is_open_ended = true;
        async move {
            let bytes = lock.0.label().len();
            if bytes > Request::MAX_LABEL_BYTES {
                let message = format!("the address has {bytes} bytes; use at most {}", Request::MAX_LABEL_BYTES);
                cooperate().await;
                return Err(Error::invalid_config(message));
            }
            let mut retry = lock.0.client.store.retry(Stake::Wait, Moment::MAX);
            loop {
                let mut acquire = lock.acquire();
                let acquired = (&mut acquire).await;
                has_campaigned.fetch_or(acquired.is_ok() || acquire.was_queued(), Ordering::Relaxed);
                let error = match acquired {
                    Ok(guard) => return Ok(Leadership::begin(guard, &lock)),
                    Err(error) => error,
                };
                // A store that is closed for maintenance may answer with any error, even one about permissions.
                let retries_all = has_campaigned.load(Ordering::Relaxed) && lock.requested_ttl().is_ok();
                retry.set_stake(if retries_all || retried == Some(error.kind()) { Stake::Duty } else { Stake::Wait });
                match retry.judge(error) {
                    Verdict::Again(error) => {
                        if lock.0.client.store.count_failure("campaign", &error) {
                            tracing::warn!(
                                key = lock.0.key,
                                error = %error.chain(),
                                "could not campaign; trying again"
                            );
                        }
                    }
                    Verdict::TooLate(error) | Verdict::Final(error) => return Err(error),
                }
                retry.sleep().await;
            }
        }
    }

    /// Campaigns, and runs `body` while this candidate is the leader. If the lease is lost, `body` is dropped, and the
    /// candidate campaigns again. It also campaigns again if `body` returns after its [`Held`] has reported the loss.
    /// Otherwise, when `body` returns, the leader resigns, and the call returns its output, even if the resignation
    /// fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the leader resigns in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`campaign`](Self::campaign).
    pub fn run<A, F, Fut, T>(&self, address: A, mut body: F) -> impl Future<Output = Result<T>> + use<A, F, Fut, T>
    where
        A: Into<String>,
        F: FnMut(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let this = self.clone();
        let address = address.into();
        async move {
            loop {
                let term = this.campaign(address.clone()).await?;
                let work = until_lost(term.lost(), &mut body, term.held(), never);
                let span = spans::term(&term);
                let ended = work.instrument(span.clone()).await;
                spans::end_work(span, &term, matches!(ended, Ok(Err(_))));
                let Ok(output) = ended else { continue };
                // A body that has seen the loss may have returned because of it.
                if !term.was_loss_seen() || output.is_err() {
                    log_resignation(term.resign().await);
                    return Ok(output.unwrap_or_else(|panic| resume_unwind(panic)));
                }
            }
        }
    }

    /// Reads who leads. The call does not join the queue. A leader that has crashed is reported until its lease
    /// expires. On ZooKeeper, the result is also `None` while each term ends before its address can be read.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`Locks::inspect`].
    pub async fn leader(&self) -> Result<Option<Leader>> {
        let holder = self.locks.inspect(&self.lock.0.key).await?.holders.into_iter().find(|holder| !holder.has_left);
        Ok(holder.map(|holder| Leader {
            address: holder.label.as_deref().map(label::unescape).unwrap_or_default(),
            token: holder.token,
            holder: holder.id,
        }))
    }

    /// Yields the current leader, and then each change. A term that is shorter than the [interval](Self::poll_every)
    /// may be missed.
    ///
    /// An outage yields one error for each kind, and the leader again when it is over. The stream ends after
    /// [`Closed`](ErrorKind::Closed). Until the store has responded once, it also ends after any other error than
    /// [`Unavailable`](ErrorKind::Unavailable), [`Unexpected`](ErrorKind::Unexpected) and a
    /// [passing](Error::is_passing) one.
    pub fn changes(&self) -> BoxStream<'static, Result<Option<Leader>>> {
        // The last result. Of an error, it has only the kind, and whether the error may pass.
        type Seen = Option<Result<Option<Leader>, (ErrorKind, bool)>>;
        let next = |(this, last, has_answered): (Self, Seen, bool)| async move {
            match last {
                Some(Err((ErrorKind::Closed, _))) => return None,
                Some(Err((_, may_pass))) if !may_pass && !has_answered => return None,
                _ => {}
            }
            loop {
                if last.is_some() {
                    this.locks.clock().sleep(this.poll).await;
                }
                let leader = this.leader().await;
                let seen = Some(leader.clone().map_err(|error| (error.kind(), error.may_pass())));
                if seen != last {
                    let has_answered = has_answered || leader.is_ok();
                    return Some((leader, (this, seen, has_answered)));
                }
            }
        };
        futures_util::stream::unfold((self.clone(), None, false), next).boxed()
    }
}

/// The work of a leader is done, so its caller gets the output and not this error.
pub(crate) fn log_resignation(resigned: Result<()>) {
    if let Err(error) = resigned {
        tracing::warn!(error = %error.chain(), "the leader has finished its work, but could not resign");
    }
}

/// The term of a leader. Stop leading when it is [`lost`](Held::lost). Dropping this value resigns in the
/// [background](crate::Locks#shutdown).
#[derive(Debug)]
#[must_use = "dropping this value resigns"]
#[non_exhaustive]
pub struct Leadership(pub(crate) LockGuard, pub(crate) Term);

/// Reports the end of a term when it is dropped.
#[derive(Debug)]
pub(crate) struct Term {
    key: LockKey,
    token: FencingToken,
    metrics: ClientMetrics,
    process: Process,
}

impl Drop for Term {
    fn drop(&mut self) {
        if self.process.is_current() {
            self.metrics.term_ended();
            let key = self.key.clone();
            let token = self.token;
            with_thread_locals(move || tracing::info!(%key, %token, "the leader's term has ended"));
        }
    }
}

impl Leadership {
    fn begin(guard: LockGuard, lock: &Lock) -> Self {
        let metrics = guard.store().metrics.of_group(lock.0.group);
        let term = Term { key: guard.key().clone(), token: guard.token(), metrics, process: Process::current() };
        guard.mark_as_term();
        metrics.term_began();
        tracing::info!(key = %term.key, token = %term.token, "the leader's term has begun");
        Self(guard, term)
    }

    /// Returns a handle with which other tasks can check the term.
    pub fn held(&self) -> Held {
        self.0.held()
    }

    /// Lets the next candidate lead. During an outage, all calls of a [shutdown](Locks#shutdown) together wait for
    /// about one `op_timeout`.
    ///
    /// # Cancel safety
    /// The same as for [`LockGuard::release`].
    ///
    /// # Errors
    /// The same errors as [`LockGuard::release`].
    pub fn resign(self) -> ReleaseLock {
        self.0.release()
    }
}

impl Deref for Leadership {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}
