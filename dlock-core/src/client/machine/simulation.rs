//! Drives the machines of three clients with random events, against a model of a store.
//!
//! After each event, the simulation checks both promises: the holders exclude each other, and tokens grow. At the end,
//! the store stops failing, and every task must get its answer. A failure names its seed, and the same seed gives the
//! same events.

use super::*;
use crate::simulation::seeds::{seeds, variable};
use crate::{Deadline, ErrorKind, HolderId, Lifetime, LockKey, valid_until};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::VecDeque;

const SEEDS: u64 = 3_000;
const EVENTS: usize = 400;
const TTL: Duration = Duration::from_secs(3);

struct Task {
    client: usize,
    id: TaskId,
    /// The largest token of all holds that had started when the task arrived.
    earlier_token: u64,
    time_up: Moment,
    answer_by: Moment,
    stage: Stage,
}

#[derive(Clone)]
enum Stage {
    Waiting,
    Offered(Arc<Hold>),
    Holding(Arc<Hold>),
    Done,
}

struct Client {
    machine: Machine<usize, usize>,
    request: Option<Wanted>,
    /// A grant that is on its way to the client.
    granted: Option<Grant<usize>>,
}

struct StoreLease {
    mode: Mode,
    deadline: Deadline,
    /// [`Moment::MIN`] after the release.
    expires: Moment,
    /// Whether the client has given the lease up.
    is_given_up: bool,
}

/// A message to the store, or from it, that has not arrived yet.
enum InFlight {
    Renewal {
        client: usize,
        id: LeaseId,
        lease: usize,
        sent: Moment,
    },
    Release(usize),
    /// An extra request that waits for its slot.
    UnsentExtra {
        client: usize,
        id: super::ExtraId,
    },
    Extra {
        client: usize,
        id: super::ExtraId,
    },
    ReplyToExtra {
        client: usize,
        id: super::ExtraId,
        grant: Option<Grant<usize>>,
    },
}

