//! [`Bulk`]: combines the reads and the writes for many locks into a few requests.

use super::renewal_batcher::{GATHER, Outcome, Reply, reply_by, send};
use super::{Change, RecordStore, Snapshot};
use crate::types::mutex::locked;
use crate::{Clock, Effect, LockKey, Moment, Result};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// One request is in flight at a time, and the next one carries all that has arrived in the meantime.
#[derive(Debug)]
pub(super) struct Bulk<S: RecordStore>(Arc<Inner<S>>);

#[derive(Debug)]
struct Inner<S: RecordStore> {
    store: Arc<S>,
    clock: Clock,
    waiting: Mutex<Waiting<S::Version>>,
}

#[derive(Debug)]
struct Waiting<V> {
    reads: Vec<Read<V>>,
    writes: Vec<(Change<V>, Reply<V>)>,
    has_sender: bool,
}

#[derive(Debug)]
struct Read<V> {
    key: LockKey,
    answer_by: Moment,
    reply: oneshot::Sender<Result<Snapshot<V>>>,
}

impl<S: RecordStore> Bulk<S> {
    pub(super) fn new(store: Arc<S>, clock: Clock) -> Self {
        let waiting = Mutex::new(Waiting { reads: Vec::new(), writes: Vec::new(), has_sender: false });
        Self(Arc::new(Inner { store, clock, waiting }))
    }

    pub(super) async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<S::Version>> {
        let (reply, snapshot) = oneshot::channel();
        self.add(|waiting| waiting.reads.push(Read { key: key.clone(), answer_by, reply }));
        reply_by(&self.0.clock, answer_by, snapshot).await.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    pub(super) async fn swap(&self, change: Change<S::Version>) -> Outcome<S::Version> {
        let answer_by = change.answer_by;
        let (reply, outcome) = oneshot::channel();
        self.add(|waiting| waiting.writes.push((change, reply)));
        reply_by(&self.0.clock, answer_by, outcome).await
    }

    fn add(&self, add: impl FnOnce(&mut Waiting<S::Version>)) {
        let mut waiting = locked(&self.0.waiting);
        add(&mut waiting);
        if !std::mem::replace(&mut waiting.has_sender, true) {
            drop(waiting);
            tokio::spawn(Sender(Some(self.0.clone())).run());
        }
    }
}

/// Sends requests until none waits. If its runtime drops it before that, the next request starts another sender.
struct Sender<S: RecordStore>(Option<Arc<Inner<S>>>);

impl<S: RecordStore> Sender<S> {
    async fn run(mut self) {
        let Some(inner) = self.0.clone() else { return };
        let size = inner.store.max_bulk_size().max(1);
        loop {
            inner.clock.sleep(GATHER).await;
            let (reads, writes) = {
                let mut waiting = locked(&inner.waiting);
                // A caller that has given up may already have withdrawn its request.
                waiting.reads.retain(|read| !read.reply.is_closed());
                waiting.writes.retain(|(_, reply)| !reply.is_closed());
                if waiting.reads.is_empty() && waiting.writes.is_empty() {
                    waiting.has_sender = false;
                    self.0 = None;
                    return;
                }
                (take_first(&mut waiting.reads, size), take_first(&mut waiting.writes, size))
            };
            if !writes.is_empty() {
                let (changes, replies) = writes.into_iter().unzip();
                send(&*inner.store, changes, replies).await;
            }
            inner.read(reads).await;
        }
    }
}

impl<S: RecordStore> Drop for Sender<S> {
    fn drop(&mut self) {
        if let Some(inner) = &self.0 {
            locked(&inner.waiting).has_sender = false;
        }
    }
}

impl<S: RecordStore> Inner<S> {
    async fn read(&self, reads: Vec<Read<S::Version>>) {
        let Some(answer_by) = reads.iter().map(|read| read.answer_by).max() else { return };
        let keys: Vec<_> = reads.iter().map(|read| read.key.clone()).collect();
        let Some(found) = self.clock.timeout_at(answer_by, self.store.read_many(&keys, answer_by)).await else {
            return;
        };
        let found = found.unwrap_or_else(|error| keys.iter().map(|_| Err(error.clone())).collect());
        for (read, snapshot) in reads.into_iter().zip(found) {
            let _ = read.reply.send(snapshot);
        }
    }
}

fn take_first<T>(all: &mut Vec<T>, most: usize) -> Vec<T> {
    all.drain(..most.min(all.len())).collect()
}
