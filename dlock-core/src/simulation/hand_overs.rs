//! [`HandOvers`]: the watches that may grant a lock (rule Q2), and a search in which a crowd waits for one lock.
//!
//! An operator breaks waiters and ends sessions, holders park the lock, and events come late or never. Whatever
//! happens, an entry that gets the lock must have been the first in the queue.

use super::chance::{below, one_in, pick, up_to, with_seed};
use super::hosts::{Host, Hosts};
use super::network::{Delays, Link};
use super::notes::Notes;
use super::seeds::{seeds, variable};
use super::sessions::{Server, Sessions};
use crate::session::{QueueEntry, SessionBackend};
use crate::{Attempt, BoxFuture, Clock, HolderId, LockBackend, LockKey, Request, Ttl, locked};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

const CLIENTS: usize = 3;
/// The tasks of a client share a session, so one revision can delete two entries.
const TASKS: usize = 2;
const TURNS: usize = 3;
const OP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct HandOvers {
    watches: Vec<Watch>,
    /// The entries that have been the oldest in the store.
    were_first: BTreeSet<HolderId>,
    proofs: usize,
    has_bad_events: bool,
    /// The flaw that the search must find.
    ignores_own_entry: bool,
}

/// Dropping the sender wakes the waiter without a proof.
#[derive(Debug)]
struct Watch {
    ahead: QueueEntry,
    own: Option<QueueEntry>,
    proof: oneshot::Sender<()>,
}

impl HandOvers {
    pub(super) fn watch(&mut self, ahead: &QueueEntry, own: &QueueEntry, clock: Clock) -> BoxFuture<bool> {
        let (proof, proved) = oneshot::channel();
        let own = if self.ignores_own_entry { None } else { Some(own.clone()) };
        self.watches.push(Watch { ahead: ahead.clone(), own, proof });
        let is_lost = self.has_bad_events && one_in(20);
        let delay = if self.has_bad_events { up_to(pick(&[1, 1, 200])) } else { Duration::ZERO };
        Box::pin(async move {
            let is_proved = proved.await.is_ok();
            if is_lost {
                std::future::pending::<()>().await;
            }
            clock.sleep(delay).await;
            is_proved
        })
    }

    /// One revision has deleted these entries.
    pub(super) fn report_deletion(&mut self, deleted: &[QueueEntry], first: Option<&QueueEntry>) {
        self.were_first.extend(first.map(|entry| entry.id.clone()));
        let is_deleted = |watched: &QueueEntry| deleted.iter().any(|entry| is_same(entry, watched));
        let has_lost_own = |watch: &Watch| watch.own.as_ref().is_some_and(is_deleted);
        for watch in self.watches.extract_if(.., |watch| is_deleted(&watch.ahead) || has_lost_own(watch)) {
            if !has_lost_own(&watch) && watch.proof.send(()).is_ok() {
                self.proofs += 1;
            }
        }
    }

    pub(super) fn report_move(&mut self, moved: &QueueEntry) {
        self.watches.retain(|watch| !is_same(&watch.ahead, moved));
    }

    pub(super) fn lose_connections(&mut self) {
        self.watches.clear();
    }
}

/// A name can be used again, and the entries of different locks can share a revision.
pub(super) fn is_same(one: &QueueEntry, other: &QueueEntry) -> bool {
    one.name == other.name && one.revision == other.revision
}

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

fn backend(host: &Arc<Host>, server: &Arc<Mutex<Server>>) -> SessionBackend<Sessions> {
    let link = Link::new(host.clone(), host.clone(), Delays { latency_millis: pick(&[1, 10]), latest_millis: 1 });
    let store = Sessions { notes: Notes { link: link.clone(), texts: Arc::default() }, link, server: server.clone() };
    SessionBackend::new(store, host.clock.clone(), OP_TIMEOUT)
}

/// Returns how many of its grants were out of turn.
async fn take_turns(backend: SessionBackend<Sessions>, server: Arc<Mutex<Server>>) -> usize {
    let clock = backend.clock();
    let mut out_of_turn = 0;
    for _ in 0..TURNS {
        let request = Request::new(key());
        let Ok(Attempt::Acquired(lease)) = backend.acquire(&request).await else { continue };
        // After a new id, the request may have found an empty queue.
        let has_waited =
            request.last_seen().is_some_and(|seen| seen.waiters.iter().flatten().any(|own| own.id == lease.holder()));
        if has_waited && !locked(&server).hand_overs.were_first.contains(&lease.holder()) {
            out_of_turn += 1;
        }
        clock.sleep(up_to(pick(&[1, 60]))).await;
        // Both calls fail if the session has ended.
        if one_in(5) {
            let _ = lease.park(&Request::new(key()).with_ttl(Ttl::new(Duration::from_secs(1)).unwrap())).await;
        } else {
            let _ = lease.release(clock.now() + OP_TIMEOUT).await;
        }
    }
    out_of_turn
}

async fn disturb(operator: SessionBackend<Sessions>, server: Arc<Mutex<Server>>) {
    let clock = operator.clock();
    for _ in 0..12 {
        clock.sleep(up_to(100)).await;
        let front: Vec<_> = locked(&server).entries(&key()).map(|(id, _)| id.clone()).take(3).collect();
        match below(5) {
            _ if front.is_empty() => {}
            0 => locked(&server).end_session_of(&pick(&front), clock.now()),
            1 => locked(&server).restart(clock.now()),
            _ => drop(operator.break_lock(&key(), &pick(&front)).await),
        }
    }
    loop {
        clock.sleep(Duration::from_secs(1)).await;
        locked(&server).expire(clock.now());
    }
}

/// Returns the number of grants that were out of turn, and the number of proofs.
fn run(seed: u64, ignores_own_entry: bool) -> (usize, usize) {
    with_seed(seed, || {
        let hosts = Hosts::default();
        let host = hosts.add();
        let server = Arc::new(Mutex::new(Server::new(false)));
        locked(&server).hand_overs = HandOvers { has_bad_events: true, ignores_own_entry, ..HandOvers::default() };
        let (report, mut outcome) = oneshot::channel();
        let (process, shared) = (host.clone(), server.clone());
        host.runtime.spawn(async move {
            tokio::spawn(disturb(backend(&process, &shared), shared.clone()));
            let backends = (0..CLIENTS).flat_map(|_| vec![backend(&process, &shared); TASKS]);
            let tasks: tokio::task::JoinSet<_> = backends.map(|backend| take_turns(backend, shared.clone())).collect();
            report.send(tasks.join_all().await.into_iter().sum::<usize>()).unwrap();
        });
        let limit = host.clock.now() + Duration::from_secs(600);
        loop {
            hosts.run_until_idle();
            if let Ok(out_of_turn) = outcome.try_recv() {
                hosts.shut_down();
                return (out_of_turn, locked(&server).hand_overs.proofs);
            }
            assert!(host.clock.now() < limit, "a waiter is never served");
            hosts.advance();
        }
    })
}

#[test]
fn only_the_first_entry_gets_the_lock() {
    let mut all_proofs = 0;
    for seed in seeds(variable("SEEDS").unwrap_or(100)) {
        let (out_of_turn, proofs) = run(seed, false);
        assert_eq!(out_of_turn, 0, "an entry got the lock out of turn");
        all_proofs += proofs;
    }
    println!("{all_proofs} hand-overs were proved");
    assert!(all_proofs > 0 || variable("SEED").is_some());
}

#[test]
fn search_finds_a_store_that_does_not_watch_the_waiters_own_entry() {
    assert!((0..100).any(|seed| run(seed, true).0 > 0));
}
