//! Tests a lock record with long random sequences of events from three clients. The model checker in
//! `testing/model-check` covers all short sequences.

use dlock_core::__private::{AcquireKind, AcquireOutcome, ExpiryView, StoreNow};
use dlock_core::backend::drift;
use dlock_core::backend::record::{Entry, MAX_QUEUE, Record, StoreTime};
use dlock_core::{HolderId, Mode};
use proptest::prelude::*;
use std::num::NonZeroU32;
use std::time::Duration;

const TTL: Duration = Duration::from_millis(100);

/// Clients are identified by their index.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// A client reads the record and sends a request.
    Send(usize, Operation),
    /// A client's request arrives at the store. The value is `true` if the client receives the reply.
    Arrive(usize, bool),
    /// Time passes.
    Wait(Duration),
    /// A client crashes, and a new one replaces it.
    Crash(usize),
    /// The store purges the record if the lock is not in use.
    Purge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Acquire(AcquireKind),
    Renew,
    Remove,
}

#[derive(Debug)]
struct Client {
    id: HolderId,
    mode: Mode,
    valid_until: Option<StoreTime>,
    request: Option<Request>,
}

/// A request in flight.
#[derive(Debug)]
struct Request {
    expected: Option<u64>,
    next: Record,
    /// `Some(true)` if the client will hold the lock after this request.
    holds: Option<bool>,
    operation: Operation,
    sent: StoreTime,
}

impl Client {
    fn new(mode: Mode) -> Self {
        Self { id: HolderId::random(), mode, valid_until: None, request: None }
    }

    fn entry(&self) -> Entry {
        let id = self.id.clone();
        let mode = self.mode;
        let ttl_ms = u64::try_from(TTL.as_millis()).unwrap();
        Entry { id, mode, ttl_ms, label: String::new(), since: 0, tokens: 1, origin: None }
    }
}

/// The store and its clients, whose clocks all show the same time.
#[derive(Debug)]
struct World {
    now: StoreTime,
    version: Option<u64>,
    record: Record,
    last_version: u64,
    /// Whether the store removes unused records, as the in-memory store and the local-file store do.
    removes_idle: bool,
    last_removed: u64,
    last_token: u64,
    clients: Vec<Client>,
}

impl World {
    fn new(modes: &[Mode], removes_idle: bool) -> Self {
        Self {
            now: StoreTime(1_000_000),
            version: None,
            record: Record::default(),
            last_version: 0,
            removes_idle,
            last_removed: 0,
            last_token: 0,
            clients: modes.iter().map(|mode| Client::new(*mode)).collect(),
        }
    }

    /// Returns a client's estimate of the time. Each client's estimate has a different error.
    fn view(&self, client: usize, uncertainty: u64) -> ExpiryView {
        let (early, late) = [(uncertainty, 0), (0, uncertainty), (uncertainty, uncertainty)][client % 3];
        let earliest = StoreTime(self.now.0 - early);
        let latest = StoreTime(self.now.0 + late);
        ExpiryView { now: StoreNow { earliest, latest, unix_micros: latest.0 }, ..ExpiryView::default() }
    }

    fn apply(&mut self, event: Event, uncertainty: u64) {
        match event {
            Event::Wait(time) => self.now = self.now + time,
            Event::Send(client, operation) => self.send(client, operation, uncertainty),
            Event::Arrive(client, has_reply) => self.arrive(client, has_reply),
            Event::Crash(client) => self.clients[client] = Client::new(self.clients[client].mode),
            Event::Purge => {
                let has_request = self.clients.iter().any(|client| client.request.is_some());
                // After a purge, the next token is the current time in microseconds. That token must be larger than the
                // last one (rule F1).
                let is_past = self.now.0 - uncertainty > self.record.last_token;
                if !self.removes_idle && self.record.is_idle() && !has_request && is_past {
                    (self.version, self.record) = (None, Record::default());
                }
            }
        }
        self.check();
    }

    fn send(&mut self, index: usize, operation: Operation, uncertainty: u64) {
        let view = self.view(index, uncertainty);
        let mut next = self.record.clone();
        let client = &mut self.clients[index];
        if client.request.is_some() {
            return;
        }
        let holds = match operation {
            Operation::Acquire(kind) => {
                matches!(next.acquire(client.entry(), kind, &view), AcquireOutcome::Granted(_)).then_some(true)
            }
            Operation::Renew => Some(next.renew(&client.id, &view).is_some()),
            Operation::Remove => {
                client.valid_until = None;
                next.remove(&client.id, &view);
                None
            }
        };
        client.request = Some(Request { expected: self.version, next, holds, operation, sent: self.now });
    }

