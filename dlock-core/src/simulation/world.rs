//! [`World`]: one run of the simulation.

use super::chance::{one_in, pick, with_seed};
use super::hosts::{Host, Hosts};
use super::model::{History, Model, Rule};
use super::network::Link;
use super::notes::{Notes, Texts};
use super::records::{Records, Table};
use super::scopes::WaitGraph;
use super::sessions::{Server, Sessions};
use super::settings::{Settings, Stores};
use super::{events, work};
use crate::moving::offset::OffsetBackend;
use crate::record::RecordBackend;
use crate::session::SessionBackend;
use crate::{BoxFuture, Cancel, Clock, LockBackend, Locks, Moment, StoreMove, locked};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Above all tokens of both stores.
pub(super) const TOKEN_OFFSET: u64 = 4_000_000_000_000_000;
pub(super) const PROCESSES: usize = 3;

/// The stores that a client uses. Without a move, each client has the old store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Url {
    Old,
    Both,
    New,
}

#[derive(Clone)]
pub(super) struct Process {
    pub(super) id: usize,
    pub(super) url: Url,
    pub(super) host: Arc<Host>,
    pub(super) locks: Locks,
    /// To the record store, and to the session store.
    pub(super) links: [Link; 2],
    pub(super) crashed: Cancel,
}

pub(super) struct World {
    hosts: Hosts,
    /// The host of all that is no program. It is never paused.
    pub(super) operator: Arc<Host>,
    pub(super) clock: Clock,
    pub(super) settings: Settings,
    /// Faults begin until this moment.
    pub(super) busy_until: Moment,
    /// Tasks begin calls until this moment.
    pub(super) calls_until: Mutex<Moment>,
    /// Whether a run with only one fault has had it.
    pub(super) is_fault_spent: AtomicBool,
    pub(super) table: Arc<Mutex<Table>>,
    pub(super) server: Arc<Mutex<Server>>,
    notes: [Texts; 2],
    /// Whether each job begins with a full history, so that new ids move old ones to its archive.
    pub(super) has_earlier_ids: bool,
    /// The processes in which tasks begin their calls.
    pub(super) processes: Mutex<Vec<Process>>,
    /// Also those that have been replaced.
    pub(super) all_processes: Mutex<Vec<Process>>,
    /// The URL of new processes.
    pub(super) url: Mutex<Url>,
    /// The calls that no task waits for.
    pub(super) rivals: Mutex<Vec<JoinHandle<()>>>,
    /// The futures that their tasks neither poll nor drop.
    pub(super) kept: Mutex<Vec<BoxFuture<()>>>,
    pub(super) waits: Mutex<WaitGraph>,
    /// When the last fault ends.
    healthy_from: Mutex<Moment>,
    /// From when until when the operator has made the switch of a move.
    pub(super) switching: Mutex<Option<(Moment, Moment)>>,
    /// Wakes an operator who waits for the worst moment to make the switch.
    pub(super) parking: Notify,
    /// The calls whose process has ended before it could take their tickets back.
    pub(super) cut_off: Mutex<Vec<(usize, Process)>>,
    last_number: AtomicUsize,
    model: Mutex<Model>,
}

pub(super) fn run(seed: u64) -> History {
    with_seed(seed, || {
        events::take();
        let world = Arc::new(World::new());
        let run = world.operator.runtime.spawn(world.clone().run());
        world.hosts.run_until_idle();
        while !run.is_finished() {
            world.audit();
            world.hosts.advance();
            world.hosts.run_until_idle();
        }
        if let Err(panic) = world.operator.runtime.block_on(run) {
            world.model().violation(Rule::NoPanic, panic);
        }
        world.model().meet(Rule::NoPanic);
        let history = world.model().finish(world.settings.op_timeout);
        drop(std::mem::take(&mut *locked(&world.kept)));
        world.hosts.shut_down();
        history
    })
}

impl World {
    fn new() -> Self {
        let hosts = Hosts::default();
        let operator = hosts.add();
        let clock = operator.clock.clone();
        let settings = Settings::random(clock.now());
        let mut model = Model::new(clock.clone());
        model.note(format_args!("{settings:?}"));
        let night = settings.night.clone().unwrap_or(Moment::MIN..Moment::MIN);
        let busy_until = clock.now() + settings.busy + night.end.since(night.start);
        let notes: [Texts; 2] = Default::default();
        let has_earlier_ids = one_in(3);
        if has_earlier_ids {
            let is_in_sessions = matches!(settings.stores, Stores::Sessions | Stores::SessionsToRecords);
            super::jobs::store_earlier_ids(&notes[usize::from(is_in_sessions)]);
        }
        Self {
            hosts,
            operator,
            busy_until,
            calls_until: Mutex::new(busy_until),
            is_fault_spent: AtomicBool::new(false),
            table: Arc::new(Mutex::new(Table::new(one_in(4).then(|| pick(work::KEYS)), settings.has_gates))),
            server: Arc::new(Mutex::new(Server::new(one_in(2)))),
            notes,
            has_earlier_ids,
            processes: Mutex::default(),
            all_processes: Mutex::default(),
            url: Mutex::new(if settings.has_move() && one_in(2) { Url::Both } else { Url::Old }),
            rivals: Mutex::default(),
            kept: Mutex::default(),
            waits: Mutex::default(),
            healthy_from: Mutex::new(night.end),
            switching: Mutex::default(),
            parking: Notify::new(),
            cut_off: Mutex::default(),
            last_number: AtomicUsize::new(0),
            model: Mutex::new(model),
            settings,
            clock,
        }
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        locked(&self.model)
    }

