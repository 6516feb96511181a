//! [`RedisBackend`]: grants, inspects and breaks locks through the Lua script.

use crate::connection::Connection;
use crate::lease::RedisLease;
use crate::listing::Lister;
use crate::listing::catalog::Catalog;
use crate::notes::Notes;
use crate::protocol::call::{Call, IfHeld, Operation, Renewer};
use crate::protocol::reply::Answer;
use crate::sweeper::Sweeper;
use crate::topology::releases::Released;
use async_trait::async_trait;
use dlock_core::backend::{
    Attempt, Capabilities, InspectFields, Lease, LockBackend, NoteStore, Parked, Request, TokenSurvives, TtlRange, Wake,
};
use dlock_core::{Clock, Diagnosis, HolderId, LockInfo, LockKey, LocksBuilder, Moment, Result, Ttl};
use futures_core::stream::BoxStream;
use redis::Value;
use std::sync::Arc;
use std::time::Duration;

/// A client for locks in a Redis server or cluster. Clones share the same connections.
///
/// # Rare failures
///
/// | event | result |
/// |---|---|
/// | A Sentinel of another deployment gets the address of one of yours. | A running client warns, and ignores it. A new client follows the deployment with most of the URL's Sentinels that respond, and fails to connect if there is a tie. It also fails if most of the URL's Sentinels are silent, and unknown to those that respond. If that holds for exactly half of them, it may only warn, so list three. |
/// | A replica takes over. | A client that notices this repeats its recent releases on the new primary, at least the 1,024 with the longest hold times. |
/// | Too few replicas confirm a write within a fifth of `op_timeout`. | With `wait_replicas`, the client undoes the grant or keeps the old deadline. It then retries, or reports `Unavailable`. |
/// | The Sentinels or the other primaries don't hear a primary that lacks a replica. | Without `wait_replicas`, the client does the same after another two fifths of `op_timeout`. |
/// | Someone deletes the key of a held lock that has a copy. | The next request restores it, as after an eviction. Use `dlock break`. |
/// | A holder reaches a server that has restarted without its data. | The holder reports its lock as lost. It still sends a release when it gives up its guard, because a replica with the lock may take over. |
/// | A cluster moves a lock's slot. | Holders keep renewing. Other calls for this lock wait until the slot has moved, for up to `op_timeout`. |
/// | Valkey 9.1.0 runs `CLUSTER MIGRATESLOTS` while a second database has keys. | The server loses writes, also those of a plain `INCR`, so two clients may hold a lock. Move the slots with `CLUSTER SETSLOT` and `MIGRATE` instead. |
/// | A gateway drops an idle connection. | The next call or renewal opens a new one. The client checks a connection that was silent for a second before it uses it. For a minute after each call, it checks in the background (`HELLO`, every 0.8 s), so that calls don't wait for this. While it holds a lock, it checks once a second. |
///
/// # Keys
///
/// The lock called `name` is stored under the key `name`. When needed, it also has these keys, where `⇥` is a tab:
///
/// | key | content |
/// |---|---|
/// | `{name}⇥fence` | The last token. It stays for five seconds after a release, and after the server's clock has passed the token. |
/// | `{name}⇥queue`, `{name}⇥waiters` | the order and the settings of the waiters |
/// | `{name}⇥withdrawn` | the ids of cancelled requests, of renewals of tickets, and a mark of their last step, so that a late request does no harm |
/// | `{name}⇥copy` | The lock's value and expiry, on a server that may evict keys with a TTL. While it exists, neither this key nor the fence key has a TTL. For a ticket, it has only the expiry, and the key `name` has no TTL instead. |
///
/// The braces are a hash tag, which keeps the keys of a lock in one slot of a cluster. If the name contains a `}`,
/// these keys begin with `name⇥⇥`. If such a name has no hash tag of its own, a cluster with several shards gets a
/// computed tag in front of these keys.
///
/// A value that begins with `~v`, a number and `|` belongs to a newer version of dlock. The client reports
/// `Unsupported`, and keeps the value.
///
/// Stored metadata, such as the history of a job, is the string key `name⇥note` with the value `note|` and its text. It
/// has no TTL.
///
/// The first client after a start or a promotion loads three scripts that do nothing. With `SCRIPT EXISTS`, later
/// clients learn from them when the [pause](crate#the-pause) ends. After `SCRIPT FLUSH`, the pause may begin again.
///
/// A release grants the lock to the first waiter and notifies it, and the waiter confirms the grant. So the lock is
/// idle for two round trips.
///
/// # Listing
///
/// A listing reads the beginning of each string under the prefix. With `CLIENT NO-TOUCH` (Redis 7.2, Valkey), this does
/// not change the order of eviction. Otherwise, the client logs a warning, and reads only keys that could be locks:
/// those that expire within two days and, before Redis 7.2, have more than 44 bytes.
///
/// `dlock exporter` spreads its scan over time, and measures its cost with `TIME`.
///
/// # Other clients' values
///
/// `dlock show` shows the lock of another client, but `dlock ls` lists it only while a dlock client waits. Its holder
/// id is `other-` and a hash of the value, because the value may be secret.
///
/// A value without an expiry has `HolderInfo::is_foreign_data`. `dlock break` deletes any other client's value only
/// with `--force`, because it can't tell data from a lock.
#[derive(Clone, Debug)]
pub struct RedisBackend {
    connection: Arc<Connection>,
    lister: Lister,
    notes: Notes,
    /// `None` for a client that only looks.
    sweeper: Option<Arc<Sweeper>>,
}

