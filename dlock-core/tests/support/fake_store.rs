//! [`FakeStore`]: a memory store behind a simulated network. It counts requests, delays them, and lets them fail.

use super::fake_gate::FakeGate;
use super::{NAME, SECRET};
use async_trait::async_trait;
use dlock_core::__private::draw_pauses_from;
use dlock_core::__private::gate::Gates;
use dlock_core::backend::record::{
    Change, ClockReading, MAX_QUEUE, Record, RecordBackend, RecordStore, Snapshot, StoreTime, SwapOutcome,
};
use dlock_core::backend::{Capabilities, Note, NoteStore, WaiterNotifier, Wake};
use dlock_core::memory::{Memory, MemoryStore};
use dlock_core::{Clock, Effect, Error, ErrorKind, HolderId, LockKey, Locks, LocksBuilder, Moment, Result};
use dlock_test_kit::seeds::random_below;
use futures_core::stream::BoxStream;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Clones share their counters and faults.
#[derive(Clone)]
pub(crate) struct FakeStore {
    memory: Memory,
    profile: Profile,
    state: Arc<Mutex<State>>,
    server: Arc<tokio::sync::Mutex<()>>,
}

/// What kind of store a [`FakeStore`] is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    /// How long a request travels to the store.
    pub(crate) request_time: Duration,
    /// How much longer a write takes than a read.
    pub(crate) write_time: Duration,
    /// The server serves one request after another, and takes this time for each.
    pub(crate) service_time: Duration,
    /// If this is set, nobody notifies the waiters.
    pub(crate) poll_interval: Option<Duration>,
    pub(crate) time: Time,
    pub(crate) rival: Rival,
    pub(crate) max_queue: Option<usize>,
    pub(crate) charges_by_size: bool,
    /// If this is set, one request reads or writes that many records, as in an SQL database.
    pub(crate) max_bulk_size: Option<usize>,
    pub(crate) gate: Option<FakeGate>,
}

/// How a client learns the store's time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Time {
    #[default]
    OfThisMachine,
    OnlyInReads,
    /// Replies to writes have the exact time, and those to reads are this old.
    LagsInReads(Duration),
}

/// What defeats each write.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Rival {
    #[default]
    None,
    /// The record gets a new exclusive token just before, as if the lock had changed hands.
    NewHolder,
    /// The store reports a conflict, although the record is unchanged.
    Phantom,
}

#[derive(Debug, Default)]
struct State {
    fault: Option<Fault>,
    requests: usize,
    reads: usize,
    writes: usize,
    conflicts: usize,
    last_write_limit: Option<Moment>,
    /// How long each reply takes.
    delay: Duration,
    /// The numbers of the requests that the store carries out, but never answers.
    unanswered: Range<usize>,
    breaks_next_write: bool,
    hides_record_in_conflicts: bool,
    shuffles_requests: bool,
}

#[derive(Debug)]
struct Fault {
    kind: ErrorKind,
    until: Moment,
    /// Only the keys with this ending fail.
    ending: &'static str,
    spares_locks: bool,
}

impl FakeStore {
    /// An empty store on a manual clock.
    pub(crate) fn new() -> Self {
        Self::over(&Memory::with_clock(Clock::manual()), Profile::default())
    }

    pub(crate) fn over(memory: &Memory, profile: Profile) -> Self {
        Self { memory: memory.clone(), profile, state: Arc::default(), server: Arc::default() }
    }

    pub(crate) fn builder(&self) -> LocksBuilder {
        Locks::builder(Arc::new(RecordBackend::with_store(self.clone())))
    }

    /// A client that the store has not served yet.
    pub(crate) fn new_client(&self) -> Locks {
        self.builder().build().unwrap()
    }

    pub(crate) async fn served_client(&self) -> Locks {
        let locks = self.new_client();
        locks.inspect("other").await.unwrap();
        locks
    }

    /// A client whose requests never fail, and are not counted.
    pub(crate) fn healthy_client(&self) -> Locks {
        super::client(&self.memory)
    }

    pub(crate) fn fail(&self, kind: ErrorKind, time: Duration) {
        self.fail_keys("", kind, time);
    }

    pub(crate) fn fail_keys(&self, ending: &'static str, kind: ErrorKind, time: Duration) {
        self.state.lock().unwrap().fault =
            Some(Fault { kind, until: self.clock().now() + time, ending, spares_locks: false });
        self.notifier().notify_all();
    }

    pub(crate) fn fail_notes(&self, kind: ErrorKind, time: Duration) {
        self.state.lock().unwrap().fault =
            Some(Fault { kind, until: self.clock().now() + time, ending: "", spares_locks: true });
    }

