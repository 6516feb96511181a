//! For authors of backends: everything that you need to add a store. Applications don't need this module.
//!
//! | your store has | implement | and get a backend from |
//! |---|---|---|
//! | compare-and-swap (most stores; the easiest way) | [`record::RecordStore`] | [`record::RecordBackend`] |
//! | sessions whose end deletes a client's entries | [`session::SessionStore`] | [`session::SessionBackend`] |
//! | neither | [`LockBackend`] and [`Lease`] | |
//!
//! `examples/short-backend` in the repository implements the last two traits on a real server.
//!
//! A [`Driver`] with a [`StoreTable`] gives the backend its URLs. [`input`] reads TLS settings, secrets and files, and
//! [`Risk`] reads `allow_two_holders`. The `dlock-conformance` crate tests the backend. For a step-by-step guide, see
//! `dlocks::manual::add_a_store`.
//!
//! Every backend must use the [error kinds](#error-kinds) below, and meet the [checklist](#checklist).
//!
#![doc = include_str!("../backend_checklist.md")]

mod arc;
pub(crate) mod cancel;
pub(crate) mod capabilities;
pub(crate) mod engine;
pub mod input;
pub(crate) mod labels_only;
pub(crate) mod lease;
pub(crate) mod listing;
pub(crate) mod note_scan;
pub(crate) mod notes;
pub(crate) mod notifier;
pub(crate) mod parked;
pub mod record;
pub(crate) mod release_state;
pub(crate) mod request;
pub mod session;
pub(crate) mod shared_attempt;
pub(crate) mod standing;

pub use crate::connect::hosts::{first_success, healthier_host};
pub use crate::connect::registry::Driver;
pub use crate::connect::retry::retry_connect;
pub use crate::time::backoff::backoff;
pub use crate::types::fork::{Process, random_id};
pub use crate::types::host::Host;
pub use crate::types::mutex::locked;
pub use crate::types::note::Note;
pub use crate::url::risks::Risk;
pub use crate::url::table::{Parameter, PathKind, Property, StoreTable};
pub use cancel::Cancel;
pub use capabilities::{Capabilities, InspectFields, Lifetime, TokenSurvives, TtlRange, Wake};
pub use lease::{Deadline, Lease, Release, drift, valid_until};
pub use note_scan::{NoteScan, SkippedTexts};
pub use notes::{NoteStore, NoteSwap};
pub use notifier::{Subscription, WaiterNotifier};
pub use parked::Parked;
pub use release_state::ReleaseState;
pub use request::Request;
pub use shared_attempt::SharedAttempt;
pub use standing::Standing;

