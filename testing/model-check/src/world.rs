//! [`World`]: the combined state of the store, the network and the clients.

use crate::clock::{local_time, store_time};
use crate::network::Version;
use crate::{Action, Client, Fault, Message, Operation, Setup, Stage};
use dlock_core::__private::AcquireKind;
use dlock_core::backend::record::{Record, StoreTime};
use dlock_core::{HolderId, LockKey, Moment};

/// The combined state of the store, the network and the clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    /// The number of seconds since the start.
    tick: u8,
    /// The store's clock minus the local clock, in milliseconds.
    clock_offset: i64,
    pub(crate) version: Version,
    last_version: u8,
    pub(crate) record: Record,
    /// The largest fencing token in any removed record.
    last_removed: u64,
    /// The largest fencing token of all leases so far.
    last_token: u64,
    /// The tick of the last write, if the store forgets tokens.
    last_write: u8,
    pub(crate) clients: Vec<Client>,
    pub(crate) network: Vec<Message>,
    /// The holder ids of clients that crashed.
    pub(crate) crashed: Vec<HolderId>,
    budget: Budget,
    pub(crate) violations: Violations,
}

/// The number of failures of each kind that may still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Budget {
    lost: u8,
    duplicates: u8,
    crashes: u8,
    jumps: u8,
    purges: u8,
}

/// Violations that must be recorded as they happen, because the resulting state does not reveal them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Violations {
    /// A fencing token was not larger than all previous ones.
    pub(crate) token: bool,
    /// A client treated a lease as valid again after losing it.
    pub(crate) revived: bool,
}

pub(crate) fn key() -> LockKey {
    LockKey::new("k").expect("a key")
}

impl World {
    pub(crate) fn new(setup: &Setup) -> Self {
        let mut world = Self {
            tick: 0,
            clock_offset: 0,
            version: None,
            last_version: 0,
            record: Record::default(),
            last_removed: 0,
            last_token: 0,
            last_write: 0,
            clients: (0..setup.modes.len()).map(|index| Client::new(index, 0, 0)).collect(),
            network: Vec::new(),
            crashed: Vec::new(),
            budget: Budget {
                lost: setup.lost,
                duplicates: setup.duplicates,
                crashes: setup.crashes,
                jumps: setup.jump_count,
                purges: setup.purges,
            },
            violations: Violations::default(),
        };
        if !setup.jumps.is_empty() {
            // A client can only notice a clock jump if it has read the clock before.
            (0..world.clients.len()).for_each(|index| world.read_clock(setup, index));
        }
        for index in 0..setup.queued {
            world.start(setup, index, Operation::Acquire(AcquireKind::Enqueue));
            while !world.network.is_empty() {
                world.deliver(setup, 0);
            }
        }
        world.normalize(setup);
        world
    }

    pub(crate) fn now(&self) -> Moment {
        local_time(self.tick)
    }

    pub(crate) fn store_time(&self) -> StoreTime {
        store_time(self.tick, self.clock_offset)
    }

    /// The events that can happen next.
    pub(crate) fn actions(&self, setup: &Setup) -> Vec<Action> {
        let mut actions = Vec::new();
        // A request counts towards `setup.pending` only while the client is waiting for the reply.
        let may_send = self.network.iter().filter(|message| message.is_awaited()).count() < setup.pending;
        for client in &self.clients {
            let operations = client.operations(setup, self.now()).into_iter().filter(|_| may_send);
            actions.extend(operations.map(|operation| Action::Start(client.index, operation)));
            if matches!(client.stage, Stage::Acquiring { .. }) && client.pending.is_none() && !setup.keeps_lock {
                actions.push(Action::GiveUp(client.index));
            }
            if self.budget.crashes > 0 && client.stage != Stage::Idle {
                actions.push(Action::Crash(client.index));
            }
        }
        for (position, message) in self.network.iter().enumerate() {
            actions.push(Action::Deliver(position));
            if self.budget.lost > 0 && message.is_awaited() {
                actions.push(Action::Lose(position));
            }
            if self.budget.duplicates > 0 && matches!(message, Message::Swap { .. }) {
                actions.push(Action::Duplicate(position));
            }
        }
        if self.budget.jumps > 0 {
            actions.extend(setup.jumps.iter().map(|by| Action::Jump(*by)));
        }
        if self.budget.purges > 0 && self.may_purge(setup) {
            actions.push(Action::Purge);
        }
        if self.tick < setup.ticks {
            actions.push(Action::Tick);
        }
        actions
    }