    pub(crate) fn delay_replies(&self, delay: Duration) {
        self.state.lock().unwrap().delay = delay;
    }

    /// The next request has the number zero.
    pub(crate) fn lose_replies(&self, numbers: Range<usize>) {
        let mut state = self.state.lock().unwrap();
        state.unanswered = state.requests + 1 + numbers.start..state.requests + 1 + numbers.end;
    }

    /// The store carries out the next write, but its connection breaks before the reply.
    pub(crate) fn break_next_write(&self) {
        self.state.lock().unwrap().breaks_next_write = true;
    }

    pub(crate) fn hide_record_in_conflicts(&self, hides: bool) {
        self.state.lock().unwrap().hides_record_in_conflicts = hides;
    }

    /// Serves the requests of one instant in a random order. In a fixed order, busy clients can fall into an exact
    /// cycle, in which the same client loses every race.
    ///
    /// The order and the clients' pauses follow from a seed, which a failed test prints.
    pub(crate) fn shuffle_requests(&self) {
        draw_pauses_from(|| random_below(1_000_000) as f64 / 1e6);
        self.state.lock().unwrap().shuffles_requests = true;
    }

    /// Brings a request to the store.
    async fn travel(&self, time: Duration) {
        let shuffles = self.state.lock().unwrap().shuffles_requests;
        for _ in 0..if shuffles { random_below(8) } else { 0 } {
            tokio::task::yield_now().await;
        }
        self.clock().sleep(time).await;
        if !self.profile.service_time.is_zero() {
            let _turn = self.server.lock().await;
            self.clock().sleep(self.profile.service_time).await;
        }
    }

    /// The wall clock follows the simulated clock too.
    fn reading(&self, age: Duration) -> Option<ClockReading> {
        let reading = self.memory.store().read_clock()?;
        let at = StoreTime(reading.at.0 - u64::try_from(age.as_micros()).unwrap());
        Some(ClockReading { at, unix_micros: at.0, ..reading })
    }

    /// Delivers the reply to the newest request.
    async fn reply<T: Send>(&self, answer: Result<T>, answer_by: Moment) -> Result<T> {
        let clock = self.clock();
        let arrival = {
            let state = self.state.lock().unwrap();
            if state.unanswered.contains(&state.requests) { Moment::MAX } else { clock.now() + state.delay }
        };
        match clock.timeout_at(answer_by, clock.sleep_until(arrival)).await {
            Some(()) => answer,
            None => Err(Error::new(ErrorKind::Unavailable, "no reply").with_effect(Effect::Unknown)),
        }
    }

    pub(crate) fn requests(&self) -> usize {
        self.state.lock().unwrap().requests
    }

    /// The attempts to write a lock's record.
    pub(crate) fn writes(&self) -> usize {
        self.state.lock().unwrap().writes
    }

    pub(crate) fn reads(&self) -> usize {
        self.state.lock().unwrap().reads
    }

    pub(crate) fn last_write_limit(&self) -> Moment {
        self.state.lock().unwrap().last_write_limit.unwrap()
    }

    pub(crate) fn conflicts(&self) -> usize {
        self.state.lock().unwrap().conflicts
    }

    /// Runs a future, and advances the clock whenever no task can go on. Also returns the time that has passed. tokio's
    /// time must be paused.
    pub(crate) async fn timed<T>(&self, future: impl Future<Output = T>) -> (T, Duration) {
        let clock = self.clock();
        let began = clock.now();
        let advance = async {
            while clock.now().since(began) < Duration::from_secs(3_600) {
                tokio::time::sleep(Duration::from_millis(1)).await;
                clock.advance(Duration::from_millis(20));
            }
        };
        tokio::select! {
            biased;
            output = future => (output, clock.now().since(began)),
            () = advance => panic!("the call has not ended within an hour"),
        }
    }

    pub(crate) async fn pass(&self, time: Duration) {
        self.timed(self.clock().sleep(time)).await;
    }

    fn reach_lock(&self, key: &LockKey) -> Result<&MemoryStore> {
        let is_spared = self.state.lock().unwrap().fault.as_ref().is_some_and(|fault| fault.spares_locks);
        if is_spared { Ok(self.memory.store()) } else { self.reach(key) }
    }

    fn reach(&self, key: &LockKey) -> Result<&MemoryStore> {
        let mut state = self.state.lock().unwrap();
        state.requests += 1;
        match &state.fault {
            Some(fault) if self.clock().now() < fault.until && key.as_str().ends_with(fault.ending) => {
                Err(Error::new(fault.kind, "the store is in maintenance"))
            }
            _ => Ok(self.memory.store()),
        }
    }
}

