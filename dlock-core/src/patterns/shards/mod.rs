//! [`Shards`]: numbered parts of some work, which the living replicas share.
//!
//! Each replica announces itself among the [`members`], and computes the same [`plan`] from them. The plan only says
//! for which shards a [`replica`] campaigns. Each shard is an election, which prevents a second owner even while two
//! replicas have different plans.

pub(crate) mod fleet;
mod labels;
mod members;
mod plan;
mod replica;
mod spawned;
mod start;
mod work;

pub use spawned::SpawnedShards;

use super::background::Task;
use crate::types::label;
use crate::{Election, Error, ErrorKind, Held, Locks, Request, Result};
use futures_util::FutureExt;
use replica::Replica;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use work::ShardWork;

/// How often a replica reads the members.
const POLL: Duration = Duration::from_secs(1);

/// What follows the user's key in the key of the members' lock, and in that of a shard.
const MEMBERS: &str = "/dlock-members";
const SHARD: &str = "/dlock-shard-";

impl Locks {
    /// Returns `count` shards, numbered from 0, which the living replicas share evenly. Each shard has one owner at a
    /// time. Use shards for the partitions of a stream or a table.
    ///
    /// ```
    /// # use dlock_core as dlocks;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), dlock_core::Error> {
    /// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
    /// async fn consume(shard: usize, held: dlocks::Held) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    ///     while !held.is_resigning() {
    ///         held.check()?; // is_resigning does not report a lost lock
    ///         process_batch(shard, held.token()).await?;
    ///     }
    ///     Ok(())
    /// }
    /// let mut shards = locks.shards("orders", 64).spawn_fallible("replica-a", consume);
    /// println!("this replica owns {:?}", shards.changed().await?);
    /// // At shutdown:
    /// shards.resign_within(std::time::Duration::from_secs(20)).await?;
    /// # Ok(())
    /// # }
    /// # async fn process_batch(_: usize, _: dlocks::FencingToken) -> std::io::Result<()> {
    /// #     Ok(tokio::task::yield_now().await)
    /// # }
    /// ```
    ///
    /// Replicas may disagree about `count`, as during a deployment. Each shard then has an owner among the replicas
    /// that know it. But if you map your own keys to shards, as with `hash % count`, a new `count` puts one key into
    /// two shards. So stop all replicas before you change such a mapping.
    #[doc(alias = "partitions")]
    pub fn shards(&self, key: impl Into<String>, count: usize) -> Shards {
        Shards { election: self.election(key), count, move_within: Shards::MOVE_WITHIN }
    }
}

/// The settings of shards: see [`Locks::shards`].
#[derive(Clone, Debug)]
#[must_use = "`Shards` do nothing until you spawn them"]
#[non_exhaustive]
pub struct Shards {
    /// Has the user's key, and the settings of each shard.
    election: Election,
    count: usize,
    move_within: Duration,
}

impl Shards {
    /// The largest number of shards.
    pub const MAX_COUNT: usize = 4_096;
    /// The default of [`Shards::move_within`]: 30 seconds.
    pub const MOVE_WITHIN: Duration = Duration::from_secs(30);

