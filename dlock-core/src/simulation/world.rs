//! [`World`]: one run of the simulation.

use super::chance::{below, one_in, pick, with_seed};
use super::model::{History, Model, Rule};
use super::network::{Condition, LATEST_REQUEST_MILLIS, Link};
use super::notes::{Notes, Texts};
use super::records::{Records, Table};
use super::scopes::WaitGraph;
use super::sessions::{Server, Sessions};
use super::{operator, warnings, work};
use crate::moving::offset::OffsetBackend;
use crate::record::RecordBackend;
use crate::session::SessionBackend;
use crate::{BoxFuture, Cancel, Clock, LockBackend, Locks, Moment, StoreMove, locked};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub(super) const OP_TIMEOUT: Duration = Duration::from_secs(1);
/// Above all tokens of both stores.
pub(super) const TOKEN_OFFSET: u64 = 4_000_000_000_000_000;
const PROCESSES: usize = 3;
const TASKS_PER_PROCESS: usize = 2;
/// For this long, tasks begin calls and the operator causes faults.
const BUSY: Duration = Duration::from_secs(20);
/// All calls must end within this time after that.
const PATIENCE: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stores {
    Records,
    Sessions,
    RecordsToSessions,
    SessionsToRecords,
}

/// Each run has only some kinds of calls and faults, so that those meet often.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) stores: Stores,
    pub(super) ttl: Duration,
    latency_millis: u64,
    pub(super) calls: Vec<work::Kind>,
    pub(super) faults: Vec<operator::Fault>,
}

#[derive(Clone)]
pub(super) struct Process {
    pub(super) id: usize,
    pub(super) locks: Locks,
    /// To the record store, and to the session store.
    pub(super) links: [Link; 2],
    pub(super) crashed: Cancel,
}

pub(super) struct World {
    pub(super) clock: Clock,
    pub(super) settings: Settings,
    pub(super) busy_until: Moment,
    pub(super) table: Arc<Mutex<Table>>,
    pub(super) server: Arc<Mutex<Server>>,
    notes: [Texts; 2],
    pub(super) processes: Mutex<Vec<Process>>,
    /// The futures that their tasks neither poll nor drop.
    pub(super) kept: Mutex<Vec<BoxFuture<()>>>,
    pub(super) waits: Mutex<WaitGraph>,
    /// When the last fault ends.
    pub(super) healthy_from: Mutex<Moment>,
    /// From when until when the operator has made the switch of a move.
    pub(super) switching: Mutex<Option<(Moment, Moment)>>,
    /// Whether new processes use the new store alone.
    pub(super) has_moved: AtomicBool,
    /// The calls whose process has ended before it could take their tickets back.
    pub(super) cut_off: Mutex<Vec<(usize, Process)>>,
    last_number: AtomicUsize,
    model: Mutex<Model>,
}

pub(super) fn run(seed: u64) -> History {
    with_seed(seed, || {
        warnings::take();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let world = Arc::new(World::new());
        runtime.block_on(async {
            let run = tokio::spawn(world.clone().run());
            loop {
                // A paused runtime ends this sleep only when no task can go on.
                tokio::time::sleep(Duration::from_millis(1)).await;
                if run.is_finished() {
                    break;
                }
                world.clock.advance_to_next_timer();
            }
            if let Err(panic) = run.await {
                world.model().violation(Rule::NoPanic, panic);
            }
            let history = world.model().finish();
            drop(std::mem::take(&mut *locked(&world.kept)));
            history
        })
    })
}

/// Each of the choices with a chance of one in two.
fn some_of<T: Copy>(choices: &[T]) -> Vec<T> {
    choices.iter().copied().filter(|_| one_in(2)).collect()
}