// The trait objects for TLS hide that a caller's panic leaves the connection usable.
impl std::panic::UnwindSafe for RedisBackend {}
impl std::panic::RefUnwindSafe for RedisBackend {}

/// A waiter repeats its request at least this often, so that its queue entry does not expire (rule E5).
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// How often a waiter retries while a non-dlock client holds the lock. Non-dlock clients do not notify waiters.
const ASK_AGAIN_FOREIGN: Duration = Duration::from_secs(1);
/// The same for the first waiter, which competes with redis-py's waiters, and so polls as often as they do by default.
const ASK_AGAIN_FOREIGN_FIRST: Duration = Duration::from_millis(100);
/// Stands for the unknown age of a queue entry that the client removes.
const USUAL_WAIT: Duration = Duration::from_millis(100);
const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

impl RedisBackend {
    /// What this backend supports.
    pub const CAPABILITIES: Capabilities = Capabilities {
        shared: true,
        permits: true,
        fifo: true,
        wake: Wake::Event,
        ttl: TtlRange { min: Duration::from_millis(50), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
        lateness: Duration::from_millis(100),
        token_survives: TokenSurvives { restart: true, data_loss: true },
        fence_floor: true,
        shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
        ..Capabilities::BASE
    };

    pub(crate) fn new(connection: Connection, catalog: Option<Arc<Catalog>>, prefix: String) -> Self {
        let connection = Arc::new(connection);
        let lister = Lister { connection: connection.clone(), catalog };
        let sweeper = (!connection.context.is_read_only).then(|| Arc::new(Sweeper::start(&connection, prefix)));
        Self { notes: Notes { connection: connection.clone(), lister: lister.clone() }, connection, lister, sweeper }
    }

    /// Also returns a moment before the request was sent.
    async fn ask(&self, request: &Request, if_held: IfHeld, answer_by: Moment) -> Result<(Answer, Moment)> {
        let operation = Operation::Acquire { request: request.clone(), if_held };
        let call = Call::new(request.key(), request.holder(), operation);
        let (reply, sent) = self.connection.call_for_lease(call, answer_by).await?;
        Ok((Answer::read(request.key(), &reply)?, sent))
    }

    async fn keep_parked(&self, request: &Request, parked: &Parked, by: Renewer) -> Result<bool> {
        let operation = Operation::Renew { ttl: request.ttl().get(), by };
        let call = Call::new(request.key(), parked.holder.clone(), operation);
        Ok(self.connection.call(call, self.clock().now() + request.op_timeout()).await? != Value::Nil)
    }

    /// Removes the queue entry or the lease of a request.
    async fn remove(&self, request: &Request, ignore_for: Duration) -> Result<()> {
        let now = self.clock().now();
        let until = now + request.ttl().get();
        let released = Released { key: request.key().clone(), id: request.holder(), age: USUAL_WAIT, until };
        self.connection.release(released, ignore_for, now + request.op_timeout()).await.map(drop)
    }
}

/// How long a waiter waits for a notification before it repeats its request (rule D4).
fn pause(request: &Request, lock: &LockInfo, in_front_expires_in: Option<Duration>) -> Duration {
    // A holder without a token is a non-dlock client.
    let is_foreign = lock.holders.iter().any(|holder| holder.token.is_none());
    let interval = match (is_foreign, in_front_expires_in) {
        (false, _) => ASK_AGAIN,
        (true, None) => ASK_AGAIN_FOREIGN_FIRST,
        (true, Some(_)) => ASK_AGAIN_FOREIGN,
    };
    let longest = (request.ttl().get() / 3).min(interval);
    // The lock may become free when a lease or a queue entry in front of this waiter expires.
    let expiries = lock.holders.iter().filter_map(|holder| holder.remaining).chain(in_front_expires_in);
    expiries.map(|left| left + Duration::from_millis(2)).fold(longest, Duration::min)
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for RedisBackend {
    fn name(&self) -> &'static str {
        "redis"
    }

    fn capabilities(&self) -> Capabilities {
        Self::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.connection.clock().clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        let answer_by = self.clock().now() + request.op_timeout();
        loop {
            let (answer, sent) = self.ask(request, IfHeld::Return, answer_by).await?;
            return match answer {
                Answer::Granted { token, last_token } => {
                    Ok(Attempt::Acquired(RedisLease::new(self.connection.clone(), request, sent, token, last_token)))
                }
                Answer::Held(lock) | Answer::Waiting(lock, _) => Ok(Attempt::Held(lock)),
                Answer::Disagrees(other) => Err(request.mode_conflict(other)),
                // An earlier request with this id got the lock, but the lock was forcibly released before the reply
                // arrived.
                Answer::Gone => {
                    request.restart_with_new_id();
                    continue;
                }
            };
        }
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let clock = self.clock();
        let mut if_held = if request.was_queued() { IfHeld::Stay } else { IfHeld::Queue };
        let mut subscription = self.connection.context.waiters.subscribe(request.holder());
        let mut last_seen = None;
        let mut polls = dlock_core::backend::backoff();
        // Ask the server at least once, even if the caller has already given up.
        while !(request.cancel().is_fired() && (last_seen.is_some() || request.was_queued())) {
            let (answer, sent) = self.ask(request, if_held, clock.now() + request.op_timeout()).await?;
            let (lock, pause) = match answer {
                Answer::Granted { token, last_token } => {
                    let lease = RedisLease::new(self.connection.clone(), request, sent, token, last_token);
                    return Ok(Attempt::Acquired(lease));
                }
                Answer::Disagrees(other) => return Err(request.mode_conflict(other)),
                Answer::Gone => {
                    subscription = self.connection.context.waiters.subscribe(request.restart_with_new_id());
                    if_held = IfHeld::Queue;
                    continue;
                }
                // The queue is full.
                Answer::Held(lock) => {
                    if_held = IfHeld::Queue;
                    (lock, polls.next().unwrap_or_default())
                }
                Answer::Waiting(lock, in_front_expires_in) => {
                    if_held = IfHeld::Stay;
                    let mut pause = pause(request, &lock, in_front_expires_in);
                    if self.connection.context.unsubscribed.is_any() {
                        pause = pause.min(polls.next().unwrap_or_default());
                    }
                    (lock, pause)
                }
            };
            request.report_queued(Some(lock.clone()));
            last_seen = Some(lock);
            tokio::select! {
                biased;
                () = request.cancel().fired() => {}
                // The next request confirms the grant, and extends the lease to the full TTL (rule D4).
                () = subscription.notified() => {}
                () = clock.sleep(pause) => {}
            }
        }
        self.remove(request, Duration::ZERO).await?;
        Ok(Attempt::Held(last_seen.unwrap_or_else(|| LockInfo::free(request.key().clone()))))
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.remove(request, request.ttl().get()).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        crate::listing::inspect(&self.connection, key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.lister.locks(prefix)
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        crate::diagnosis::diagnose(&self.connection).await
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let answer_by = self.clock().now() + LocksBuilder::OP_TIMEOUT;
        // The holder's TTL is unknown here, so use the default TTL. The server rejects late `acquire` requests for that
        // long.
        let operation = Operation::Remove { ignore_for: Ttl::DEFAULT.get() };
        // A failover does not repeat this call, because another program may use its id again.
        Ok(self.connection.call(Call::new(key, holder.clone(), operation), answer_by).await? != Value::Nil)
    }

    fn can_park(&self) -> bool {
        true
    }

    fn longest_parking(&self) -> Duration {
        TEN_YEARS
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(&self.notes)
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let lease = RedisLease::transfer(&self.connection, &parked.holder, Duration::ZERO, request).await?;
        Ok(lease.map(|lease| lease as _))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.keep_parked(request, parked, Renewer::Request(request.holder())).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.keep_parked(request, parked, Renewer::Step).await
    }

    async fn close(&self) -> Result<()> {
        if let Some(sweeper) = &self.sweeper {
            sweeper.stop().await;
        }
        self.connection.finish_releases().await;
        self.connection.close();
        Ok(())
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::{FencingToken, HolderId, HolderInfo};

    #[test]
    fn only_the_first_waiter_behind_another_library_polls_often() {
        let key = LockKey::new("k").unwrap();
        let request = Request::new(key.clone());
        let in_front = Some(Duration::from_secs(15));
        for (token, in_front, millis) in [
            (None, None, 100),
            (None, in_front, 1_000),
            (Some(FencingToken(1)), None, 5_000),
            (Some(FencingToken(1)), in_front, 5_000),
        ] {
            let mut holder = HolderInfo::new(HolderId::random());
            holder.token = token;
            let mut lock = LockInfo::free(key.clone());
            lock.holders.push(holder);
            assert_eq!(pause(&request, &lock, in_front), Duration::from_millis(millis), "{token:?}, {in_front:?}");
        }
    }
}
