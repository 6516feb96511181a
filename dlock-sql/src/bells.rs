//! [`Bells`]: lets a waiter's read stand at the server until its turn.
//!
//! An acquisition holds a named or advisory lock of the server, its *bell*, and gives it up with the write that removes its entry. The
//! waiter behind it waits for that bell, and reads the record in the same request. A bell never grants a lock, because it vanishes with its
//! connection. Waiters also poll on MySQL, and get notifications on PostgreSQL, so a bell that is missing or rings too early only costs time.

use crate::config::POLL_INTERVAL;
use crate::connections::Reserved;
use crate::dialect::Dialect;
use crate::error::{Caller, has_state, mysql_number};
use crate::lock_table::LockTable;
use crate::reply::{Reply, snapshot};
use crate::statements::Arg;
use dlock_core::record::{Change, Entry, Record};
use dlock_core::{Clock, Effect, HolderId, LockKey, Mode, Moment, Result, locked};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// Answers of the statement `listen`.
const NO_BELL: i64 = -1;
const STILL_HELD: i64 = 0;

/// How long the client remembers whether the server has room, or that bells have failed.
const REMEMBER: Duration = Duration::from_secs(10);

/// A holder that did not wait takes its bell only after this time, so that a short hold costs no statement.
const SHORT_HOLD: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Bells<DB: Dialect> {
    table: Arc<LockTable<DB>>,
    lines: Mutex<Vec<Line<DB>>>,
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
struct Line<DB: Dialect> {
    key: LockKey,
    id: HolderId,
    wish: watch::Sender<Wish>,
    /// Set by the task if the entry in front had no bell.
    heard_nothing: Arc<AtomicBool>,
    session: Weak<Session<DB>>,
}

/// The connection that holds a bell. `None` before that, and after the bell has rung.
type Session<DB> = tokio::sync::Mutex<Option<Reserved<DB>>>;

/// What the task of a [`Line`] knows.
struct Task<DB: Dialect> {
    key: LockKey,
    id: HolderId,
    wishes: watch::Receiver<Wish>,
    heard_nothing: Arc<AtomicBool>,
    session: Arc<Session<DB>>,
    /// The waiter that is already behind a holder.
    follower: Option<Entry>,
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

impl<DB: Dialect> Bells<DB> {
    pub(crate) fn new(table: Arc<LockTable<DB>>) -> Arc<Self> {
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
            None => self.open(key, waiter, wish, None).map(|line| lines.push(line)).is_some(),
        };
        (will_hear && in_front.is_some() && !self.has_notifications())
            .then(|| POLL_INTERVAL.mul_f64(rand::random_range(0.8..1.0)))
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
        self.give_to_holder(key, record);
    }

    pub(crate) fn give_to_holder(self: &Arc<Self>, key: &LockKey, record: &Record) {
        let follower = record.queue.first().map(|waiter| &waiter.entry).filter(|entry| entry.origin.is_some());
        // A holder that will hear of its first waiter needs no bell before that.
        if follower.is_none() && self.has_notifications() {
            return;
        }
        let is_own =
            |entry: &&Entry| entry.mode == Mode::Exclusive && entry.origin.as_ref() == Some(&self.table.origin);
        let Some(entry) = record.holders.first().map(|holder| &holder.entry).filter(is_own) else { return };
        let mut lines = self.lines();
        // Nobody may be waiting for this holder, so leave the last slot to a waiter.
        if self.slots.available_permits() > 1 && lines.iter().all(|line| line.id != entry.id) {
            lines.extend(self.open(key, &entry.id, Wish::new(entry, None), follower.cloned()));
        }
    }

    /// If `change` removes an entry with a bell, sends `sql` on that bell's connection. Returns `None` if nothing was sent.
    pub(crate) async fn write_and_ring(
        &self,
        change: &Change<i64>,
        sql: &str,
        args: &[Arg<'_>],
        has_written: fn(&Reply) -> bool,
    ) -> Option<Result<Reply>> {
        let is_leaving = |line: &&Line<DB>| line.key == change.key && find(&change.next, &line.id).is_none();
        let (bell, session) =
            locked(&self.lines).iter().find(is_leaving).map(|line| (name(&line.id), line.session.upgrade()))?;
        let connections = &self.table.connections;
        let query = connections.query(sql, &[args, &[Arg::Text(&bell)]].concat()).ok()?;
        let mut session = session?.try_lock_owned().ok()?;
        let mut connection = session.take_if(|connection| connection.is_trusted())?;
        let answer_by = connections.limit(change.answer_by);
        // Like every statement, this one runs in its own task.
        let write = connections.runtime.spawn(async move {
            let reply = match connection.send(query, answer_by).await {
                // PostgreSQL's single statement has met a conflict.
                Err(error) if mysql_number(&error).is_none() && has_state(&error, &["40001"]) => Reply::default(),
                reply => reply?,
            };
            if has_written(&reply) {
                connection.give_back();
            } else {
                *session = Some(connection);
            }
            Ok(reply)
        });
        let reply = write.await.unwrap_or(Err(sqlx::Error::WorkerCrashed));
        // In MySQL, an error may come from the statement after the write (rule E10).
        Some(reply.map_err(|error| self.table.explain(error, Caller::Store).with_effect(Effect::Unknown)))
    }

    fn has_notifications(&self) -> bool {
        self.table.sql.bell.lifetime.is_some()
    }

    pub(crate) fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// The lines whose task still runs.
    fn lines(&self) -> std::sync::MutexGuard<'_, Vec<Line<DB>>> {
        let mut lines = locked(&self.lines);
        lines.retain(|line| !line.wish.is_closed());
        lines
    }

    fn open(self: &Arc<Self>, key: &LockKey, id: &HolderId, wish: Wish, follower: Option<Entry>) -> Option<Line<DB>> {
        let connections = &self.table.connections;
        if self.known_to_be_usable() == Some(false) || !connections.has_sessions.load(Ordering::Relaxed) {
            return None;
        }
        let slot = self.slots.clone().try_acquire_owned().ok()?;
        let (wish, wishes) = watch::channel(wish);
        let session = Arc::default();
        let line = Line {
            key: key.clone(),
            id: id.clone(),
            wish,
            heard_nothing: Arc::default(),
            session: Arc::downgrade(&session),
        };
        let task = Task {
            key: key.clone(),
            id: id.clone(),
            wishes,
            heard_nothing: line.heard_nothing.clone(),
            session,
            follower,
        };
        connections.runtime.spawn(self.clone().run(task, self.writes.load(Ordering::Relaxed), slot));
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

    async fn run(self: Arc<Self>, mut task: Task<DB>, writes_before: u64, slot: OwnedSemaphorePermit) {
        let clock = Clock::system();
        if task.wishes.borrow().behind.is_none() {
            let change = clock.timeout_at(clock.now() + SHORT_HOLD, task.wishes.changed()).await;
            // A client that takes many locks can't give each a bell, and needs its connections.
            let is_busy = || self.writes.load(Ordering::Relaxed) != writes_before;
            if change.map_or_else(is_busy, |change| change.is_err()) {
                return;
            }
        }
        match self.closed.run_until_cancelled(Box::pin(self.serve(&mut task))).await {
            None => return,
            Some(Ok(true)) => {
                // The line stays, so that the acquisition takes no second bell after the lifetime of the first.
                drop(slot);
                self.closed.run_until_cancelled(async { while task.next_wish(Moment::MAX).await {} }).await;
                return;
            }
            Some(Ok(false)) => {}
            Some(Err(error)) => {
                tracing::debug!(%error, "waiters do without named locks for a while, because one has failed");
                self.remember(false);
            }
        }
        // The waiter may have missed its turn, and on MySQL goes back to reading early.
        self.table.notifier.notify(&task.id);
    }

    /// Returns `false` if the server has no connections to spare.
    async fn serve(&self, task: &mut Task<DB>) -> sqlx::Result<bool> {
        let LockTable { connections, sql, notifier, .. } = &*self.table;
        let has_room = match self.known_to_be_usable() {
            Some(known) => known,
            None => self.remember(!connections.run(sql.bell.has_room, &[], Moment::MAX).await?.rows.is_empty()),
        };
        if !has_room {
            return Ok(false);
        }
        let connection = connections.reserve().await?;
        *task.session.lock().await = Some(connection);
        let end = sql.bell.lifetime.map_or(Moment::MAX, |lifetime| Clock::system().now() + lifetime);
        // The entry in front that has already been found without a bell.
        let mut without_bell = None;
        while task.is_needed(end) {
            let behind = task.wishes.borrow_and_update().behind.clone();
            let Some(heard) = self.listen(task, behind.as_ref()).await? else { break };
            let now_behind = task.wishes.borrow_and_update().behind.clone();
            if now_behind.is_some() && (heard == STILL_HELD || now_behind != behind) {
                continue;
            }
            task.heard_nothing.store(heard == NO_BELL, Ordering::Relaxed);
            // A waiter that polls must go back to reading early.
            let misses_bell = !self.has_notifications() && without_bell != behind;
            if now_behind.is_some() && (heard != NO_BELL || misses_bell) {
                notifier.notify(&task.id);
            }
            without_bell = behind.filter(|_| heard == NO_BELL);
            task.next_wish(end).await;
        }
        let connection = task.session.lock().await.take();
        if let Some(mut connection) = connection {
            connection.run(sql.bell.ring, &[Arg::Text(&name(&task.id))], Duration::ZERO).await?;
            connection.give_back();
        }
        Ok(true)
    }

    /// Takes the task's bell, waits for that of the entry in front, and wakes the waiter if the record then shows its grant. Returns
    /// `None` if a write has already rung the task's bell.
    async fn listen(&self, task: &Task<DB>, behind: Option<&HolderId>) -> sqlx::Result<Option<i64>> {
        let sql = &self.table.sql;
        let own = name(&task.id);
        let mut session = task.session.lock().await;
        let Some(connection) = session.as_mut() else { return Ok(None) };
        let Some(other) = behind.map(name) else {
            let follower = task.follower.as_ref().and_then(|entry| Some((entry.origin.as_deref()?, entry.id.as_str())));
            let (origin, id) = follower.unwrap_or_default();
            let taken = connection.run(sql.bell.take, &[own.as_str(), origin, id].map(Arg::Text), Duration::ZERO).await;
            taken.inspect_err(|_| *session = None)?;
            return Ok(Some(NO_BELL));
        };
        let sent = Clock::system().now();
        let args = [Arg::key(&task.key), Arg::Text(&own), Arg::Text(&other)];
        let reply = connection.run(&format!("{}; {}", sql.bell.listen, sql.read), &args, sql.bell.longest_listen).await;
        let rows = reply.inspect_err(|_| *session = None)?.rows;
        drop(session);
        if let Some(Ok(read)) = rows.get(1).map(|row| snapshot(row, sent))
            && read.record.holder(&task.id).is_some()
        {
            // Otherwise, the waiter has already seen its grant, perhaps in a newer record.
            if task.wishes.borrow().behind.is_some() {
                self.table.keep_prefetched(task.key.clone(), read);
            }
            for line in locked(&self.lines).iter().filter(|line| line.id == task.id) {
                line.wish.send_modify(|wish| wish.behind = None);
            }
            self.table.notifier.notify(&task.id);
        }
        Ok(Some(rows.first().and_then(|row| row.number).unwrap_or(NO_BELL)))
    }
}

impl<DB: Dialect> Task<DB> {
    fn is_needed(&self, end: Moment) -> bool {
        self.wishes.has_changed().is_ok() && Clock::system().now() < end.min(self.wishes.borrow().until)
    }

    /// Waits until the waiter pauses again behind an entry. Returns `false` if the line ends first.
    async fn next_wish(&mut self, end: Moment) -> bool {
        while self.is_needed(end) {
            let until = end.min(self.wishes.borrow().until);
            let change = Clock::system().timeout_at(until, self.wishes.changed()).await;
            if matches!(change, Some(Ok(()))) && self.wishes.borrow().behind.is_some() {
                return true;
            }
        }
        false
    }
}

fn find<'a>(record: &'a Record, id: &HolderId) -> Option<&'a Entry> {
    record.entries().map(|(entry, _)| entry).find(|entry| entry.id == *id)
}

/// The name of a bell, which MySQL limits to 64 characters.
fn name(id: &HolderId) -> String {
    "dlock:".chars().chain(id.as_str().chars().take(32)).collect()
}
