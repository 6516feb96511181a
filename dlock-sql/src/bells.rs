//! [`Bells`]: wakes waiters on MySQL, which has no notifications.
//!
//! An acquisition holds a named lock of the server, its *bell*, and releases it after its entry has left the record. The waiter behind it
//! waits for that named lock, and reads the record in the same request. A bell never grants a lock, because it vanishes with its connection.
//! Waiters also keep polling, so a bell that is missing or rings too early only costs time.

use crate::config::POLL_INTERVAL;
use crate::lock_table::LockTable;
use crate::reply::snapshot;
use crate::statements::Arg;
use dlock_core::record::{Entry, Record};
use dlock_core::{Clock, HolderId, LockKey, Mode, Moment, locked};
use sqlx::MySql;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Takes the own bell if it is free, and waits up to a second for another one. Returns [`NO_BELL`], [`STILL_HELD`], or 1.
const LISTEN: &str = "SELECT IF(IS_FREE_LOCK($2), GET_LOCK($2, 0), 0), \
                      CASE WHEN IS_FREE_LOCK($3) THEN -1 WHEN GET_LOCK($3, 1) THEN RELEASE_LOCK($3) ELSE 0 END AS number";
const NO_BELL: i64 = -1;
const STILL_HELD: i64 = 0;
const LONGEST_LISTEN: Duration = Duration::from_secs(1);
const RING: &str = "DO RELEASE_LOCK($1)";

/// Returns a row if every connection that this user can see could open a second one.
const HAS_ROOM: &str = "SELECT 1 FROM DUAL WHERE (SELECT COUNT(*) FROM information_schema.processlist) * 2 \
                        < IF(@@max_user_connections > 0, LEAST(@@max_user_connections, @@max_connections), @@max_connections)";
/// How long the client remembers whether the server has room, or that bells have failed.
const REMEMBER: Duration = Duration::from_secs(10);

/// A holder that did not wait takes its bell only after this time, so that a short hold costs no statement.
const SHORT_HOLD: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Bells {
    table: Arc<LockTable<MySql>>,
    lines: Mutex<Vec<Line>>,
    /// Bells get at most half of the pool. The rest is for statements.
    slots: Arc<Semaphore>,
    /// Whether bells can be used, and until when that is known.
    usable: Mutex<(bool, Moment)>,
    /// How many writes the client has begun.
    writes: AtomicU64,
    closed: CancellationToken,
}

/// An acquisition that has a bell. A task with a connection of its own serves the line, and rings when this value is dropped.
#[derive(Debug)]
struct Line {
    key: LockKey,
    id: HolderId,
    wish: watch::Sender<Wish>,
    /// Set by the task if the entry in front had no bell.
    heard_nothing: Arc<AtomicBool>,
}

#[derive(Clone, Debug)]
struct Wish {
    /// The entry whose bell to wait for.
    behind: Option<HolderId>,
    /// When the entry has certainly expired, unless the client sees it again.
    until: Moment,
}

impl Wish {
    fn new(entry: &Entry, behind: Option<HolderId>) -> Self {
        Self { behind, until: Clock::system().now() + entry.ttl() }
    }
}

impl Bells {
    pub(crate) fn new(table: Arc<LockTable<MySql>>) -> Arc<Self> {
        let slots = Arc::new(Semaphore::new(table.connections.pool.options().get_max_connections() as usize / 2));
        let usable = Mutex::new((false, Moment::MIN));
        let closed = CancellationToken::new();
        Arc::new(Self { table, lines: Mutex::default(), slots, usable, writes: AtomicU64::new(0), closed })
    }

    /// See [`RecordStore::expect_turn`](dlock_core::record::RecordStore::expect_turn).
    pub(crate) fn expect_turn(self: &Arc<Self>, key: &LockKey, waiter: &HolderId, record: &Record) -> Option<Duration> {
        let entry = find(record, waiter)?;
        // Behind shared holders or permits, the turn may come when any of several entries leaves.
        let in_front =
            record.in_front_of(waiter).filter(|other| other.mode == Mode::Exclusive && other.origin.is_some());
        let wish = Wish::new(entry, in_front.map(|other| other.id.clone()));
        if in_front.is_none() && entry.mode != Mode::Exclusive {
            return None;
        }
        let mut lines = self.lines();
        let will_hear = match lines.iter().find(|line| line.id == *waiter) {
            Some(line) => {
                let heard_nothing = line.heard_nothing.swap(false, Ordering::Relaxed);
                line.wish.send_replace(wish);
                !heard_nothing
            }
            None => self.open(key, waiter, wish).map(|line| lines.push(line)).is_some(),
        };
        (will_hear && in_front.is_some()).then(|| POLL_INTERVAL.mul_f64(rand::random_range(0.8..1.0)))
    }

    /// Rings the bells of the entries that a record no longer has. The record may be outdated, which only rings a bell too early.
    pub(crate) fn seen(&self, key: &LockKey, record: &Record) {
        locked(&self.lines).retain(|line| {
            let Some(entry) = find(record, &line.id).filter(|_| line.key == *key) else { return line.key != *key };
            let is_waiting = record.holder(&line.id).is_none();
            line.wish.send_if_modified(|wish| {
                *wish = Wish::new(entry, wish.behind.take().filter(|_| is_waiting));
                false
            });
            true
        });
    }

    /// Like [`seen`](Self::seen), and gives a bell to this client's exclusive holder if it has none.
    pub(crate) fn written(self: &Arc<Self>, key: &LockKey, record: &Record) {
        self.seen(key, record);
        let is_own =
            |entry: &&Entry| entry.mode == Mode::Exclusive && entry.origin.as_ref() == Some(&self.table.origin);
        let Some(entry) = record.holders.first().map(|holder| &holder.entry).filter(is_own) else { return };
        let mut lines = self.lines();
        // Nobody may be waiting for this holder, so leave the last slot to a waiter.
        if self.slots.available_permits() > 1 && lines.iter().all(|line| line.id != entry.id) {
            lines.extend(self.open(key, &entry.id, Wish::new(entry, None)));
        }
    }