impl fmt::Debug for FakeStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SECRET)
    }
}

#[async_trait]
impl RecordStore for FakeStore {
    type Version = u64;

    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        let wake = self.profile.poll_interval.map_or(Wake::Event, Wake::Poll);
        Capabilities { wake, ..Memory::CAPABILITIES }
    }

    fn clock(&self) -> Clock {
        self.memory.store().clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        match self.profile.time {
            Time::OfThisMachine if self.profile.poll_interval.is_some() => self.reading(Duration::ZERO),
            Time::OfThisMachine => self.memory.store().read_clock(),
            Time::OnlyInReads | Time::LagsInReads(_) => None,
        }
    }

    fn read_times_may_lag(&self) -> bool {
        matches!(self.profile.time, Time::LagsInReads(_))
    }

    fn max_queue(&self) -> usize {
        self.profile.max_queue.unwrap_or(MAX_QUEUE)
    }

    fn charges_by_size(&self) -> bool {
        self.profile.charges_by_size
    }

    fn notifier(&self) -> WaiterNotifier {
        if self.profile.poll_interval.is_some() { WaiterNotifier::default() } else { self.memory.store().notifier() }
    }

    fn gates(&self) -> Option<&dyn Gates<u64>> {
        Some(self.profile.gate.as_ref()?)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.state.lock().unwrap().reads += 1;
        self.travel(self.profile.request_time).await;
        let snapshot = self.reach_lock(key)?.read(key, answer_by).await;
        let reading = match self.profile.time {
            Time::OfThisMachine => None,
            Time::OnlyInReads => self.memory.store().read_clock(),
            Time::LagsInReads(lag) => self.reading(lag),
        };
        self.reply(snapshot.map(|snapshot| Snapshot { reading, ..snapshot }), answer_by).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        self.state.lock().unwrap().writes += 1;
        self.state.lock().unwrap().last_write_limit = Some(change.answer_by);
        self.travel(self.profile.request_time + self.profile.write_time).await;
        let store = self.reach_lock(&change.key)?;
        if self.profile.rival == Rival::NewHolder {
            let token = self.conflicts() as u64 + 1;
            let record = Record { last_token: token, last_exclusive: token, ..Record::default() };
            store.put_bytes(&change.key, record.encode().as_bytes());
        }
        let is_refused = self.profile.rival == Rival::Phantom;
        let mut outcome = if is_refused { SwapOutcome::Conflict(None) } else { store.swap(change).await? };
        {
            let mut state = self.state.lock().unwrap();
            match &mut outcome {
                SwapOutcome::Written { reading, .. } if self.read_times_may_lag() => {
                    *reading = self.reading(Duration::ZERO);
                }
                SwapOutcome::Conflict(present) => {
                    state.conflicts += 1;
                    present.take_if(|_| state.hides_record_in_conflicts);
                }
                SwapOutcome::Written { .. } | SwapOutcome::Throttled(_) => {}
            }
            if std::mem::take(&mut state.breaks_next_write) {
                return Err(Error::new(ErrorKind::Unavailable, "the reply was lost").with_effect(Effect::Unknown));
            }
        }
        self.reply(Ok(outcome), change.answer_by).await
    }

    fn max_bulk_size(&self) -> usize {
        self.profile.max_bulk_size.unwrap_or(1)
    }

    async fn read_many(&self, keys: &[LockKey], answer_by: Moment) -> Result<Vec<Result<Snapshot<u64>>>> {
        self.travel(self.profile.request_time).await;
        self.reply(self.reach_lock(&keys[0])?.read_many(keys, answer_by).await, answer_by).await
    }

    async fn swap_many(&self, changes: &[Change<u64>]) -> Result<Vec<SwapOutcome<u64>>> {
        self.travel(self.profile.request_time + self.profile.write_time).await;
        self.reply(self.reach_lock(&changes[0].key)?.swap_many(changes).await, changes[0].answer_by).await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        self.clock().sleep(self.profile.poll_interval.unwrap_or(at_most)).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.memory.store().scan(prefix)
    }
}

#[async_trait]
impl NoteStore for FakeStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        // A client checks for a move once. That read would blur the times and counts of its first lock.
        if name.as_str().starts_with("dlock-move/") {
            return Ok(None);
        }
        self.reply(self.reach(name)?.read_note(name).await, Moment::MAX).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.reply(self.reach(name)?.swap_note(name, expected, text).await, Moment::MAX).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.memory.store().list_notes(prefix)
    }
}
