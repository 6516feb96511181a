//! A short backend that implements [`LockBackend`] and [`Lease`]: exclusive locks on Redis, with waiters that poll.
//! `docs/guides/add-a-store.md` walks through it. For real work, use `dlock-redis`.
//!
//! | key in Redis | value | expires |
//! |---|---|---|
//! | `lock:KEY` | the holder's id, token and label | with the lease |
//! | `ended:ID` | nothing; it rejects late requests with this holder id | after a minute or more |
//! | `token` | the last fencing token of all locks | never |
//!
//! It does not survive the loss of these keys:
//!
//! - **A restart without data** frees all locks while their holders still work, and the tokens begin again at 1.
//! - **A failover**, or a restart without `appendfsync always`, can undo the last grants and repeat their tokens.
//! - **Eviction** frees held locks when Redis is full, also with `volatile-lru`. Set `maxmemory-policy noeviction`.

mod server;

use async_trait::async_trait;
use dlock_core::backend::{
    Attempt, Capabilities, Deadline, InspectFields, Lease, LockBackend, Release, ReleaseState, Request, Wake,
    valid_until,
};
use dlock_core::{Clock, Error, FencingToken, HolderId, HolderInfo, LockInfo, LockKey, Mode, Moment, Result};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use redis::cmd;
use server::Server;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A waiter's poll interval.
const POLL: Duration = Duration::from_millis(50);
/// How long the store rejects the id of a holder that was removed. `break_lock` needs at least 16 s.
const REMEMBER: Duration = Duration::from_secs(60);

// Each script checks and changes a lock in one atomic step. Its keys are `lock:KEY`, `ended:ID` and `token`. Its
// arguments are the holder id, a time in milliseconds, and the label.

/// A repeated request finds its own id, and extends its lease. A request of another holder changes nothing.
const ACQUIRE: &str = "
    if redis.call('EXISTS', KEYS[1], KEYS[2]) == 0 then
        redis.call('HSET', KEYS[1], 'id', ARGV[1], 'token', redis.call('INCR', KEYS[3]), 'label', ARGV[3])
    end
    if redis.call('HGET', KEYS[1], 'id') == ARGV[1] then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end";
/// Returns the lock's holder, if it has one. The reply for another program's hash does not fit [`Shown`].
const SHOW: &str = "
    if redis.call('EXISTS', KEYS[1]) == 0 then return false end
    local holder = redis.call('HMGET', KEYS[1], 'id', 'token', 'label')
    return {holder[1], holder[2], holder[3], redis.call('PTTL', KEYS[1])}";
const RENEW: &str = "
    if redis.call('HGET', KEYS[1], 'id') ~= ARGV[1] then return 0 end
    return redis.call('PEXPIRE', KEYS[1], ARGV[2])";
/// `DEL` comes first, because a full Redis rejects `SET` unless the script has already written something.
const REMOVE: &str = "
    if redis.call('HGET', KEYS[1], 'id') ~= ARGV[1] then return 0 end
    redis.call('DEL', KEYS[1])
    redis.call('SET', KEYS[2], '', 'NX', 'PX', ARGV[2])
    return 1";

fn script(source: &str, key: &LockKey, holder: &HolderId, time: Duration) -> redis::Cmd {
    let keys = [format!("lock:{}", key.as_str()), format!("ended:{}", holder.as_str()), "token".to_owned()];
    cmd("EVAL").arg(source).arg(keys.len()).arg(&keys).arg(holder.as_str()).arg(millis(time)).clone()
}

fn millis(time: Duration) -> String {
    time.as_millis().to_string()
}

/// The reply of [`SHOW`].
type Shown = Option<(String, u64, String, u64)>;

fn lock_info(key: &LockKey, shown: Shown) -> LockInfo {
    let mut info = LockInfo::free(key.clone());
    info.waiters = None;
    if let Some((id, token, label, remaining)) = shown {
        let mut holder = HolderInfo::new(HolderId::from_store(id));
        holder.token = Some(FencingToken(token));
        holder.label = Some(label);
        holder.mode = Some(Mode::Exclusive);
        holder.remaining = Some(Duration::from_millis(remaining));
        info.holders.push(holder);
    }
    info
}

/// Locks in one Redis server. Pass it to `Locks::builder`.
#[derive(Clone, Debug)]
pub struct ShortBackend {
    server: Arc<Server>,
    op_timeout: Duration,
}

impl ShortBackend {
    /// Connects to a URL such as `redis://127.0.0.1:6379`. `op_timeout` applies to calls that have no other timeout.
    ///
    /// # Errors
    /// Fails if the URL or its password is wrong, or if the server does not respond in time.
    pub async fn connect(url: &str, op_timeout: Duration) -> Result<Self> {
        let backend = Self { server: Arc::new(Server::new(url)?), op_timeout };
        backend.server.send::<()>(&cmd("PING"), backend.answer_by()).await?;
        Ok(backend)
    }

    fn answer_by(&self) -> Moment {
        self.clock().now() + self.op_timeout
    }

