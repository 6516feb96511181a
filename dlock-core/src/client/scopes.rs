//! [`Scopes`]: what the scopes of one client share, so that their searches for deadlocks stay cheap in a crowd (rule
//! S2).

use super::store::Store;
use crate::flow::limiter::Class;
use crate::types::FastMap;
use crate::types::mutex::locked;
use crate::{BoxFuture, LockInfo, LockKey, Moment, Result};
use futures_util::FutureExt;
use futures_util::future::Shared;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// No search uses a read that is older than this.
pub(crate) const OLDEST_READ: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Scopes {
    /// The newest read of each lock, and when it was sent. A read that still waits for its slot is newer than every
    /// moment.
    reads: Mutex<FastMap<LockKey, SharedRead>>,
    /// The announced waits, each with its key and its scope. The store does not show those that wait in the client
    /// (rule T5).
    pub(crate) announced: Mutex<BTreeSet<(String, u64)>>,
    /// The keys of the cycles that scopes of this client have just ended, and until when a new scope stays away from
    /// them (rule S3).
    pub(crate) settling: Mutex<FastMap<String, Moment>>,
}

struct SharedRead {
    sent: Arc<Mutex<Moment>>,
    answer: Shared<BoxFuture<Result<Arc<Seen>>>>,
}

/// A lock as one read has shown it.
#[derive(Debug)]
pub(crate) struct Seen {
    pub(crate) info: LockInfo,
    /// How many scopes have announced their waits because of this read.
    announcements: AtomicUsize,
}

impl Seen {
    pub(crate) fn new(info: LockInfo) -> Arc<Self> {
        Arc::new(Self { info, announcements: AtomicUsize::new(0) })
    }

    /// Counts an announcement, and returns how many came before.
    pub(crate) fn count_announcement(&self) -> usize {
        self.announcements.fetch_add(1, Ordering::Relaxed)
    }
}

impl Scopes {
    /// Returns the answer to a read that was sent at `not_before` or later. It runs on the client's runtime, because
    /// others wait for it.
    pub(crate) fn read(
        &self,
        store: &Arc<Store>,
        key: LockKey,
        not_before: Moment,
    ) -> Shared<BoxFuture<Result<Arc<Seen>>>> {
        let mut reads = locked(&self.reads);
        if let Some(read) = reads.get(&key).filter(|read| *locked(&read.sent) >= not_before) {
            return read.answer.clone();
        }
        if reads.len() == reads.capacity() {
            let oldest = store.clock.now() - OLDEST_READ;
            reads.retain(|_, read| *locked(&read.sent) >= oldest);
        }
        let sent = Arc::new(Mutex::new(Moment::MAX));
        let inspect = {
            let store = store.clone();
            let key = key.clone();
            let sent = sent.clone();
            async move {
                let read = async |answer_by| {
                    *locked(&sent) = store.clock.now();
                    store.check_open()?;
                    store.read_by(answer_by, store.backend.inspect(&key)).await
                };
                let info = store.limited(Class::Standby, &key, read).await;
                info.map(Seen::new).map_err(|error| store.in_context(error, "inspect", &key))
            }
        };
        let answer = store.runtime().run(inspect).boxed().shared();
        reads.insert(key, SharedRead { sent, answer: answer.clone() });
        answer
    }
}