struct World {
    random: StdRng,
    now: Moment,
    clients: Vec<Client>,
    tasks: Vec<Task>,
    leases: Vec<StoreLease>,
    /// The clients in the store's queue.
    queue: VecDeque<usize>,
    in_flight: Vec<InFlight>,
    last_granted: u64,
    started_tokens: BTreeSet<u64>,
    /// How many holds began without a request to the store.
    hand_overs: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let permit = Mode::Permit { limit: random.random_range(2..5u32).try_into().unwrap() };
        let modes = [[Mode::Exclusive; 3], [Mode::Exclusive, Mode::Shared, Mode::Shared], [permit; 3]];
        let clients = modes[random.random_range(0..3)].map(|mode| {
            let settings = MachineSettings {
                key: LockKey::new("k").unwrap(),
                mode,
                margin: Duration::from_millis([0, 0, 1_000][random.random_range(0..3)]),
                local_window: Duration::from_millis([0, 10, 500, 60_000][random.random_range(0..4)]),
                op_timeout: Duration::from_secs(5),
                lifetime: Lifetime::Lease,
            };
            Client { machine: Machine::new(settings), request: None, granted: None }
        });
        Self {
            random,
            now: Moment::from_nanos(1_000_000_000_000),
            clients: clients.into(),
            tasks: Vec::new(),
            leases: Vec::new(),
            queue: VecDeque::new(),
            in_flight: Vec::new(),
            last_granted: 0,
            started_tokens: BTreeSet::new(),
            hand_overs: 0,
        }
    }

    /// Gives a machine an event, and carries out its actions.
    fn handle<R>(&mut self, client: usize, event: impl FnOnce(&mut Machine<usize, usize>, Moment) -> R) -> R {
        let result = event(&mut self.clients[client].machine, self.now);
        for action in self.clients[client].machine.take_actions() {
            match action {
                Action::Request(wanted) => {
                    assert!(self.clients[client].request.replace(wanted).is_none(), "two requests at once");
                }
                Action::RequestExtra(id, _) if self.random.random_bool(0.5) => {
                    self.in_flight.push(InFlight::UnsentExtra { client, id });
                }
                Action::RequestExtra(id, _) => self.in_flight.push(InFlight::Extra { client, id }),
                Action::Cancel(cancel) => cancel.fire(),
                Action::Offer(task, hold, _) => self.answer(task, Stage::Offered(hold)),
                Action::Refuse(task, _) => self.answer(task, Stage::Done),
                Action::Renew { id, lease, .. } => {
                    assert!(!self.leases[lease].is_given_up, "a released lease is renewed");
                    self.in_flight.push(InFlight::Renewal { client, id, lease, sent: self.now });
                }
                Action::Release(lease) => self.give_up(lease),
                Action::Lasts { hold, .. } => assert!(!hold.ended.is_set(), "a hold is watched after its end"),
                Action::Ended { hold, .. } => {
                    assert!(!hold.ended.is_set(), "a hold ended twice");
                    hold.ended.set();
                }
            }
        }
        let is_requested = self.clients[client].request.as_ref().is_some_and(|wanted| !wanted.cancel.is_fired());
        let is_waiting = |task: &Task| task.client == client && matches!(task.stage, Stage::Waiting);
        assert!(
            !is_requested || self.tasks.iter().any(is_waiting),
            "no task waits, but the request stays in the store"
        );
        result
    }

    fn answer(&mut self, task: usize, stage: Stage) {
        match (&self.tasks[task].stage, &stage) {
            (Stage::Waiting, _) => self.tasks[task].stage = stage,
            // The task was dropped while it waited for the store to remove the queue entry.
            (Stage::Done, Stage::Done) => {}
            _ => panic!("a task that does not wait got an answer"),
        }
    }

    fn give_up(&mut self, lease: usize) {
        assert!(!std::mem::replace(&mut self.leases[lease].is_given_up, true), "a lease is released twice");
        self.in_flight.push(InFlight::Release(lease));
    }

    fn arrive(&mut self, client: usize) {
        let limit = self.random.random_bool(0.3).then(|| Duration::from_millis(self.random.random_range(1..2_000)));
        let time_up = limit.map_or(Moment::MAX, |limit| self.now + limit);
        let first_answer_by = if self.random.random_bool(0.2) { self.now + FIRST_ANSWER * 8 } else { Moment::MIN };
        let answer_by = time_up.max(self.now + FIRST_ANSWER).max(first_answer_by) + GRACE;
        let earlier_token = self.started_tokens.last().copied().unwrap_or_default();
        let task = self.tasks.len();
        self.tasks.push(Task { client, id: 0, earlier_token, time_up, answer_by, stage: Stage::Waiting });
        let terms = Terms { label: "".into(), max_hold: None, is_bulk: false, first_answer_by, is_spawned: false };
        self.tasks[task].id = self.handle(client, |machine, now| machine.arrive(task, &terms, limit.is_some(), now));
    }

    /// Lets a task receive its guard or release it. A task that is dropped gives up instead.
    fn run_task(&mut self, task: usize, is_dropped: bool) {
        let Task { client, id, earlier_token, .. } = self.tasks[task];
        match self.tasks[task].stage.clone() {
            Stage::Waiting if is_dropped => {
                self.tasks[task].stage = Stage::Done;
                self.handle(client, |machine, now| machine.leave(id, now));
            }
            Stage::Offered(hold) if !is_dropped => {
                let max_hold = self.random.random_bool(0.2).then_some(Duration::from_millis(700));
                if self.handle(client, |machine, now| machine.start(&hold, max_hold, now)).is_err() {
                    return self.run_task(task, true);
                }
                let is_exclusive = self.clients[client].machine.settings.mode == Mode::Exclusive;
                let last = self.started_tokens.last().copied().unwrap_or_default();
                assert!(hold.token.0 > if is_exclusive { last } else { earlier_token }, "a token did not grow");
                assert!(self.started_tokens.insert(hold.token.0), "a token was used twice");
                self.tasks[task].stage = Stage::Holding(hold);
            }
            Stage::Offered(hold) | Stage::Holding(hold) => {
                self.tasks[task].stage = Stage::Done;
                let offers = self.count(|stage| matches!(stage, Stage::Offered(_)));
                let now = self.now;
                let is_valid = |stage: &Stage| matches!(stage, Stage::Holding(hold) if now < hold.valid_until());
                let others = self.count(is_valid);
                if let (_, Some(lease)) = self.handle(client, |machine, now| machine.release(&hold, now)) {
                    self.give_up(lease);
                }
                assert_eq!(self.count(is_valid), others, "a release took the lock from another task");
                self.hand_overs += self.count(|stage| matches!(stage, Stage::Offered(_))) - offers;
            }
            Stage::Waiting | Stage::Done => {}
        }
    }

    fn count(&self, which: impl Fn(&Stage) -> bool) -> usize {
        self.tasks.iter().filter(|task| which(&task.stage)).count()
    }

    /// Lets the store work on a client's request.
    fn serve(&mut self, client: usize, may_fail: bool) {
        if let Some(grant) = self.clients[client].granted.take() {
            return self.end_request(client, Some(grant));
        }
        let Some(wanted) = &self.clients[client].request else { return };
        let (tokens, is_cancelled) = (wanted.tokens, wanted.cancel.is_fired());
        self.handle(client, |machine, now| machine.progress(Progress::Running, now));
        if may_fail && self.random.random_bool(0.15) {
            let failure = [Progress::Failing, Progress::Outage, Progress::Failed][self.random.random_range(0..3)];
            let failure = failure(Error::new(ErrorKind::Unavailable, "down"));
            return self.handle(client, |machine, now| machine.progress(failure, now));
        }
        if !self.queue.contains(&client) {
            self.queue.push_back(client);
        }
        let mode = self.clients[client].machine.settings.mode;
        let is_free = self.queue[0] == client && self.has_room_for(mode);
        // The grant can cross the cancellation.
        let is_granted = is_free && (!is_cancelled || self.random.random_bool(0.5));
        if !is_granted && !is_cancelled {
            return self.handle(client, |machine, now| machine.progress(Progress::Queued(None), now));
        }
        self.queue.retain(|other| *other != client);
        match is_granted.then(|| self.grant(mode, tokens)) {
            Some(grant) if may_fail && self.random.random_bool(0.5) => self.clients[client].granted = Some(grant),
            grant => self.end_request(client, grant),
        }
    }

    fn has_room_for(&self, mode: Mode) -> bool {
        let holders = self.leases.iter().filter(|lease| self.now < lease.expires).map(|lease| lease.mode);
        fit_together(&holders.chain([mode]).collect::<Vec<_>>())
    }

    fn end_request(&mut self, client: usize, grant: Option<Grant<usize>>) {
        self.clients[client].request = None;
        self.handle(client, |machine, now| machine.request_ended(grant, now));
    }

    fn grant(&mut self, mode: Mode, wanted: u32) -> Grant<usize> {
        // A store may grant more or fewer tokens than requested.
        let count = [wanted.into(), wanted.into(), 1, 2, 1024][self.random.random_range(0..5)];
        let tokens = self.last_granted + 1..=self.last_granted + count;
        self.last_granted += count;
        let follows_wait = self.random.random_bool(0.3);
        let time = if follows_wait { TTL * 9 / 10 } else { TTL };
        let deadline = Deadline::new(valid_until(self.now, time));
        self.leases.push(StoreLease { mode, deadline: deadline.clone(), expires: self.now + time, is_given_up: false });
        let is_in_doubt = self.random.random_bool(0.1);
        Grant {
            lease: self.leases.len() - 1,
            holder: HolderId::from_store("h"),
            label: "".into(),
            tokens,
            deadline,
            ttl: TTL,
            follows_wait,
            is_in_doubt,
        }
    }

    fn deliver(&mut self, index: usize, may_fail: bool) {
        match self.in_flight.remove(index) {
            InFlight::UnsentExtra { client, id } => {
                self.handle(client, |machine, _| machine.extra_is_admitted(id));
                self.in_flight.push(InFlight::Extra { client, id });
                self.deliver(self.in_flight.len() - 1, may_fail);
            }
            InFlight::Extra { client, id } => {
                let mode = self.clients[client].machine.settings.mode;
                let grant = (self.queue.is_empty() && self.has_room_for(mode)).then(|| self.grant(mode, 1));
                self.in_flight.push(InFlight::ReplyToExtra { client, id, grant });
            }
            InFlight::ReplyToExtra { client, id, grant } => {
                self.handle(client, |machine, now| machine.extra_ended(id, grant, now));
            }
            InFlight::Release(lease) => self.leases[lease].expires = Moment::MIN,
            InFlight::Renewal { client, id, lease, sent } => {
                let lease = &mut self.leases[lease];
                let outcome = if may_fail && self.random.random_bool(0.3) {
                    Renewal::Failed
                } else if self.now < lease.expires {
                    lease.expires = self.now + TTL;
                    if lease.deadline.extend(self.now, valid_until(sent, TTL)) {
                        Renewal::Extended
                    } else {
                        Renewal::Gone
                    }
                } else {
                    Renewal::Gone
                };
                self.handle(client, |machine, now| machine.renewed(id, outcome, now));
            }
        }
    }

    /// Fires the timers that become due. A process that is paused fires them late.
    fn pass_time(&mut self, by: Duration, is_paused: bool) {
        let end = self.now + by;
        if is_paused {
            self.tasks.iter_mut().for_each(|task| task.answer_by = task.answer_by + by);
            self.now = end;
            return;
        }
        loop {
            for client in 0..self.clients.len() {
                if self.clients[client].machine.next_tick() <= self.now {
                    self.handle(client, Machine::tick);
                    assert!(self.clients[client].machine.next_tick() > self.now, "the timer spins");
                }
                let Client { machine, request, .. } = &self.clients[client];
                let has_extra = !machine.extras.is_empty();
                let is_served = request.is_some()
                    || has_extra
                    || machine.leases.defers_request(&machine.settings, self.now).is_some();
                assert!(is_served || machine.waiters.is_empty(), "tasks wait, but the store does not know it");
            }
            for task in 0..self.tasks.len() {
                let Task { client, id, time_up, answer_by, stage: Stage::Waiting, .. } = self.tasks[task] else {
                    continue;
                };
                assert!(self.now <= answer_by, "a task waits beyond its time limit");
                if time_up <= self.now {
                    self.tasks[task].time_up = self.handle(client, |machine, now| machine.time_up(id, now));
                }
            }
            if self.now == end {
                return;
            }
            let ticks = self.clients.iter().map(|client| client.machine.next_tick());
            let limits = self.tasks.iter().filter(|task| matches!(task.stage, Stage::Waiting)).map(|task| task.time_up);
            self.now = ticks.chain(limits).fold(end, Moment::min).max(self.now);
        }
    }

    fn random_event(&mut self) {
        let client = self.random.random_range(0..self.clients.len());
        let active: Vec<_> =
            (0..self.tasks.len()).filter(|task| !matches!(self.tasks[*task].stage, Stage::Done)).collect();
        let task = active.get(self.random.random_range(0..active.len().max(1))).copied();
        let message = self.random.random_range(0..self.in_flight.len().max(1));
        match (self.random.random_range(0..100), task) {
            (0..12, _) => self.arrive(client),
            (12..55, Some(task)) => self.run_task(task, false),
            (55..58, Some(task)) => self.run_task(task, true),
            (58..76, _) => self.serve(client, true),
            (76..86, _) if !self.in_flight.is_empty() => self.deliver(message, true),
            (86..88, _) => {
                let by = Duration::from_millis(self.random.random_range(0..4_000));
                let is_paused = self.random.random_bool(0.5);
                self.pass_time(by, is_paused);
            }
            _ => {
                let by = Duration::from_millis(self.random.random_range(0..20));
                self.pass_time(by, false);
            }
        }
    }

    fn check_exclusion(&self) {
        let mut modes = Vec::new();
        for task in &self.tasks {
            let Stage::Holding(hold) = &task.stage else { continue };
            // `valid_until` does not change the hold, so this check does not hide a hold that would come back to life.
            if self.now < hold.valid_until() {
                assert!(!hold.ended.is_set(), "a lost lock is valid again");
                modes.push(self.clients[task.client].machine.settings.mode);
                let is_in_store = |lease: &StoreLease| self.now < lease.expires && !lease.is_given_up;
                assert!(self.leases.iter().any(is_in_store), "a task holds a lock whose lease is gone");
            }
        }
        assert!(fit_together(&modes), "these holders don't exclude each other: {modes:?}");
    }

    /// Lets all tasks finish, without further failures.
    fn finish(&mut self) {
        let end = self.now + Duration::from_secs(60);
        while self.count(|stage| !matches!(stage, Stage::Done)) > 0
            || self.clients.iter().any(|client| client.request.is_some())
            || !self.in_flight.is_empty()
        {
            assert!(self.now < end, "a waiter was forgotten");
            (0..self.clients.len()).for_each(|client| self.serve(client, false));
            (0..self.tasks.len()).for_each(|task| self.run_task(task, false));
            while !self.in_flight.is_empty() {
                self.deliver(0, false);
            }
            self.check_exclusion();
            self.pass_time(Duration::from_millis(5), false);
        }
        assert!(self.leases.iter().all(|lease| lease.is_given_up), "a lease was left behind");
        assert!(self.clients.iter().all(|client| client.machine.next_tick() == Moment::MAX), "a timer was left behind");
    }
}