    /// `SCAN` may return a key twice, and would mistake a prefix for a pattern.
    async fn keys(&self, prefix: &str) -> Result<BTreeSet<LockKey>> {
        let mut keys = BTreeSet::new();
        let mut cursor = 0;
        loop {
            let scan = cmd("SCAN").arg(cursor).arg(&["MATCH", "lock:*", "COUNT", "1000"]).clone();
            let (next, names): (u64, Vec<String>) = self.server.send(&scan, self.answer_by()).await?;
            let found = names.iter().filter_map(|name| LockKey::new(name.strip_prefix("lock:")?).ok());
            keys.extend(found.filter(|key| key.as_str().starts_with(prefix)));
            if next == 0 {
                return Ok(keys);
            }
            cursor = next;
        }
    }
}

#[async_trait]
impl LockBackend for ShortBackend {
    fn name(&self) -> &'static str {
        "short"
    }

    fn capabilities(&self) -> Capabilities {
        let shows = InspectFields { label: true, remaining: true, ..Capabilities::BASE.shows };
        Capabilities { wake: Wake::Poll(POLL), shows, ..Capabilities::BASE }
    }

    fn clock(&self) -> Clock {
        Clock::system()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        let key = request.key();
        let id = request.holder();
        let ttl = request.ttl().get();
        // The store may start the TTL at any moment from now on, so the deadline counts from before the request.
        let sent = self.clock().now();
        let acquire = script(&format!("{ACQUIRE}{SHOW}"), key, &id, ttl).arg(request.label()).clone();
        match self.server.send::<Shown>(&acquire, sent + request.op_timeout()).await? {
            Some((holder, token, ..)) if holder == id.as_str() => Ok(Attempt::Acquired(Arc::new(ShortLease {
                server: self.server.clone(),
                key: key.clone(),
                id,
                token: FencingToken(token),
                ttl,
                deadline: Deadline::new(valid_until(sent, ttl)),
                release: ReleaseState::default(),
            }))),
            shown => Ok(Attempt::Held(lock_info(key, shown))),
        }
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        let clock = self.clock();
        loop {
            // `cancel` does not interrupt an attempt, because the store may be granting the lock.
            let info = match self.try_acquire(request).await? {
                Attempt::Held(info) => info,
                acquired => return Ok(acquired),
            };
            if info.is_held() {
                request.report_queued(Some(info.clone()));
            } else {
                // The lock is free, so the store has rejected this id: somebody broke a grant whose reply was lost.
                request.restart_with_new_id();
            }
            if clock.timeout_at(clock.now() + POLL, request.cancel().fired()).await.is_some() {
                return Ok(Attempt::Held(info));
            }
        }
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        let answer_by = self.clock().now() + request.op_timeout();
        let id = request.holder();
        // The request to acquire the lock may still be in flight, so block its id first.
        let time = millis(request.ttl().get().max(REMEMBER));
        let refuse = cmd("SET").arg(format!("ended:{}", id.as_str())).arg("").arg("PX").arg(time).clone();
        self.server.send::<()>(&refuse, answer_by).await?;
        self.server.send(&script(REMOVE, request.key(), &id, REMEMBER), answer_by).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        let show = cmd("EVAL").arg(SHOW).arg(1).arg(format!("lock:{}", key.as_str())).clone();
        Ok(lock_info(key, self.server.send(&show, self.answer_by()).await?))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        let backend = self.clone();
        let prefix = prefix.to_owned();
        let locks = async move {
            let keys = backend.keys(&prefix).await?;
            Ok::<_, Error>(stream::iter(keys).then(move |key| {
                let backend = backend.clone();
                async move { backend.inspect(&key).await }
            }))
        };
        stream::once(locks).try_flatten().try_filter(|info| std::future::ready(info.is_held())).boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let answer_by = self.clock().now() + self.op_timeout.min(Duration::from_secs(5));
        self.server.send(&script(REMOVE, key, holder, REMEMBER), answer_by).await
    }

    async fn close(&self) -> Result<()> {
        self.server.disconnect();
        Ok(())
    }
}

#[derive(Debug)]
struct ShortLease {
    server: Arc<Server>,
    key: LockKey,
    id: HolderId,
    token: FencingToken,
    ttl: Duration,
    deadline: Deadline,
    release: ReleaseState,
}

#[async_trait]
impl Lease for ShortLease {
    fn holder(&self) -> HolderId {
        self.id.clone()
    }

    fn token(&self) -> FencingToken {
        self.token
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        Some(self.token)
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn deadline(&self) -> &Deadline {
        &self.deadline
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        let clock = Clock::system();
        let sent = clock.now();
        let is_held = self.server.send_for_holder(&script(RENEW, &self.key, &self.id, self.ttl), answer_by).await?;
        if is_held && self.deadline.extend(clock.now(), valid_until(sent, self.ttl)) {
            return Ok(());
        }
        // A lease that the holder's own release has removed is not lost.
        if !is_held && self.release.is_held() {
            self.deadline.mark_gone(clock.now());
        }
        Err(self.deadline.error())
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        let remove = script(REMOVE, &self.key, &self.id, REMEMBER);
        self.release.release(&self.deadline, &Clock::system(), self.server.send_for_holder(&remove, answer_by)).await
    }
}