    /// Whether the store may purge the record (rule F1).
    fn may_purge(&self, setup: &Setup) -> bool {
        let has_request =
            self.network.iter().any(|message| matches!(message, Message::Swap { .. } | Message::Take { .. }));
        let is_old = if setup.forgets_tokens {
            self.tick > self.last_write
        } else {
            self.store_time().0 > self.record.last_token
        };
        self.version.is_some() && self.record.is_idle() && !has_request && is_old
    }

    /// Returns the state after an event, or `None` if the event has no effect.
    pub(crate) fn after(&self, setup: &Setup, action: Action) -> Option<Self> {
        let mut next = self.clone();
        next.act(setup, action);
        next.normalize(setup);
        (next != *self).then_some(next)
    }

    pub(crate) fn act(&mut self, setup: &Setup, action: Action) {
        match action {
            Action::Start(index, operation) => self.start(setup, index, operation),
            Action::GiveUp(index) => {
                let client = &mut self.clients[index];
                match client.stage {
                    Stage::Acquiring { in_doubt, refreshed, .. } if in_doubt || refreshed > Moment::MIN => {
                        client.stage = Stage::Withdrawing { in_doubt };
                    }
                    _ => client.finish(),
                }
            }
            Action::Deliver(position) => self.deliver(setup, position),
            Action::Duplicate(position) => {
                self.budget.duplicates -= 1;
                let mut copy = self.network[position].clone();
                if let Message::Swap { is_awaited, .. } = &mut copy {
                    *is_awaited = false;
                }
                self.network.insert(position + 1, copy);
                self.deliver(setup, position);
            }
            Action::Lose(position) => {
                self.budget.lost -= 1;
                let client = self.network[position].client();
                if let Message::Swap { is_awaited, .. } | Message::Take { is_awaited, .. } = &mut self.network[position]
                {
                    *is_awaited = false;
                } else {
                    self.network.remove(position);
                }
                self.fail_operation(setup, client);
            }
            Action::Crash(index) => {
                self.budget.crashes -= 1;
                let client = &mut self.clients[index];
                self.crashed.push(client.id());
                *client = Client::new(index, client.acquisition + 1, client.started);
                self.disconnect(index);
            }
            Action::Jump(by) => {
                self.budget.jumps -= 1;
                self.clock_offset += by;
            }
            Action::Purge => {
                self.budget.purges -= 1;
                self.remove_record();
                if setup.has(Fault::VersionsRepeat) {
                    self.last_version = 0;
                }
            }
            Action::Tick => {
                self.tick += 1;
                let now = self.now();
                for client in &mut self.clients {
                    if let Stage::Holding { valid_until, was_lost, .. } = &mut client.stage {
                        *was_lost |= now >= *valid_until;
                    }
                }
            }
        }
    }

    fn remove_record(&mut self) {
        self.version = None;
        self.record = Record { last_token: self.last_removed, ..Record::default() };
    }

    /// Drops all in-flight replies to a client. The client's requests may still arrive.
    pub(crate) fn disconnect(&mut self, index: usize) {
        self.network.retain_mut(|message| match message {
            Message::Swap { client, is_awaited, .. } | Message::Take { client, is_awaited, .. } if *client == index => {
                *is_awaited = false;
                true
            }
            other => other.client() != index,
        });
    }

    fn deliver(&mut self, setup: &Setup, position: usize) {
        let message = self.network.remove(position);
        if matches!(message, Message::Take { .. }) {
            return self.deliver_take(setup, position, message);
        }
        let Message::Swap { client, is_awaited, expected, is_at_gate, next, granted, operation, answer, sent } =
            message
        else {
            return self.receive(setup, message);
        };
        // After deleting an unused record, the store refuses to recreate it with an old token.
        let token = if setup.has(Fault::ComparesEndOfRange) { next.last_token } else { next.first_token() };
        let is_outdated = setup.removes_idle && self.version.is_none() && token <= self.last_removed && !next.is_idle();
        let reply = if expected == self.version && !is_outdated {
            self.write(setup, &next, &granted);
            if !is_at_gate {
                self.stop_takes();
            }
            let store_time = setup.replies_have_time.then(|| self.store_time());
            Message::Written { client, version: self.version, record: next, operation, answer, sent, store_time }
        } else {
            let version = self.version;
            let record = self.record.clone();
            let store_time = self.store_time();
            Message::Conflict { client, operation, version, record, sent, store_time }
        };
        if is_awaited {
            self.network.insert(position, reply);
        }
    }