    pub(crate) fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// The lines whose task still runs.
    fn lines(&self) -> std::sync::MutexGuard<'_, Vec<Line>> {
        let mut lines = locked(&self.lines);
        lines.retain(|line| !line.wish.is_closed());
        lines
    }

    fn open(self: &Arc<Self>, key: &LockKey, id: &HolderId, wish: Wish) -> Option<Line> {
        if self.known_to_be_usable() == Some(false) {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let (wish, wishes) = watch::channel(wish);
        let line = Line { key: key.clone(), id: id.clone(), wish, heard_nothing: Arc::default() };
        let writes = self.writes.load(Ordering::Relaxed);
        self.table.connections.runtime.spawn(self.clone().run(
            key.clone(),
            id.clone(),
            wishes,
            line.heard_nothing.clone(),
            writes,
            slot,
        ));
        Some(line)
    }

    fn known_to_be_usable(&self) -> Option<bool> {
        let (is_usable, until) = *locked(&self.usable);
        (Clock::system().now() < until).then_some(is_usable)
    }

    fn remember(&self, is_usable: bool) -> bool {
        *locked(&self.usable) = (is_usable, Clock::system().now() + REMEMBER);
        is_usable
    }

    async fn run(
        self: Arc<Self>,
        key: LockKey,
        id: HolderId,
        mut wishes: watch::Receiver<Wish>,
        heard_nothing: Arc<AtomicBool>,
        writes_before: u64,
        _slot: OwnedSemaphorePermit,
    ) {
        let clock = Clock::system();
        if wishes.borrow().behind.is_none() {
            let change = clock.timeout_at(clock.now() + SHORT_HOLD, wishes.changed()).await;
            // A client that takes many locks can't give each a bell, and needs its connections.
            let is_busy = || self.writes.load(Ordering::Relaxed) != writes_before;
            if change.map_or_else(is_busy, |change| change.is_err()) {
                return;
            }
        }
        match self.closed.run_until_cancelled(self.serve(&key, &id, &mut wishes, &heard_nothing)).await {
            None | Some(Ok(true)) => return,
            Some(Ok(false)) => {}
            Some(Err(error)) => {
                tracing::debug!(%error, "waiters poll for a while, because a named lock failed");
                self.remember(false);
            }
        }
        // The waiter goes back to reading early.
        self.table.notifier.notify(&id);
    }

    /// Returns `false` if the server has no connections to spare.
    async fn serve(
        &self,
        key: &LockKey,
        id: &HolderId,
        wishes: &mut watch::Receiver<Wish>,
        heard_nothing: &AtomicBool,
    ) -> sqlx::Result<bool> {
        let clock = Clock::system();
        let has_room = match self.known_to_be_usable() {
            Some(known) => known,
            None => self.remember(!self.table.connections.run(HAS_ROOM, &[], Moment::MAX).await?.rows.is_empty()),
        };
        if !has_room {
            return Ok(false);
        }
        let mut connection = self.table.connections.reserve().await?;
        let own = name(id.as_str());
        let listen_and_read = format!("{LISTEN}; {}", self.table.sql.read);
        // The entry in front that has already been found without a bell.
        let mut without_bell = None;
        'listen: while wishes.has_changed().is_ok() && clock.now() < wishes.borrow().until {
            let behind = wishes.borrow_and_update().behind.clone();
            let other = name(behind.as_ref().map_or("", HolderId::as_str));
            let args = [Arg::key(key), Arg::Text(&own), Arg::Text(&other)];
            let sent = clock.now();
            let sql = if behind.is_some() { &listen_and_read } else { LISTEN };
            let rows = connection.run(sql, &args, LONGEST_LISTEN).await?.rows;
            let heard = rows.first().and_then(|row| row.number);
            if let Some(Ok(read)) = rows.get(1).map(|row| snapshot(row, sent))
                && read.record.holder(id).is_some()
                && wishes.borrow().behind.is_some()
            {
                self.seen(key, &read.record);
                self.table.keep_prefetched(key.clone(), read);
                self.table.notifier.notify(id);
            }
            let now_behind = wishes.borrow_and_update().behind.clone();
            if now_behind.is_some() && (heard == Some(STILL_HELD) || now_behind != behind) {
                continue;
            }
            let has_bell = heard != Some(NO_BELL);
            heard_nothing.store(!has_bell, Ordering::Relaxed);
            // A missing bell may also have rung just before.
            if behind.is_some() && (has_bell || std::mem::replace(&mut without_bell, behind.clone()) != behind) {
                self.table.notifier.notify(id);
            }
            loop {
                let until = wishes.borrow().until;
                match clock.timeout_at(until, wishes.changed()).await {
                    Some(Ok(())) if wishes.borrow().behind.is_some() => continue 'listen,
                    Some(Err(_)) => break 'listen,
                    _ if clock.now() >= wishes.borrow().until => break 'listen,
                    _ => {}
                }
            }
        }
        connection.run(RING, &[Arg::Text(&own)], Duration::ZERO).await?;
        connection.give_back();
        Ok(true)
    }
}

fn find<'a>(record: &'a Record, id: &HolderId) -> Option<&'a Entry> {
    record.entries().map(|(entry, _)| entry).find(|entry| entry.id == *id)
}

/// The name of a bell, which MySQL limits to 64 characters.
fn name(id: &str) -> String {
    "dlock:".chars().chain(id.chars().take(32)).collect()
}
