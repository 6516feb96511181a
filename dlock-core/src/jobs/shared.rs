//! [`SharedJobs`]: what the jobs of one client tell each other.

use super::turns::Turns;
use crate::LockKey;
use crate::client::store::Store;
use crate::job_formats::ledger::{Ledger, Occasion, Run};
use crate::types::mutex::locked;
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::sync::watch;

/// The most jobs in [`SharedJobs::seen_done`].
const MOST_SEEN: usize = 4_096;

#[derive(Default)]
pub(super) struct SharedJobs {
    /// The successes that the client is still trying to record.
    unrecorded: Mutex<HashMap<LockKey, Run>>,
    bells: Mutex<HashMap<LockKey, watch::Sender<u64>>>,
    /// The period or id that a call has last found done. It only selects which notes the next call reads first.
    seen_done: Mutex<HashMap<LockKey, Occasion>>,
    pub(super) turns: Turns,
}

impl Store {
    pub(super) fn jobs(&self) -> &SharedJobs {
        let shared = self.jobs.get_or_init(|| Box::new(SharedJobs::default()));
        shared.downcast_ref().expect("only this function fills the slot")
    }
}

impl SharedJobs {
    pub(super) fn remember(&self, name: &LockKey, success: &Run) {
        locked(&self.unrecorded).insert(name.clone(), success.clone());
    }

    pub(super) fn forget(&self, name: &LockKey, success: &Run) {
        let mut unrecorded = locked(&self.unrecorded);
        if unrecorded.get(name) == Some(success) {
            unrecorded.remove(name);
        }
    }

    /// Adds this client's success to what the store has, so that the client does not repeat its own work.
    pub(super) fn complete(&self, name: &LockKey, ledger: &mut Ledger) {
        if let Some(success) = locked(&self.unrecorded).get(name) {
            ledger.end(success);
        }
    }

    pub(super) fn remember_done(&self, name: &LockKey, occasion: &Occasion) {
        let mut seen = locked(&self.seen_done);
        if seen.len() >= MOST_SEEN && !seen.contains_key(name) {
            seen.clear();
        }
        seen.insert(name.clone(), occasion.clone());
    }

    pub(super) fn has_seen_done(&self, name: &LockKey, occasion: &Occasion) -> bool {
        locked(&self.seen_done).get(name) == Some(occasion)
    }

    /// The receiver changes at each [`wake`](Self::wake). Its value counts how often this client has forgotten the job.
    pub(super) fn listen(&self, name: &LockKey) -> watch::Receiver<u64> {
        let mut bells = locked(&self.bells);
        if bells.len() == bells.capacity() {
            bells.retain(|_, bell| !bell.is_closed());
        }
        bells.entry(name.clone()).or_insert_with(|| watch::Sender::new(0)).subscribe()
    }

    /// Makes the spawned jobs with this name read their notes again.
    pub(super) fn wake(&self, name: &LockKey) {
        if let Some(bell) = locked(&self.bells).get(name) {
            bell.send_modify(|_| ());
        }
    }

    /// Like [`wake`](Self::wake), and these jobs also forget the runs that they have seen.
    pub(super) fn start_afresh(&self, name: &LockKey) {
        if let Some(bell) = locked(&self.bells).get(name) {
            bell.send_modify(|count| *count += 1);
        }
    }
}
