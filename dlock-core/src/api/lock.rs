//! [`Lock`]: one key and the settings for locking it.

use super::acquire::{self, Acquire, TryAcquire};
use super::guard::{Held, LockGuard};
use super::options::LockOptions;
use crate::types::label;
use crate::{Mode, Result};
use std::num::NonZeroU32;
use std::time::Duration;

/// One key and the settings for locking it.
///
/// Create a `Lock` with [`Locks::lock`](crate::Locks::lock), change its settings, and use it as often as you like. An
/// invalid key or setting is reported when you acquire the lock.
///
/// | to … | call |
/// |---|---|
/// | wait for the lock, and run work that can fail | [`run_fallible`](Lock::run_fallible) |
/// | do the same with work that can't fail | [`run`](Lock::run) |
/// | skip the work while another caller holds the lock | [`try_run_fallible`](Lock::try_run_fallible) or [`try_run`](Lock::try_run) |
/// | get a guard, and watch for a loss yourself | `.await`, [`acquire`](Lock::acquire) or [`try_acquire`](Lock::try_acquire) |
/// | do the work only once, however many replicas call | [`Locks::job`](crate::Locks::job), and no `Lock` |
/// | limit the wait | [`wait_at_most`](Lock::wait_at_most) |
/// | allow several holders | [`permits`](Lock::permits) or [`shared`](Lock::shared) |
#[derive(Clone, Debug)]
#[must_use = "a `Lock` does nothing until you acquire it"]
pub struct Lock(pub(crate) LockOptions);

