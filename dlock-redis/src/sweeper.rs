//! [`Sweeper`]: removes the copies of locks that have expired without a release (rule D13).
//!
//! A copy has no TTL, and no key can list all copies: it would be outside the permissions and the slot of most locks.
//! So each client reads a page of keys now and then, and hurries only while it finds expired copies.

use crate::connection::Connection;
use crate::connection::link::Link;
use crate::error::lacks_command;
use crate::listing::scan::escape;
use crate::listing::snapshot::server_time;
use crate::protocol::call::{Call, Operation};
use crate::protocol::keys::{COPY, lock_of_helper};
use dlock_core::backend::random_id;
use dlock_core::{Clock, LockKey, Moment};
use futures_util::future::join_all;
use redis::{RedisResult, Value};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// The server needs about a millisecond for a page of this many keys.
const PAGE: usize = 1_000;
/// How many copies the client tests at a time if it can't read a page of them with one command.
const SAMPLE: usize = 20;
/// Each removed copy halves the pause between two rounds, and a round without one doubles it. So all clients together
/// need about two rounds per expired copy, and a client that finds none needs three per minute.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(20));
/// The first pause, and the age up to which a closing client finishes its first round.
const START: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Sweeper {
    task: AbortOnDropHandle<Option<()>>,
    first_round: CancellationToken,
    clock: Clock,
    started: Moment,
}

impl Sweeper {
    /// Sweeps only the locks under `prefix`, because the user may have no permission for others.
    pub(crate) fn start(connection: &Arc<Connection>, prefix: String) -> Self {
        let first_round = CancellationToken::new();
        let task = tokio::spawn(run(Arc::downgrade(connection), prefix, first_round.clone().drop_guard()));
        let clock = connection.clock().clone();
        Self { task: AbortOnDropHandle::new(task), first_round, started: clock.now(), clock }
    }

    /// Lets the first round end. Otherwise, clients that live for two round trips would only ever add copies.
    pub(crate) async fn stop(&self) {
        self.clock.timeout_at(self.started + START, self.first_round.cancelled()).await;
        self.task.abort();
    }
}

/// Runs until the connection is dropped, or the server forbids `SCAN`.
async fn run(connection: Weak<Connection>, prefix: String, first_round: DropGuard) -> Option<()> {
    let clock = connection.upgrade()?.clock().clone();
    let mut first_round = Some(first_round);
    let mut cursors = HashMap::new();
    let mut pause = START;
    loop {
        let begun = clock.now();
        let connection = connection.upgrade()?;
        let mut links = connection.open_links();
        links.retain(|link| link.keeps_copies() && !link.server.is_replica);
        // Any number is a valid cursor. With a random one, short-lived clients together reach all keys.
        let cursor = |link: &Link| cursors.get(&link.address).copied().unwrap_or_else(random_id);
        let pages = join_all(links.iter().map(|link| sweep_page(&connection, link, &prefix, cursor(link)))).await;
        drop((connection, first_round.take()));
        let mut removed = 0;
        for (link, page) in links.into_iter().zip(pages) {
            if page.as_ref().is_err_and(lacks_command) {
                tracing::warn!("the user may not run SCAN, so expired locks leave keys behind; grant +scan");
                return None;
            }
            // A service that has cursors of its own refuses a random one, and then gets 0.
            let (cursor, count) = page.unwrap_or_default();
            cursors.insert(link.address.clone(), cursor);
            removed += count;
        }
        pause = if removed == 0 { pause * 2 } else { pause / (1 << removed.min(16)) }.clamp(PAUSES.0, PAUSES.1);
        // This leaves the server at least half of its time.
        clock.sleep(pause.max(clock.now().since(begun))).await;
    }
}

/// Returns the next cursor, and the number of removed copies.
async fn sweep_page(connection: &Connection, link: &Link, prefix: &str, cursor: u64) -> RedisResult<(u64, usize)> {
    let context = &connection.context;
    let page = context.clock.timeout_at(context.answer_by(), read_page(link, prefix, cursor)).await;
    let Some((cursor, locks, at_once)) = page.transpose()? else { return Ok((0, 0)) };
    let mut removed = 0;
    for locks in locks.chunks(at_once) {
        let sweep = |key| connection.call(Call::without_id(key, Operation::Sweep), context.answer_by());
        let replies = join_all(locks.iter().map(sweep)).await;
        match replies.into_iter().flatten().filter(|reply| *reply != Value::Nil).count() {
            0 => break,
            count => removed += count,
        }
    }
    Ok((cursor, removed))
}

/// Returns the next cursor, the locks whose copies may have expired, and how many of them to test at a time.
async fn read_page(link: &Link, prefix: &str, cursor: u64) -> RedisResult<(u64, Vec<LockKey>, usize)> {
    let mut scan = redis::cmd("SCAN");
    scan.arg(cursor).arg("MATCH").arg(format!("*{}*\t{COPY}", escape(prefix))).arg("COUNT").arg(PAGE);
    let (cursor, keys): (u64, Vec<Vec<u8>>) = scan.query_async(&mut link.connection()).await?;
    let with_lock = |key: Vec<u8>| {
        let lock = LockKey::new(lock_of_helper(std::str::from_utf8(&key).ok()?, COPY)?).ok()?;
        lock.as_str().starts_with(prefix).then_some((key, lock))
    };
    let (keys, mut locks): (Vec<_>, Vec<_>) = keys.into_iter().filter_map(with_lock).unzip();
    if let Some(expired) = find_expired(link, &keys).await {
        let locks = locks.into_iter().zip(expired).filter_map(|(lock, is_expired)| is_expired.then_some(lock));
        return Ok((cursor, locks.collect(), PAGE));
    }
    locks.sort_by_cached_key(|_| random_id());
    Ok((cursor, locks, SAMPLE))
}

/// Returns for each copy whether its time has passed, or `None` if the server can't read them together.
async fn find_expired(link: &Link, keys: &[Vec<u8>]) -> Option<Vec<bool>> {
    // A cluster refuses a command with keys of several slots.
    if keys.is_empty() || link.is_cluster() {
        return None;
    }
    let mut reads = redis::pipe();
    reads.cmd("TIME").cmd("MGET").arg(keys);
    let (time, copies): (Value, Vec<Option<Vec<u8>>>) = reads.query_async(&mut link.connection()).await.ok()?;
    let now = server_time(&time)?;
    Some(copies.into_iter().map(|copy| copy.is_some_and(|copy| end_of(&copy) <= Some(now))).collect())
}

/// The server's time at which the lock of a copy expires. `None` for any other value.
fn end_of(copy: &[u8]) -> Option<Duration> {
    let mut fields = copy.split(|byte| *byte == b'|');
    let mut number = || std::str::from_utf8(fields.next()?).ok()?.parse().ok();
    Some(Duration::from_micros(number()?) + Duration::from_millis(number()?))
}
