//! [`Faulty`]: a memory store on a manual clock, which fails all requests for a time, answers slowly, or leaves requests unanswered.

use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::memory::{Memory, MemoryStore};
use dlock_core::record::{Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::{
    Capabilities, Clock, Effect, Error, ErrorKind, HolderId, LockKey, Locks, LocksBuilder, Moment, Result,
    WaiterNotifier,
};
use futures_core::stream::BoxStream;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Faulty {
    memory: Memory,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    fault: Option<Fault>,
    requests: usize,
    writes: usize,
    /// How long each reply takes.
    delay: Duration,
    /// The numbers of the requests that the store carries out, but never answers.
    unanswered: Range<usize>,
    hides_record_in_conflicts: bool,
}

#[derive(Debug)]
struct Fault {
    kind: ErrorKind,
    until: Moment,
    /// Only the keys with this ending fail.
    ending: &'static str,
    spares_locks: bool,
}

impl Faulty {
    pub(crate) fn new() -> Self {
        Self { memory: Memory::with_clock(Clock::manual()), state: Arc::default() }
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
        crate::support::client(&self.memory)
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

    pub(crate) fn hide_record_in_conflicts(&self, hides: bool) {
        self.state.lock().unwrap().hides_record_in_conflicts = hides;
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

    /// Runs a future, and advances the clock whenever no task can go on. Also returns the time that has passed. tokio's time must be
    /// paused.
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

#[async_trait]
impl RecordStore for Faulty {
    type Version = u64;

    fn name(&self) -> &'static str {
        "faulty"
    }

    fn capabilities(&self) -> Capabilities {
        Memory::CAPABILITIES
    }

    fn clock(&self) -> Clock {
        self.memory.store().clock()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.memory.store().read_clock()
    }

    fn notifier(&self) -> WaiterNotifier {
        self.memory.store().notifier()
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        Some(self)
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.reply(self.reach_lock(key)?.read(key, answer_by).await, answer_by).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        self.state.lock().unwrap().writes += 1;
        let outcome = match self.reach_lock(&change.key)?.swap(change).await? {
            SwapOutcome::Conflict(_) if self.state.lock().unwrap().hides_record_in_conflicts => {
                SwapOutcome::Conflict(None)
            }
            outcome => outcome,
        };
        self.reply(Ok(outcome), change.answer_by).await
    }

    async fn wait_for_change(&self, _: &LockKey, _: &HolderId, _: Option<&u64>, at_most: Duration) -> Result<()> {
        self.clock().sleep(at_most).await;
        Ok(())
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.memory.store().scan(prefix)
    }
}

#[async_trait]
impl NoteStore for Faulty {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        self.reply(self.reach(name)?.read_note(name).await, Moment::MAX).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.reply(self.reach(name)?.swap_note(name, expected, text).await, Moment::MAX).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        self.memory.store().list_notes(prefix)
    }
}
