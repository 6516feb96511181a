//! Callers that share the writes of a record, and leave while those are in flight (rules E10, E14 and R3).
//!
//! The tasks of a client rarely do that, because they share one request. So these callers use the backend itself, on a
//! table of their own.

use super::chance::{one_in, pick, up_to};
use super::model::Rule;
use super::network::Condition;
use super::records::{Records, Table};
use super::world::World;
use crate::record::RecordBackend;
use crate::{Attempt, Clock, HolderId, Lease, LockBackend, LockKey, Mode, Moment, Request, Ttl, locked};
use futures_util::future::join_all;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const KEYS: usize = 8;
const CALLERS_PER_KEY: usize = 5;

/// No entry expires, so each one that is left behind shows.
const TTL: Duration = Duration::from_secs(3_600);

struct Members {
    world: Arc<World>,
    clock: Clock,
    table: Arc<Mutex<Table>>,
    backend: RecordBackend<Records>,
}

pub(super) async fn serve(world: Arc<World>) {
    let settings = &world.settings;
    if settings.has_move() || settings.night.is_some() || one_in(2) {
        return;
    }
    let process = world.start_process();
    let link = process.links[0].clone();
    link.set(Condition::Lossy, world.clock.now() + settings.op_timeout);
    let table = Arc::new(Mutex::new(Table::new(None, false)));
    let backend = RecordBackend::with_store(Records { table: table.clone(), ..world.records(link) });
    let members = Members { world: world.clone(), clock: process.host.clock.clone(), table, backend };
    let run = async move { join_all((0..KEYS).map(|number| members.share(number))).await };
    process.host.runtime.spawn(run).await.unwrap();
}

impl Members {
    async fn share(&self, number: usize) {
        let key = LockKey::new(format!("members/{number}")).unwrap();
        let mode = pick(&[Mode::Exclusive, Mode::Shared, Mode::Permit { limit: 3.try_into().unwrap() }]);
        join_all((0..CALLERS_PER_KEY).map(|_| self.call(&key, mode))).await;
        self.clock.sleep(self.world.settings.latest_request()).await;
        if locked(&self.table).has_entries(&key) {
            self.world.model().violation(Rule::NothingIsLeftBehind, format_args!("{key} has an entry of nobody"));
        }
    }

    fn soon(&self) -> Moment {
        self.clock.now() + up_to(self.world.settings.delays.latency_millis * 3)
    }

    async fn call(&self, key: &LockKey, mode: Mode) {
        let request = Request::new(key.clone()).with_mode(mode).with_ttl(Ttl::new(TTL).unwrap());
        let request = request.with_op_timeout(self.world.settings.op_timeout);
        if one_in(2) {
            self.clock.sleep_until(self.soon()).await;
        }
        let leaves_at = if one_in(3) { self.soon() } else { Moment::MAX };
        match self.clock.timeout_at(leaves_at, self.backend.try_acquire(&request)).await {
            Some(Ok(Attempt::Acquired(lease))) => self.hold(&request, &*lease).await,
            Some(Ok(Attempt::Held(_))) => {}
            left_or_failed => {
                let has_left_others = left_or_failed.is_none() && self.shares_its_write(key, &request.holder());
                self.world.model().meet_if(Rule::MemberGetsItsOwnAnswer, has_left_others);
                while self.backend.withdraw(&request).await.is_err() {}
            }
        }
    }

    /// The entries of one write have the same time.
    fn shares_its_write(&self, key: &LockKey, id: &HolderId) -> bool {
        let (_, record) = locked(&self.table).row(key).unwrap_or_default();
        let Some(own) = record.holder(id) else { return false };
        record.entries().any(|(other, _)| other.id != *id && other.since == own.entry.since)
    }

    async fn hold(&self, request: &Request, lease: &dyn Lease) {
        self.clock.sleep_until(self.soon()).await;
        let is_in_record = locked(&self.table).holders(request.key()).any(|(id, _)| *id == request.holder());
        if !is_in_record || lease.holder() != request.holder() {
            let what = format_args!("{} got a lease of {} that is not its own", request.holder(), request.key());
            self.world.model().violation(Rule::MemberGetsItsOwnAnswer, what);
        }
        while lease.release(self.clock.now() + request.op_timeout()).await.is_err() {}
    }
}
