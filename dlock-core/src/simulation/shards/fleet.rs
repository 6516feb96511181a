//! [`Fleet`]: replicas of shards on a simulated store. It checks that no shard ever has two owners.

use crate::api::guard::without_loan;
use crate::record::RecordBackend;
use crate::session::SessionBackend;
use crate::simulation::chance::{one_in, pick};
use crate::simulation::hosts::{Host, Hosts};
use crate::simulation::network::{Condition, Delays, Link};
use crate::simulation::notes::{Notes, Texts};
use crate::simulation::records::{Records, Table};
use crate::simulation::sessions::{Server, Sessions};
use crate::{Held, LockBackend, Locks, Moment, SpawnedShards, locked};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How often a test sees the fleet.
pub(super) const TICK: Duration = Duration::from_millis(250);
const BATCH: Duration = Duration::from_secs(1);
const OP_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Store {
    Records,
    Sessions,
    /// Its sessions end late, and it does not show the rest of a lease.
    LikeConsul,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) store: Store,
    pub(super) count: usize,
    pub(super) ttl: Duration,
    pub(super) max_hold: Option<Duration>,
}

pub(super) struct Fleet {
    pub(super) settings: Settings,
    hosts: Hosts,
    operator: Arc<Host>,
    delays: Delays,
    table: Arc<Mutex<Table>>,
    server: Arc<Mutex<Server>>,
    terms: Arc<Mutex<Terms>>,
}

#[derive(Default)]
struct Terms {
    latest: BTreeMap<usize, Held>,
    /// A panic in the work would only count as a failure of that work.
    violations: Vec<String>,
}

/// One start of a replica.
pub(super) struct Replica {
    pub(super) name: String,
    pub(super) shards: SpawnedShards,
    pub(super) link: Link,
    /// Runs the planner and the work.
    pub(super) program: Arc<Host>,
    /// Stands for the client's own thread, which renews the leases.
    client: Arc<Host>,
    pub(super) is_sink_down: Arc<AtomicBool>,
}

impl Fleet {
    pub(super) fn new(settings: Settings) -> Self {
        let hosts = Hosts::default();
        let operator = hosts.add();
        let server = Arc::new(Mutex::new(Server::new(settings.store == Store::LikeConsul)));
        let clock = operator.clock.clone();
        let expiring = server.clone();
        operator.runtime.spawn(async move {
            loop {
                clock.sleep(TICK).await;
                locked(&expiring).expire(clock.now());
            }
        });
        let delays = Delays { latency_millis: pick(&[1, 5, 20]), latest_millis: 4_000 };
        let table = Arc::new(Mutex::new(Table::new(None, one_in(2))));
        Self { settings, hosts, operator, delays, table, server, terms: Arc::default() }
    }

    pub(super) fn now(&self) -> Moment {
        self.operator.clock.now()
    }

    pub(super) fn start(&self, name: &str) -> Replica {
        let client = self.hosts.add();
        let program = self.hosts.add();
        let link = Link::new(client.clone(), self.operator.clone(), self.delays);
        let locks = {
            let _runtime = client.runtime.enter();
            Locks::builder(self.backend(link.clone())).ttl(self.settings.ttl).op_timeout(OP_TIMEOUT).build().unwrap()
        };
        let Settings { count, max_hold, .. } = self.settings;
        let mut shards = locks.shards("orders", count);
        if let Some(limit) = max_hold {
            shards = shards.max_hold(limit);
        }
        let is_sink_down = Arc::<AtomicBool>::default();
        let sink = is_sink_down.clone();
        let terms = self.terms.clone();
        let work = move |shard, held: Held| {
            locked(&terms).begin(shard, &held);
            consume(held, sink.clone(), max_hold)
        };
        let shards = {
            let _runtime = program.runtime.enter();
            shards.spawn_fallible(name, work)
        };
        Replica { name: name.to_owned(), shards, link, program, client, is_sink_down }
    }

    fn backend(&self, link: Link) -> Arc<dyn LockBackend> {
        let notes = Notes { link: link.clone(), texts: Texts::default() };
        if self.settings.store == Store::Records {
            let table = self.table.clone();
            let records = Records { link, notes, table, clock_error: Duration::ZERO, ignores_inboxes: false };
            Arc::new(RecordBackend::with_store(records))
        } else {
            let clock = link.clock().clone();
            Arc::new(SessionBackend::new(Sessions { link, notes, server: self.server.clone() }, clock, OP_TIMEOUT))
        }
    }

    /// How long the store may keep the leases of a crashed replica.
    pub(super) fn expiry(&self) -> Duration {
        self.settings.ttl * if self.settings.store == Store::LikeConsul { 2 } else { 1 } + Duration::from_secs(1)
    }

    /// Lets this time pass, and calls `watch` after each tick.
    pub(super) fn watch(&self, time: Duration, mut watch: impl FnMut()) {
        self.passes_until(time, || {
            watch();
            false
        });
    }

    pub(super) fn pass(&self, time: Duration) {
        self.watch(time, || {});
    }

    /// Returns whether `is_done` became true within `limit`.
    pub(super) fn passes_until(&self, limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let end = self.now() + limit;
        while self.now() < end {
            let tick = self.now() + TICK;
            self.hosts.run_until_idle();
            while self.now() < tick {
                self.hosts.advance();
                self.hosts.run_until_idle();
            }
            assert_eq!(locked(&self.terms).violations, [""; 0]);
            if is_done() {
                return true;
            }
        }
        false
    }

    pub(super) fn pause(&self, replica: &Replica, until: Moment) {
        [&replica.client, &replica.program].iter().for_each(|host| host.pause(self.now()..until));
    }

    pub(super) fn crash(&self, replica: &Replica) {
        replica.link.set(Condition::Silent, Moment::MAX);
        self.pause(replica, Moment::MAX);
    }

    /// Returns when the replica has finished its batches, and has left.
    pub(super) fn resign(&self, replica: &Replica) {
        let shards = replica.shards.clone();
        let left = replica.program.runtime.spawn(async move { shards.resign_within(BATCH * 10).await });
        assert!(self.passes_until(BATCH * 20, || left.is_finished()), "{} can't leave", replica.name);
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.hosts.shut_down();
    }
}

impl Terms {
    fn begin(&mut self, shard: usize, held: &Held) {
        let Some(last) = self.latest.insert(shard, without_loan(held.clone())) else { return };
        if last.peek_lost_cause().is_none() || last.token() >= held.token() {
            self.violations.push(format!("shard {shard} has the owners {} and {}", last.token(), held.token()));
        }
    }
}

/// The loop of the manual, which returns only when its shard moves.
async fn consume(held: Held, is_sink_down: Arc<AtomicBool>, max_hold: Option<Duration>) -> Result<(), String> {
    while !held.is_resigning() {
        if is_sink_down.load(Ordering::Relaxed) {
            return Err("the sink is down".to_owned());
        }
        held.extend_max_hold(max_hold.unwrap_or_default()).map_err(|error| error.to_string())?;
        held.clock().sleep(BATCH).await;
    }
    Ok(())
}