fn fit_together(modes: &[Mode]) -> bool {
    match modes.first() {
        Some(Mode::Permit { limit }) => modes.len() as u64 <= u64::from(limit.get()),
        _ => modes.len() <= 1 || modes.iter().all(|mode| *mode == Mode::Shared),
    }
}

#[test]
fn random_events_keep_both_promises_and_forget_no_waiter() {
    let (mut holds, mut hand_overs) = (0, 0);
    for seed in seeds(SEEDS) {
        let mut world = World::new(seed);
        for _ in 0..EVENTS {
            world.random_event();
            world.check_exclusion();
        }
        world.finish();
        holds += world.started_tokens.len();
        hand_overs += world.hand_overs;
    }
    assert!(
        variable("SEED").is_some() || holds > 10_000 && hand_overs > 1_000,
        "the simulation reached only {holds} holds and {hand_overs} hand-overs"
    );
}

#[test]
fn late_renewal_does_not_end_a_lease_that_is_being_released() {
    for is_released in [true, false] {
        let mut world = World::new(0);
        world.arrive(0);
        world.serve(0, false);
        world.run_task(0, false);
        if is_released {
            world.run_task(0, false);
        }
        world.handle(0, |machine, now| machine.renewed(0, Renewal::Gone, now));
        assert_eq!(world.leases[0].deadline.cause(), (!is_released).then_some(LostCause::Revoked));
    }
}