    pub(crate) fn write(&mut self, setup: &Setup, next: &Record, granted: &[HolderId]) {
        for holder in &next.holders {
            if self.record.holder(&holder.entry.id).is_none_or(|before| before.token != holder.token) {
                self.violations.token |= holder.token <= self.last_token;
                self.last_token = self.last_token.max(holder.last_token());
            }
        }
        if setup.forgets_tokens {
            self.last_write = self.tick;
        }
        self.record = next.clone();
        self.last_version += 1;
        self.version = Some(self.last_version);
        if setup.removes_idle && next.is_idle() {
            self.last_removed = self.last_removed.max(next.last_token);
            self.remove_record();
        }
        for holder in next.holders.iter().filter(|holder| setup.waiters_read && granted.contains(&holder.entry.id)) {
            let waiter = self.clients.iter().find(|client| client.id() == holder.entry.id);
            let granted = |waiter: &Client| Message::Granted { client: waiter.index, holder: holder.clone() };
            self.network.extend(waiter.map(granted));
        }
    }

    /// Clears irrelevant details to reduce the number of distinct states.
    fn normalize(&mut self, setup: &Setup) {
        let clear_since = |record: &mut Record| {
            let holders = record.holders.iter_mut().map(|holder| &mut holder.entry);
            holders.chain(record.queue.iter_mut().map(|waiter| &mut waiter.entry)).for_each(|entry| entry.since = 0);
        };
        clear_since(&mut self.record);
        if setup.has(Fault::VersionsRepeat) {
            return;
        }
        // Versions never repeat, so the model only needs to know whether a version is the current one (1) or not (0).
        let present = self.version;
        self.last_version = 1;
        let renumber = |version: &mut Version| *version = version.map(|number| u8::from(Some(number) == present));
        for client in &mut self.clients {
            // Remove outdated records from the cache, because a write based on them always fails with a conflict.
            client.cached.take_if(|(version, _)| Some(*version) != present);
            if let Some((version, record)) = &mut client.cached {
                *version = u8::from(Some(*version) == present);
                clear_since(record);
            }
        }
        self.network.retain_mut(|message| match message {
            Message::Swap { is_awaited, expected, next, .. } => {
                renumber(expected);
                clear_since(next);
                // A late request has no effect if it expects an old version.
                *is_awaited || *expected != Some(0)
            }
            Message::Take { is_awaited, is_stopped, .. } => *is_awaited || !*is_stopped,
            Message::Written { version, record, .. } | Message::Conflict { version, record, .. } => {
                renumber(version);
                clear_since(record);
                true
            }
            Message::Granted { holder, .. } => {
                holder.entry.since = 0;
                true
            }
        });
        renumber(&mut self.version);
    }

    pub(crate) fn waiting(&self) -> Vec<usize> {
        let is_waiting =
            |client: &&Client| matches!(client.stage, Stage::Acquiring { kind, .. } if kind != AcquireKind::Try);
        self.clients.iter().filter(is_waiting).map(|client| client.index).collect()
    }

    /// The operation that a client starts next if there are no failures.
    pub(crate) fn next_operation(&self, setup: &Setup, index: usize) -> Option<Operation> {
        let client = &self.clients[index];
        match &client.stage {
            _ if client.pending.is_some() => None,
            Stage::Idle => None,
            Stage::Acquiring { sent, refreshed, .. } => {
                // A waiter refreshes its queue entry once per second.
                let is_due = *refreshed == Moment::MIN || (*sent < self.now() && !setup.has(Fault::NeverRefreshes));
                client.operations(setup, self.now()).first().copied().filter(|_| is_due)
            }
            Stage::Holding { .. } => Some(Operation::Release),
            Stage::Releasing { .. } | Stage::Withdrawing { .. } => {
                client.operations(setup, self.now()).first().copied()
            }
        }
    }
}