    /// Sets how long the other replicas wait after one has crashed: see [`Lock::ttl`](crate::Lock::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.election = self.election.ttl(ttl);
        self
    }

    /// Sets how long before its lease ends a shard's work is stopped: see [`Lock::margin`](crate::Lock::margin).
    pub fn margin(mut self, margin: Duration) -> Self {
        self.election = self.election.margin(margin);
        self
    }

    /// Treats a shard's work as failed after this time, so that stuck work does not keep its shard indefinitely. Work
    /// that makes progress calls [`Held::extend_max_hold`], or returns.
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.election = self.election.max_hold(limit);
        self
    }

    /// Sets how long the work may take to finish its batch when its shard moves to another replica. The work learns of
    /// the move from [`Held::is_resigning`], and is dropped after `limit`. The default is 30 s.
    pub fn move_within(mut self, limit: Duration) -> Self {
        self.move_within = limit;
        self
    }

    /// Like [`spawn_fallible`](Self::spawn_fallible), for work that returns no error.
    pub fn spawn<F, Fut>(&self, name: impl Into<String>, mut work: F) -> SpawnedShards
    where
        F: FnMut(usize, Held) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.spawn_fallible(name, move |shard, held| work(shard, held).map(Ok::<(), Infallible>))
    }

    /// Joins the replicas, and calls `work` with the number and the lock of each shard that this replica owns. `name`
    /// is what `dlock shards` shows as the owner.
    ///
    /// Give each replica a name of its own that outlasts a restart, such as its host's. A replica that may be the
    /// successor of a crashed one joins up to a TTL later, so that a crash loop does not collect shards. That wait also
    /// applies if a living replica has the same name.
    ///
    /// Each shard has its own task, on the same runtime as the work of [`Election::spawn`], so `work` must not block.
    /// If that runtime is blocked for longer than both the TTL and `max_hold`, the replica loses its share.
    ///
    /// | when the work | the replica |
    /// |---|---|
    /// | returns `Ok` | keeps the shard, and calls `work` again, at most twice a second |
    /// | loses its lock | drops the work, and campaigns for the shard again |
    /// | fails, panics or reaches `max_hold` | logs a warning, and tries again, as [`Election::spawn_fallible`] does |
    /// | has failed three times in a row | leaves the shard to the other replicas for 30 s |
    ///
    /// Each further failure doubles those 30 s, up to five minutes. Failures count as in a row unless the work has
    /// returned `Ok` in between, or has run for five minutes. If no other replica can take the shard, this one keeps
    /// trying. About 35 s after such a shard works again, the replica takes back all that it has left to others.
    ///
    /// The replica retries through outages. It leaves with a warning if its first request fails in a way that ends an
    /// [election's candidate](Election::spawn), or if a setting is invalid. [`SpawnedShards::changed`] and
    /// [`SpawnedShards::resign`] then return the error. A count outside of 1 to 4,096, or a name of more than
    /// [`Request::MAX_LABEL_BYTES`] bytes, is [`InvalidConfig`](ErrorKind::InvalidConfig).
    pub fn spawn_fallible<F, Fut, E>(&self, name: impl Into<String>, work: F) -> SpawnedShards
    where
        F: FnMut(usize, Held) -> Fut + Send + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + 'static,
    {
        let locks = &self.election.locks;
        let (work, owned) = ShardWork::new(work, self.election.lock.0.max_hold);
        let this = self.clone();
        let name = name.into();
        let has_resigned = Arc::<AtomicBool>::default();
        let was_asked = has_resigned.clone();
        let task = Task::spawn(locks, locks.0.key(&self.members_key()).ok(), false, |control| async move {
            // The work must outlive the log line, because Python stops the replica as soon as the work is dropped.
            let ended = match this.check(&name) {
                Ok(()) => Replica::new(&this, &name, &work, &control).serve().await,
                Err(error) => Err(error),
            };
            let key = this.key();
            match &ended {
                Err(error) if error.kind() != ErrorKind::Closed => {
                    tracing::warn!(key, error = %error.chain(), "the replica has left the shards");
                }
                Ok(()) if !was_asked.load(Ordering::SeqCst) => tracing::warn!(
                    key,
                    "the replica has left the shards, because its handle was dropped; keep the result of spawn, and \
                     call resign_within at shutdown"
                ),
                _ => tracing::info!(key, "the replica has left the shards"),
            }
            ended
        });
        SpawnedShards::new(task, owned, has_resigned, self.key(), locks.clock())
    }

    fn check(&self, name: &str) -> Result<()> {
        if !(1..=Self::MAX_COUNT).contains(&self.count) {
            let message = format!("a count of {} shards is out of range; use 1 to {}", self.count, Self::MAX_COUNT);
            return Err(Error::invalid_config(message));
        }
        let bytes = label::escape(name.to_owned()).len();
        if bytes > Request::MAX_LABEL_BYTES {
            let message = format!("the replica's name has {bytes} bytes; use at most {}", Request::MAX_LABEL_BYTES);
            return Err(Error::invalid_config(message));
        }
        let client = &self.election.locks.0;
        client.key(self.key())?;
        // A key must not become too long when the count grows.
        let longest = self.shard_key(Self::MAX_COUNT - 1);
        if client.key(&longest).is_err() {
            let added = longest.len() - self.key().len();
            let message = format!("the key is too long, because each shard adds up to {added} bytes; shorten it");
            return Err(Error::new(ErrorKind::InvalidKey, message));
        }
        Ok(())
    }

    fn key(&self) -> &str {
        &self.election.lock.0.key
    }

    fn members_key(&self) -> String {
        format!("{}{MEMBERS}", self.key())
    }

    fn shard_key(&self, shard: usize) -> String {
        format!("{}{SHARD}{shard}", self.key())
    }
}

/// No API. Fails if [`Shards::spawn_fallible`] would reject the key, the count or `name`.
///
/// # Errors
/// [`InvalidKey`](ErrorKind::InvalidKey) or [`InvalidConfig`](ErrorKind::InvalidConfig).
pub fn check_shards(shards: &Shards, name: &str) -> Result<()> {
    shards.check(name)
}