#[test]
fn extra_request_serves_only_the_tasks_that_came_before_it_was_sent() {
    for is_before in [true, false] {
        let is_of_permits = |world: &World| matches!(world.clients[0].machine.settings.mode, Mode::Permit { .. });
        let mut world = (0..).map(World::new).find(is_of_permits).unwrap();
        let mode = world.clients[0].machine.settings.mode;
        let free_permit = |world: &mut World| Some(Grant { follows_wait: false, ..world.grant(mode, 1) });
        (0..3).for_each(|_| world.arrive(0));
        world.clients[0].machine.settings.mode = Mode::Permit { limit: 10.try_into().unwrap() };
        let grant = free_permit(&mut world);
        world.end_request(0, grant);
        let (InFlight::Extra { id, .. } | InFlight::UnsentExtra { id, .. }) = world.in_flight[0] else { panic!() };
        if is_before {
            world.arrive(0);
        }
        world.handle(0, |machine, _| machine.extra_is_admitted(id));
        let grant = free_permit(&mut world);
        if !is_before {
            world.arrive(0);
        }
        world.run_task(2, true);
        world.handle(0, |machine, now| machine.extra_ended(id, grant, now));
        assert_eq!(matches!(world.tasks[3].stage, Stage::Offered(_)), is_before);
    }
}