use crate::{Clock, Diagnosis, Effect, HolderId, LockInfo, LockKey, Result};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A store in which dlock keeps locks.
///
/// If your store has no built-in locks but supports compare-and-swap, implement
/// [`RecordStore`](crate::record::RecordStore) instead. Otherwise, start from `examples/short-backend` in the
/// repository, which `dlocks::manual::add_a_store` explains.
///
/// Put `#[async_trait]`, from the crate `async-trait`, on your implementations of this trait and of [`Lease`].
///
/// The conformance suite tests the methods of this trait, and names those that it leaves out. It can't detect every
/// mistake, so also go through the [checklist](crate::backend#checklist). Choose each error from the
/// [table of error kinds](crate::backend#error-kinds).
///
/// **These rules apply to calls that may change the store** (`try_acquire`, `acquire`, `withdraw`, `break_lock`,
/// `adopt`, `prolong`, `prolong_at_least`, and a lease's `renew`, `release` and `park`):
///
/// - `dlock-core` never drops the futures of these calls before they complete.
/// - Each call returns in time, even if the connection hangs: `renew` and `release` by `answer_by`, `break_lock` within
///   5 s, and all other calls within `op_timeout`.
/// - If the connection hangs, the call fails with [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable). If the
///   request may have been sent, the error has [`Effect::Unknown`].
///
/// **Calls that only read** must be cancel-safe, because `dlock-core` drops them after a timeout.
///
/// **No call may block its thread**, even briefly. Run a blocking driver on another thread.
///
/// **`Debug` must not show a secret.** dlock's own types show only the backend's [`name`](LockBackend::name), but a
/// program can print the backend itself.
#[async_trait]
pub trait LockBackend: fmt::Debug + Send + Sync + 'static {
    /// A short name for errors, metrics and the conformance suite, such as `redis`.
    fn name(&self) -> &'static str;

    /// What this backend supports with its current settings and the connected server.
    fn capabilities(&self) -> Capabilities;

    /// The clock for every [`Moment`](crate::Moment) that this backend returns or accepts.
    fn clock(&self) -> Clock;

    /// Tries to acquire the lock once, without waiting.
    ///
    /// - If others hold the lock, the call returns [`Attempt::Held`] with the holders, and leaves no entry in the
    ///   store. It does not change their leases. Each holder has its id, its token, and the fields of
    ///   [`InspectFields`].
    /// - Expired holders don't count: they block no request, and cause no mode conflict.
    /// - If [`Capabilities::fifo`] is `true`, the call does not overtake waiters.
    /// - Keys that differ in any byte identify different locks.
    /// - Two requests with the same holder id return the same lease. After an error with [`Effect::Unknown`],
    ///   `dlock-core` repeats the call or calls [`withdraw`](LockBackend::withdraw). A repeated request may return a
    ///   later deadline only if it also extends the lease in the store.
    /// - If the store rejects the holder id after `withdraw` or `break_lock`, the request changes nothing. Return
    ///   [`Attempt::Held`], with no holders if the lock is free, or try again after [`Request::restart_with_new_id`].
    ///   A rejected id is not an error.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached. Fails with [`Request::mode_conflict`] if a permit meets another mode:
    /// see [`Mode::agrees_with`](crate::Mode::agrees_with). If the limits of permits differ, the smallest one among the
    /// holders and the request applies. A backend that can't do that rejects the request in the same way.
    async fn try_acquire(&self, request: &Request) -> Result<Attempt>;

    // Rules E5, E6, R1 and R2.
    /// Waits until the lock is granted or the request's [`cancel`](Request::cancel) fires.
    ///
    /// **Without a queue in the store**, repeat [`try_acquire`](LockBackend::try_acquire), and sleep between the
    /// attempts:
    ///
    /// - Call [`Request::report_queued`] after each response that the lock is held. Otherwise, dlock mistakes the wait
    ///   for an outage.
    /// - Let `cancel` end only the sleep, and then return the last [`Attempt::Held`]. An attempt in flight may get the
    ///   lock.
    /// - If the store rejects the holder id because `break_lock` has removed that holder, call
    ///   [`Request::restart_with_new_id`].
    ///
    /// **With a queue**, all of the following applies. The first three points also apply without one.
    ///
    /// - The waiter notices a free lock immediately, or within the poll interval that [`Capabilities::wake`] declares.
    /// - If [`Capabilities::fifo`] is `true`, waiters get the lock in order of arrival. Otherwise, every client must
    ///   still have an equal chance of getting a released lock. A backend must not prefer the waiters of its own
    ///   client.
    /// - The returned lease's deadline is never later than its expiry in the store.
    /// - The backend calls [`Request::report_queued`] each time the store confirms the queue entry.
    /// - When `cancel` fires, the backend removes the queue entry and returns [`Attempt::Held`] within `op_timeout`. If
    ///   the store grants the lock before the backend has removed the entry, the backend may return
    ///   [`Attempt::Acquired`]. `dlock-core` then releases the lease if no task needs it.
    /// - Without a session, a queue entry expires after the request's TTL or 15 s, whichever is shorter. The waiter
    ///   refreshes it.
    /// - A crashed client sends no notification. A waiter must therefore also query the store whenever a lease or a
    ///   queue entry ahead of it expires.
    /// - When a waiter leaves the queue, the waiters behind it get the lock unless a holder blocks them.
    /// - After a retryable error, `dlock-core` calls `acquire` again with the same request. The backend then finds the
    ///   queue entry by its holder id. If the entry is gone and [`Request::was_queued`] is `true`, the backend calls
    ///   [`Request::restart_with_new_id`] and then rejoins the queue.
    /// - After a call to [`withdraw`](LockBackend::withdraw), `dlock-core` never calls `acquire` for the same holder id
    ///   again.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`try_acquire`](LockBackend::try_acquire).
    async fn acquire(&self, request: &Request) -> Result<Attempt>;

    // Rule R3.
    /// Removes the queue entry or lease that the request created in the store. The call is idempotent.
    ///
    /// An earlier request for the same acquisition may reach the store after this call. Such a request must have no
    /// effect. The store must ignore such requests for at least one TTL, whether or not `withdraw` found an entry.
    /// [`try_acquire`](LockBackend::try_acquire) says what to return for a rejected id.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached. `dlock-core` repeats the call until the entry's TTL has expired.
    async fn withdraw(&self, request: &Request) -> Result<()>;

    /// Returns the state of the lock, with the fields that [`InspectFields`] declares. Expired holders and
    /// waiters are not included. Without a queue, set [`LockInfo::waiters`] to `None`, also after [`LockInfo::free`].
    ///
    /// A lock that has a holder at every moment of the call is shown as held, even if its holders change meanwhile.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached, or if the lock's data can't be decoded.
    async fn inspect(&self, key: &LockKey) -> Result<LockInfo>;

    /// Lists all locks under the key prefix `prefix` that have a holder or a waiter. The order is unspecified.
    ///
    /// - A lock that is held throughout the listing appears exactly once.
    /// - The prefix is matched literally, without wildcards.
    /// - The time that the caller spends on an item does not count towards any timeout.
    /// - If the data of a lock can't be decoded, the stream returns an error for this lock, and continues with the next
    ///   one.
    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>>;

    // Rule R3.
    /// Removes a holder or waiter from the lock, even one that is not a dlock client.
    ///
    /// - The old holder notices the loss at its next renewal, if not sooner. A delayed acquire request from this holder
    ///   must not restore the lease, even if it arrives 16 s later.
    /// - If the lock has no holder or waiter with this id, the call returns `false` and changes nothing.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool>;

    /// Whether the backend implements [`Lease::park`], [`adopt`](LockBackend::adopt) and
    /// [`prolong`](LockBackend::prolong). A *parked* lock stays in the store although no process renews it. Tickets and
    /// `at_least` need that.
    fn can_park(&self) -> bool {
        false
    }

    /// The longest time for which [`Lease::park`] can keep a lock. dlock never asks for more. The default is the
    /// longest TTL.
    fn longest_parking(&self) -> Duration {
        self.capabilities().ttl.max
    }

    /// Takes over a parked lock, with the TTL and the label of `request`. Returns `None` if the lock has ended or was
    /// adopted.
    ///
    /// - The lock is never free in between, and waiters keep their places.
    /// - The lease's token is larger than `parked.token`.
    /// - Of all requests, at most one succeeds. If that request is repeated, it returns the same lease.
    /// - After an error with [`Effect::Unknown`], `dlock-core` repeats the call or calls
    ///   [`withdraw`](LockBackend::withdraw). The lock then stays parked, or becomes free.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn adopt(&self, _request: &Request, _parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        Err(parked::cannot_park())
    }

    /// Keeps a parked lock for the TTL of `request` from now, under the same [`Parked`]. Returns `false` if the lock
    /// has ended or was adopted.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn prolong(&self, _request: &Request, _parked: &Parked) -> Result<bool> {
        Err(parked::cannot_park())
    }

    // Rule P6.
    /// Like [`prolong`](LockBackend::prolong), but a lock that has more time than the TTL of `request` keeps that time.
    /// A pipeline step that runs under a ticket calls this method, and then treats the lock as held for that TTL.
    ///
    /// - The call does not undo a `prolong` that runs at the same time.
    /// - If a request of `park`, `prolong` or `adopt` was sent before this call and arrives after it, the lock still
    ///   lasts for that TTL.
    ///
    /// The default calls `inspect` and then `prolong`. That is two steps, so replace it if your store can do both in
    /// one.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let clock = self.clock();
        let answer_by = clock.now() + request.op_timeout();
        let lock = clock.reply_by(answer_by, Effect::NotApplied, self.inspect(request.key())).await?;
        let Some(time) = parked.at_least(request.ttl(), lock, &self.capabilities())? else { return Ok(false) };
        self.prolong(&request.clone().with_ttl(time).with_op_timeout(answer_by.since(clock.now())), parked).await
    }

    /// The store's notes: short texts that never expire, in which jobs keep their history. `None` if the store does not
    /// support them.
    fn notes(&self) -> Option<&dyn NoteStore> {
        None
    }

    /// Reads the store's version, and the settings that can weaken locks, for `dlock doctor`. The call changes no lock
    /// and no setting.
    /// If the user may not read a setting, report it with [`Diagnosis::unknown`] instead of failing.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the store could not be reached.
    async fn diagnose(&self) -> Result<Diagnosis> {
        Ok(Diagnosis::default())
    }

    /// Closes connections and sessions. The call is idempotent. Before this call, `dlock-core` releases the client's
    /// leases.
    ///
    /// # Errors
    /// Fails if a session could not be closed. The session then stays open until its TTL expires.
    async fn close(&self) -> Result<()>;

    /// Returns a file descriptor for child processes to inherit. The store treats this process as alive while any
    /// process has the descriptor open. `None` if the store does not detect dead processes.
    ///
    /// `dlock run` passes the descriptor to the command that it runs.
    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
}

/// The result of an attempt to acquire a lock.
#[must_use = "dropping a lease does not release the lock; the store keeps the lease until its TTL expires"]
pub enum Attempt {
    /// The request acquired the lock.
    Acquired(Arc<dyn Lease>),
    /// Other clients hold the lock, or are ahead of this request in the queue.
    Held(LockInfo),
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acquired(lease) => f
                .debug_struct("Acquired")
                .field("holder", &lease.holder())
                .field("token", &lease.token())
                .finish_non_exhaustive(),
            Self::Held(info) => f.debug_tuple("Held").field(info).finish(),
        }
    }
}