impl Lock {
    /// Makes this a shared lock. Many callers can hold a shared lock at the same time, but never together with an
    /// exclusive holder.
    ///
    /// All stores except Redis, etcd, ZooKeeper and Consul keep at most 512 holders of one lock. One more gets
    /// [`Unsupported`](crate::ErrorKind::Unsupported). In those stores, a busy key can also starve a distant client:
    /// see "Busy keys" in the guide on limiting concurrency.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let reader = locks.lock("report").shared().acquire().await?;
    /// let other_reader = locks.lock("report").shared().acquire().await?;
    /// assert!(locks.lock("report").try_acquire().await?.is_none()); // a writer waits for both
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "rwlock")]
    pub fn shared(mut self) -> Self {
        self.0.mode = Some(Mode::Shared);
        self
    }

    /// Makes this a permit lock, which at most `limit` callers can hold at the same time. The store's limit for
    /// [`shared`](Lock::shared) holders also applies to permits.
    ///
    /// You can change the number while the key is busy. The smallest limit among the holders and the caller applies. So
    /// a lower number takes effect immediately, and a higher one when the last holder with the old number has left.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let encoder = locks.lock("encoders").permits(2);
    /// let first = encoder.acquire().await?;
    /// let second = encoder.acquire().await?;
    /// assert!(encoder.try_acquire().await?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permits(mut self, limit: u32) -> Self {
        self.0.mode = NonZeroU32::new(limit).map(|limit| Mode::Permit { limit });
        self
    }

    /// Sets the TTL: how long the store keeps the lock without a renewal. If the holder crashes, other clients wait
    /// until the TTL has expired. The client renews the lock while it is held, even if the holder hangs. To limit the
    /// hold, as the expiry of other libraries does, use [`max_hold`](Lock::max_hold).
    ///
    /// The TTL can be anywhere from 10 ms to 24 h. Some stores round it up. The default is the client's TTL: see
    /// [`LocksBuilder::ttl`](crate::LocksBuilder::ttl).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # use std::time::Duration;
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let guard = locks.lock("invoices/42").ttl(Duration::from_secs(10)).acquire().await?;
    /// assert_eq!(guard.ttl(), Duration::from_secs(10));
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl = Some(ttl);
        self
    }

    /// Sets the human-readable label that `inspect` shows for the lock. The default is the client's label. Labels
    /// longer than [`Request::MAX_LABEL_BYTES`](crate::Request::MAX_LABEL_BYTES) are cut, and end in `…`. dlock
    /// marks holders with `[finished]`, `[ticket]` and `[scope …]`, so it puts a backslash in front of such words
    /// in your label.
    ///
    /// Tasks of one client that wait for the same lock share one entry in the store, which has the label of the first
    /// task.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.0.label = Some(label::escape(label.into()).into());
        self
    }

    /// Names the kind of this lock. Its metrics get the label `group` with this name. The name is a constant, so that
    /// the number of series stays small.
    ///
    /// The client also learns how long each kind of lock is usually held, and warns once about a lock that is held ten
    /// times longer. Without a group, locks are of one kind if their keys have the same
    /// [pattern](crate::LockKey::pattern). The warning needs eight earlier releases and a hold time of at least a
    /// second, and never concerns a leader. A client remembers up to 1,024 kinds.
    ///
    /// Tasks pass a lock to each other only within a group, so give each key one group.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let guard = locks.lock("users/alice").group("users").acquire().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn group(mut self, name: &'static str) -> Self {
        self.0.client.register_group(name);
        self.0.group = Some(name);
        self
    }

    /// Sets the wait timeout: how long [`acquire`](Lock::acquire) waits while others hold the lock. By default, it
    /// waits indefinitely. [`try_acquire`](Lock::try_acquire) and [`try_run`](Lock::try_run) never wait for a holder,
    /// and ignore this setting.
    ///
    /// A timeout of zero means a single attempt, which may take up to `op_timeout`. With any other timeout, the store
    /// has at least 250 ms for its first response, so that high latency is not mistaken for an outage.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # use std::time::Duration;
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let _held = locks.lock("invoices/42").label("worker 7").acquire().await?;
    /// let lock = locks.lock("invoices/42").wait_at_most(Duration::from_millis(10));
    /// let error = lock.acquire().await.unwrap_err();
    /// assert_eq!(error.kind(), dlocks::ErrorKind::TimedOut);
    /// assert!(error.to_string().contains("worker 7"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn wait_at_most(mut self, limit: Duration) -> Self {
        self.0.wait_at_most = Some(limit);
        self
    }

    /// Sets how long before the lease's deadline the lock is treated as lost. This gives the holder time to stop. The
    /// margin can be at most a third of the TTL.
    pub fn margin(mut self, margin: Duration) -> Self {
        self.0.margin = margin;
        self
    }

    /// Limits how long the lock is held. After that time, the lock is lost with the cause
    /// [`MaxHold`](crate::LostCause::MaxHold), and the client no longer renews it. Other clients can get the lock
    /// when the guard is dropped, or after one TTL at the latest, so also set a short [`ttl`](Lock::ttl). The holder
    /// can [extend](Held::extend_max_hold) the limit.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # use std::time::Duration;
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let guard = locks.lock("invoices/42").max_hold(Duration::from_millis(10)).acquire().await?;
    /// assert_eq!(guard.lost().await, dlocks::LostCause::MaxHold);
    /// # Ok(())
    /// # }
    /// ```
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.0.max_hold = Some(limit);
        self
    }

    /// Keeps the lock for at least this long after it was acquired, even if it is released earlier. Machines whose
    /// timers differ by less than that then run a short job only once.
    ///
    /// The store keeps the lock, so the process may [exit](crate::Locks#shutdown) once the guard is released or
    /// dropped. If the process dies before, the lock ends after its TTL. A job that is dropped halfway also counts as
    /// finished. A job that has failed can call [`Held::cancel_at_least`]. A [`Job`](crate::Job) records its outcome
    /// instead, and needs no guessed time.
    ///
    /// Only a lock that is still held at its release is kept. After a loss, including the end of
    /// [`max_hold`](Self::max_hold), the release frees the lock immediately. For example, with an `at_least` of 60 s
    /// and a `max_hold` of 1 s, another machine can repeat a job that overruns as soon as its guard is dropped.
    ///
    /// The next holder may follow late: by the store's usual delay after a TTL, and by up to five seconds if it was
    /// already waiting during a short job. On etcd and Consul, the clients' wall clocks decide when the time is
    /// over, so a clock that is ahead ends it early. Consul with `consul_lock=true` does not support this setting.
    ///
    /// If the store is unreachable when the job ends, the client keeps trying until the lease ends. It then logs a
    /// warning, and `release` fails. [`run`](Lock::run) still returns the job's output.
    ///
    /// The lock must be exclusive, and the time at most a day. ZooKeeper, and Consul with `consul_lock=true`, return
    /// [`Unsupported`](crate::ErrorKind::Unsupported).
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// // At most one alert in five minutes, however many replicas notice the problem.
    /// let alerts = locks.lock("alerts/disk-full").at_least(std::time::Duration::from_secs(300));
    /// assert!(alerts.try_run_fallible(send_alert).await?.is_some());
    /// assert!(alerts.try_run_fallible(send_alert).await?.is_none());
    /// # Ok(())
    /// # }
    /// # async fn send_alert(_: dlocks::Held) -> dlocks::Result<()> { Ok(()) }
    /// ```
    pub fn at_least(mut self, time: Duration) -> Self {
        self.0.at_least = Some(time);
        self
    }

    /// The TTL that the client requests: the configured TTL, rounded up to a value that the store supports. The store
    /// may grant a longer TTL, which [`Held::ttl`] returns.
    ///
    /// # Errors
    /// Fails if the key or a setting is invalid, or if the store does not support a setting.
    pub fn requested_ttl(&self) -> Result<Duration> {
        self.0.queue_settings().map(|settings| settings.ttl.get())
    }

    /// Waits for the lock.
    ///
    /// If the lock is granted but the future is not polled for a second, the client releases the lock, so that others
    /// can use it. At the next poll, the call starts waiting again.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let guard = locks.lock("invoices/42").acquire().await?;
    /// // Only this task works on the invoice now. The client renews the lock.
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock and no queue entry behind. Requests in flight are completed in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// - [`TimedOut`](crate::ErrorKind::TimedOut): the call did not get the lock within
    ///   [`wait_at_most`](Lock::wait_at_most). [`Error::lock_info`](crate::Error::lock_info) shows who holds the lock.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable): the store has failed for `op_timeout`. If the store does not
    ///   respond at all, the call takes twice that time, because it tries once more. If the call already has an entry
    ///   in the store's queue, the timeout is [`LocksBuilder::outage`](crate::LocksBuilder::outage) instead.
    /// - [`InvalidKey`](crate::ErrorKind::InvalidKey), [`InvalidConfig`](crate::ErrorKind::InvalidConfig) and
    ///   [`Unsupported`](crate::ErrorKind::Unsupported): the key or a setting is invalid, or the store does not support
    ///   a setting.
    /// - [`Unauthorized`](crate::ErrorKind::Unauthorized): the store has rejected the call. If it has served this
    ///   client before, the call first tries again for three seconds.
    /// - [`Corrupt`](crate::ErrorKind::Corrupt) and [`Closed`](crate::ErrorKind::Closed): see
    ///   [`ErrorKind`](crate::ErrorKind).
    pub fn acquire(&self) -> Acquire {
        acquire::acquire(&self.0)
    }

    /// Acquires the lock if it is currently free, and returns `None` otherwise.
    ///
    /// The call never waits for a holder, even with [`wait_at_most`](Lock::wait_at_most). To wait for a limited time,
    /// as with Redisson's `tryLock(waitTime)`, call [`acquire`](Lock::acquire) and handle `TimedOut`.
    ///
    /// If the lock is busy while this client is still releasing it, as just after a guard was dropped, the call waits
    /// for that release and asks once more, all within one `op_timeout`. If the release fails or hangs, the result is
    /// `None`. The same applies after a cancelled call for this key.
    ///
    /// **This does not make work happen once.** A replica that calls just after the release gets the lock too. For
    /// scheduled work, use a [job](crate::Locks::job).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// if let Some(guard) = locks.lock("invoices/42").try_acquire().await? {
    ///     println!("adding a line to the invoice");
    ///     guard.release().await?;
    /// } else {
    ///     println!("somebody else is editing the invoice; try again later");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A client limits its concurrent requests. In a burst or an overload, the call is queued locally for as long as
    /// the store responds to other calls. So in a request handler, put a timeout around it:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let limit = std::time::Duration::from_secs(1);
    /// if let Some(guard) = tokio::time::timeout(limit, locks.lock("invoices/42").try_acquire()).await?? {
    ///     guard.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// Cancel-safe: a dropped future leaves no lock behind, and sends no further request. The clean-up runs in the
    /// [background](crate::Locks#shutdown). If a future is kept but no longer polled, its lock blocks other callers for
    /// one TTL (at least a second). The client then releases the lock, and the next poll asks again.
    ///
    /// # Errors
    /// The same errors as [`acquire`](Lock::acquire), except `TimedOut`. If the store does not respond, the call fails
    /// after one `op_timeout`.
    pub fn try_acquire(&self) -> TryAcquire {
        acquire::try_acquire(&self.0)
    }

    /// Waits for the lock, runs `body` while the lock is held, and releases the lock. If the lock is lost, `body` is
    /// dropped. If `body` panics, the panic continues after the release.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let total = locks.lock("invoices/42").run(async |held| add_up(held.token()).await).await?;
    /// assert_eq!(total, 7);
    /// # Ok(())
    /// # }
    /// # async fn add_up(_: dlock_core::FencingToken) -> u32 { 7 }
    /// ```
    ///
    /// If `body` is cancelled or panics, the lock stays for the threads and tasks that have its `held`. Any return
    /// releases the lock at once, even that of an error. So if `body` starts such work, use
    /// [`run_fallible`](Lock::run_fallible).
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well. The lock is released in the
    /// [background](crate::Locks#shutdown) as soon as no work has `held`.
    ///
    /// # Errors
    /// The same errors as [`acquire`](Lock::acquire), and [`LeaseLost`](crate::ErrorKind::LeaseLost) if the lock was
    /// lost before `body` finished. After a `LeaseLost` error, `body` may have done only part of its work. A lease
    /// that expires after the end of `body` does not count as lost.
    pub fn run<F, Fut, T>(&self, body: F) -> impl Future<Output = Result<T>> + use<F, Fut, T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.acquire();
        async move { acquire.await?.run(body).await?.unless_lost() }
    }

    /// Like [`run`](Lock::run), but returns `None` without running `body` if others hold the lock. For a body that can
    /// fail, use [`try_run_fallible`](Lock::try_run_fallible): an error inside the `Option` is easy to miss.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let added = locks.lock("invoices/42").try_run(async |_held| add_line().await).await?;
    /// if added.is_none() {
    ///     println!("somebody else is editing the invoice; try again later");
    /// }
    /// # Ok(())
    /// # }
    /// # async fn add_line() {}
    /// ```
    ///
    /// **This does not make work happen once.** A replica that calls just after the release runs `body` again. If a
    /// scheduler calls you on every replica, use a [job](crate::Locks::job), which remembers its success:
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// let every_night = std::time::Duration::from_secs(24 * 3_600); // from midnight to midnight, in UTC
    /// let _outcome = locks.job("report").once_per(every_night).run(send_report).await?;
    /// # Ok(())
    /// # }
    /// # async fn send_report(_: dlocks::Held) -> dlocks::Result<()> { Ok(()) }
    /// ```
    ///
    /// In an overload, the call waits in the client, as [`try_acquire`](Lock::try_acquire) does. A timeout around this
    /// call can also end during `body` or after it, so prefer one around `try_acquire`.
    ///
    /// # Cancel safety
    /// If the future is dropped, `body` is dropped as well, and the lock is released in the
    /// [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`run`](Lock::run), except `TimedOut`.
    pub fn try_run<F, Fut, T>(&self, body: F) -> impl Future<Output = Result<Option<T>>> + use<F, Fut, T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let acquire = self.try_acquire();
        async move {
            let Some(guard) = acquire.await? else { return Ok(None) };
            guard.run(body).await?.unless_lost().map(Some)
        }
    }
}

/// Awaiting this value is short for [`acquire`](Lock::acquire).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
/// let guard = locks.lock("a").await?;
/// assert!(locks.lock("a").try_acquire().await?.is_none());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
impl IntoFuture for Lock {
    type Output = Result<LockGuard>;
    type IntoFuture = Acquire;

    fn into_future(self) -> Self::IntoFuture {
        self.acquire()
    }
}