impl World {
    fn new() -> Self {
        let clock = Clock::manual();
        let settings = Settings {
            stores: pick(&[Stores::Records, Stores::Sessions, Stores::RecordsToSessions, Stores::SessionsToRecords]),
            ttl: Duration::from_secs(pick(&[3, 5, 10])),
            latency_millis: pick(&[1, 5, 20]),
            calls: [some_of(work::KINDS), vec![pick(work::KINDS)]].concat(),
            faults: if below(5) == 0 { Vec::new() } else { some_of(operator::FAULTS) },
        };
        let mut model = Model::new(clock.clone());
        model.note(format_args!("{settings:?}"));
        Self {
            settings,
            busy_until: clock.now() + BUSY,
            table: Arc::default(),
            server: Arc::default(),
            notes: Default::default(),
            processes: Mutex::default(),
            kept: Mutex::default(),
            waits: Mutex::default(),
            healthy_from: Mutex::new(Moment::MIN),
            switching: Mutex::default(),
            has_moved: AtomicBool::new(false),
            cut_off: Mutex::default(),
            last_number: AtomicUsize::new(0),
            model: Mutex::new(model),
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

    pub(super) fn links(&self) -> [Link; 2] {
        [(); 2].map(|()| Link::new(self.clock.clone(), self.settings.latency_millis))
    }

    /// The backend of the only or old store, and that of the other one.
    fn backends(&self, [to_records, to_sessions]: [Link; 2]) -> [Arc<dyn LockBackend>; 2] {
        let notes = Notes { link: to_records.clone(), texts: self.notes[0].clone() };
        let records =
            Arc::new(RecordBackend::with_store(Records { link: to_records, notes, table: self.table.clone() }));
        let notes = Notes { link: to_sessions.clone(), texts: self.notes[1].clone() };
        let sessions = Sessions { link: to_sessions, notes, server: self.server.clone() };
        let sessions = Arc::new(SessionBackend::new(sessions, self.clock.clone(), OP_TIMEOUT));
        match self.settings.stores {
            Stores::Records | Stores::RecordsToSessions => [records, sessions],
            Stores::Sessions | Stores::SessionsToRecords => [sessions, records],
        }
    }

    pub(super) fn store_move(&self, links: [Link; 2]) -> Option<StoreMove> {
        let moves = matches!(self.settings.stores, Stores::RecordsToSessions | Stores::SessionsToRecords);
        moves.then(|| StoreMove::between(self.backends(links), TOKEN_OFFSET, OP_TIMEOUT).unwrap())
    }

    pub(super) fn start_process(&self) -> Process {
        let id = self.number();
        let links = self.links();
        let has_moved = self.has_moved.load(Ordering::Relaxed);
        let [only, new] = self.backends(links.clone());
        let backend = match self.store_move(links.clone()) {
            Some(_) if has_moved => OffsetBackend::wrap(new, TOKEN_OFFSET),
            Some(both) => both.backend(),
            None => only,
        };
        self.model()
            .note(format_args!("process {id} starts{}", if has_moved { " with the new store alone" } else { "" }));
        let builder = Locks::builder(backend).ttl(self.settings.ttl).op_timeout(OP_TIMEOUT);
        Process { id, locks: builder.label(format!("process {id}")).build().unwrap(), links, crashed: Cancel::new() }
    }

    /// From this moment on, the store has forgotten all that the faults have left behind.
    pub(super) fn calm_from(&self) -> Moment {
        *locked(&self.healthy_from) + Duration::from_millis(LATEST_REQUEST_MILLIS) + self.settings.ttl * 3
    }

    async fn run(self: Arc<Self>) {
        let clock = &self.clock;
        *locked(&self.processes) = (0..PROCESSES).map(|_| self.start_process()).collect();
        let observer = self.start_process();
        tokio::spawn(operator::expire_sessions(self.clone()));
        tokio::spawn(operator::look_after(self.clone(), observer.clone()));
        let mut tasks =
            vec![tokio::spawn(operator::cause_faults(self.clone())), tokio::spawn(operator::move_locks(self.clone()))];
        tasks.extend(
            (0..PROCESSES * TASKS_PER_PROCESS).map(|task| tokio::spawn(work::task(self.clone(), task % PROCESSES))),
        );
        let Some(ended) = clock.timeout_at(self.busy_until + PATIENCE, join_all(tasks)).await else {
            let locks: Result<Vec<_>, _> = observer.locks.list("").try_collect().await;
            return self.model().violation(
                Rule::WaitersAreServed,
                format_args!("a call does not end: {}", operator::describe(&locks.unwrap())),
            );
        };
        ended.into_iter().filter_map(Result::err).for_each(|panic| self.model().violation(Rule::NoPanic, panic));
        self.model().note("all calls have ended");
        self.check_that_nothing_stays(&observer).await;
    }

    async fn check_that_nothing_stays(&self, observer: &Process) {
        let clock = &self.clock;
        // Each kept future may still get its lock for a second.
        let kept = u32::try_from(locked(&self.kept).len()).unwrap();
        let mut limit = clock.now() + work::LONGEST_JOB + Duration::from_secs(4) + Duration::from_millis(1_500) * kept;
        // A release that the store has refused is left to the clean-up of its session (rule R5).
        let was_refused = self.settings.faults.contains(&operator::Fault::Link(Condition::Maintenance));
        limit = limit.max(self.calm_from() - if was_refused { Duration::ZERO } else { self.settings.ttl });
        loop {
            let mut locks: Vec<_> = observer.locks.list("").try_collect().await.unwrap();
            locks.retain(|lock| !lock.key.as_str().starts_with("dlock-move/"));
            if locks.is_empty()
                && clock.now() > *locked(&self.healthy_from) + Duration::from_millis(LATEST_REQUEST_MILLIS)
            {
                return;
            }
            if clock.now() > limit {
                return self.model().violation(Rule::NothingIsLeftBehind, operator::describe(&locks));
            }
            clock.sleep(Duration::from_secs(1)).await;
        }
    }
}