    /// A number that no other call or process has.
    pub(super) fn number(&self) -> usize {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// A sleep of the operator, which skips the night.
    pub(super) async fn sleep(&self, time: Duration) {
        let end = self.clock.now() + time;
        let night = self.settings.night.as_ref().filter(|night| night.contains(&end));
        self.clock.sleep_until(night.map_or(end, |night| night.end)).await;
    }

    pub(super) fn links(&self, host: &Arc<Host>) -> [Link; 2] {
        [(); 2].map(|()| Link::new(host.clone(), self.operator.clone(), self.settings.delays))
    }

    pub(super) fn records(&self, link: Link) -> Records {
        let notes = Notes { link: link.clone(), texts: self.notes[0].clone() };
        Records { link, notes, table: self.table.clone(), clock_error: Duration::ZERO, ignores_inboxes: one_in(8) }
    }

    /// The backend of the only or old store, and that of the other one.
    fn backends(&self, [to_records, to_sessions]: [Link; 2]) -> [Arc<dyn LockBackend>; 2] {
        let records = Arc::new(RecordBackend::with_store(self.records(to_records)));
        let clock = to_sessions.clock().clone();
        let notes = Notes { link: to_sessions.clone(), texts: self.notes[1].clone() };
        let sessions = Sessions { link: to_sessions, notes, server: self.server.clone() };
        let sessions = Arc::new(SessionBackend::new(sessions, clock, self.settings.op_timeout));
        match self.settings.stores {
            Stores::Records | Stores::RecordsToSessions => [records, sessions],
            Stores::Sessions | Stores::SessionsToRecords => [sessions, records],
        }
    }

    pub(super) fn store_move(&self, links: [Link; 2]) -> StoreMove {
        StoreMove::between(self.backends(links), TOKEN_OFFSET, self.settings.op_timeout).unwrap()
    }

    /// Starts a program with the present URL.
    pub(super) fn start_process(&self) -> Process {
        let host = self.hosts.add();
        self.settings.night.iter().for_each(|night| host.pause(night.clone()));
        let process = self.client(host, *locked(&self.url));
        self.model().note(format_args!("process {} starts with the URL {:?}", process.id, process.url));
        locked(&self.all_processes).push(process.clone());
        process
    }

    /// A client that meets no faults, and sees all locks.
    pub(super) fn operator_client(&self) -> Process {
        self.client(self.operator.clone(), if self.settings.has_move() { Url::Both } else { Url::Old })
    }

    pub(super) fn client(&self, host: Arc<Host>, url: Url) -> Process {
        let _runtime = host.runtime.enter();
        let id = self.number();
        let links = self.links(&host);
        let [old, new] = self.backends(links.clone());
        let backend = match url {
            Url::Old => old,
            Url::Both => self.store_move(links.clone()).backend(),
            Url::New => OffsetBackend::wrap(new, TOKEN_OFFSET),
        };
        let builder = Locks::builder(backend).ttl(self.settings.ttl).op_timeout(self.settings.op_timeout);
        let locks = builder.label(format!("process {id}")).build().unwrap();
        Process { id, url, host: host.clone(), locks, links, crashed: Cancel::new() }
    }

    pub(super) fn add_fault_until(&self, end: Moment) {
        let mut known = locked(&self.healthy_from);
        *known = end.max(*known);
    }

    pub(super) fn healthy_from(&self) -> Moment {
        *locked(&self.healthy_from)
    }

    /// From this moment on, the stores have forgotten all that the faults have left behind.
    pub(super) fn calm_from(&self) -> Moment {
        self.healthy_from() + self.settings.latest_request() + (self.settings.ttl + self.settings.op_timeout) * 3
    }

    pub(super) fn has_had_faults(&self) -> bool {
        self.healthy_from() != Moment::MIN
    }

    pub(super) fn is_calm_since(&self, moment: Moment) -> bool {
        !self.has_had_faults() || moment > self.calm_from()
    }
}