    fn arrive(&mut self, index: usize, has_reply: bool) {
        let Some(Request { expected, next, holds, operation, sent }) = self.clients[index].request.take() else {
            return;
        };
        // A new record must have a larger token than all removed records (rule E2).
        let is_outdated =
            self.removes_idle && self.version.is_none() && next.last_token <= self.last_removed && !next.is_idle();
        if expected != self.version || is_outdated {
            return;
        }
        self.check_tokens(&next);
        self.last_version += 1;
        (self.version, self.record) = (Some(self.last_version), next);
        if self.removes_idle && self.record.is_idle() {
            self.last_removed = self.last_removed.max(self.record.last_token);
            (self.version, self.record) = (None, Record { last_token: self.last_removed, ..Record::default() });
        }
        if !has_reply {
            return;
        }
        let client = &mut self.clients[index];
        let valid_until = sent + (TTL - drift(TTL));
        match (operation, holds) {
            (Operation::Acquire(_), Some(true)) => client.valid_until = Some(valid_until),
            // A late renewal does not revive a lost lease.
            (Operation::Renew, Some(true)) => {
                client.valid_until = client.valid_until.filter(|end| self.now < *end).map(|_| valid_until);
            }
            (Operation::Renew, _) => client.valid_until = None,
            (Operation::Remove, _) => client.id = HolderId::random(),
            (Operation::Acquire(_), _) => {}
        }
    }

    /// Each new lease has a larger token than any lease before it.
    fn check_tokens(&mut self, next: &Record) {
        for holder in &next.holders {
            if self.record.holder(&holder.entry.id).is_none_or(|before| before.token != holder.token) {
                assert!(holder.token > self.last_token, "{} after {}", holder.token, self.last_token);
                self.last_token = holder.token;
            }
        }
    }

    fn check(&self) {
        let is_valid = |client: &&Client| client.valid_until.is_some_and(|end| self.now < end);
        let holders: Vec<_> = self.clients.iter().filter(is_valid).collect();
        for (index, one) in holders.iter().enumerate() {
            for other in &holders[index + 1..] {
                assert!(one.mode.is_compatible_with(other.mode), "two clients hold the lock: {self:#?}");
            }
        }
        for client in &holders {
            let Mode::Permit { limit } = client.mode else { continue };
            assert!(holders.len() <= limit.get() as usize, "too many clients have a permit: {self:#?}");
        }
        // If the lock is free, any write to the record also grants the lock to the first waiter. Simulate such a write.
        let mut next = self.record.clone();
        next.expire_and_grant(&self.view(0, 0));
        assert!(next.queue.is_empty() || !next.holders.is_empty(), "a client waits for a free lock: {self:#?}");
        assert!(next.queue.len() <= MAX_QUEUE);
        assert_eq!(Record::decode(self.record.encode().as_bytes()).unwrap(), self.record);
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let client = 0..3_usize;
    let operation = prop_oneof![
        3 => Just(Operation::Acquire(AcquireKind::Try)),
        4 => Just(Operation::Acquire(AcquireKind::Enqueue)),
        3 => Just(Operation::Acquire(AcquireKind::Refresh)),
        3 => Just(Operation::Renew),
        3 => Just(Operation::Remove),
    ];
    let event = prop_oneof![
        8 => (client.clone(), operation).prop_map(|(client, operation)| Event::Send(client, operation)),
        8 => (client.clone(), prop::bool::weighted(0.8))
            .prop_map(|(client, has_reply)| Event::Arrive(client, has_reply)),
        3 => (1..50_000_u64).prop_map(|micros| Event::Wait(Duration::from_micros(micros))),
        1 => Just(Event::Wait(TTL * 3)),
        1 => client.prop_map(Event::Crash),
        1 => Just(Event::Purge),
    ];
    prop::collection::vec(event, 1..120)
}

fn modes() -> impl Strategy<Value = Vec<Mode>> {
    let permit = |limit| Mode::Permit { limit: NonZeroU32::new(limit).unwrap() };
    prop_oneof![
        Just(vec![Mode::Exclusive; 3]),
        Just(vec![Mode::Exclusive, Mode::Shared, Mode::Shared]),
        Just(vec![permit(2); 3]),
        Just(vec![permit(1), permit(2), permit(3)]),
    ]
}

fn cases() -> u32 {
    if std::env::var_os("DLOCK_TEST_FULL").is_some_and(|full| full == "1") { 4_000 } else { 1_000 }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..crate::seeded_config() })]

    #[test]
    fn holders_exclude_each_other_and_tokens_grow(
        modes in modes(), removes_idle: bool, uncertainty in 0..50_000_u64, events in events(),
    ) {
        let mut world = World::new(&modes, removes_idle);
        for event in events {
            world.apply(event, uncertainty);
        }
    }

    #[test]
    fn repeated_request_has_the_same_outcome(modes in modes(), removes_idle: bool, events in events()) {
        let mut world = World::new(&modes, removes_idle);
        for event in events {
            world.apply(event, 0);
        }
        let view = world.view(0, 0);
        for client in &world.clients {
            let first = world.record.acquire(client.entry(), AcquireKind::Enqueue, &view);
            let record = world.record.clone();
            prop_assert_eq!(&world.record.acquire(client.entry(), AcquireKind::Enqueue, &view), &first);
            prop_assert_eq!(&world.record, &record);
        }
    }
}
