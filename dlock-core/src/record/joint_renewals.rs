//! [`JointRenewals`]: renews all of a client's leases on one record with one write.

use crate::types::FastMap;
use crate::types::mutex::locked;
use crate::{Clock, Effect, Error, HolderId, LockKey, Moment, Result};
use std::sync::{Arc, Mutex, OnceLock};

/// A client may hold hundreds of shared leases or permits of one lock. Separate renewals would conflict with each other until the
/// leases expire. So each record has one renewal in flight, and the next one serves all leases that have become due in the meantime.
#[derive(Debug)]
pub(super) struct JointRenewals<T>(Mutex<FastMap<LockKey, OfRecord<T>>>);

#[derive(Debug)]
struct OfRecord<T> {
    due: Vec<(HolderId, Outcome<T>)>,
    turn: Arc<tokio::sync::Mutex<()>>,
    callers: usize,
}

type Outcome<T> = Arc<OnceLock<Result<T>>>;

impl<T: Clone + Send + Sync> JointRenewals<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the result of the write that has renewed `id`. This call runs `write` with all due ids, unless another call does.
    pub(super) async fn renew<F: Future<Output = Result<T>> + Send>(
        &self,
        key: &LockKey,
        id: &HolderId,
        clock: &Clock,
        answer_by: Moment,
        write: impl FnOnce(Vec<HolderId>) -> F + Send,
    ) -> Result<T> {
        let own = Outcome::default();
        let turn = {
            let mut records = locked(&self.0);
            let new = || OfRecord { due: Vec::new(), turn: Arc::default(), callers: 0 };
            let record = records.entry(key.clone()).or_insert_with(new);
            record.due.push((id.clone(), own.clone()));
            record.callers += 1;
            record.turn.clone()
        };
        let _caller = Caller { renewals: self, key, own: &own };
        let turn = clock.timeout_at(answer_by, turn.lock()).await;
        if turn.is_some() && own.get().is_none() {
            let due = locked(&self.0).get_mut(key).map(|record| std::mem::take(&mut record.due)).unwrap_or_default();
            let (mut ids, outcomes): (Vec<_>, Vec<_>) = due.into_iter().unzip();
            // An earlier call may have taken this id, and may then have been dropped.
            if !ids.contains(id) {
                ids.push(id.clone());
            }
            let written = write(ids).await;
            outcomes.iter().for_each(|outcome| drop(outcome.set(written.clone())));
            return written;
        }
        own.get().cloned().unwrap_or_else(|| Err(Error::no_answer(Effect::Unknown)))
    }
}

/// Removes what a call has added, however the call ends.
struct Caller<'a, T> {
    renewals: &'a JointRenewals<T>,
    key: &'a LockKey,
    own: &'a Outcome<T>,
}

impl<T> Drop for Caller<'_, T> {
    fn drop(&mut self) {
        let mut records = locked(&self.renewals.0);
        let Some(record) = records.get_mut(self.key) else { return };
        record.due.retain(|(_, outcome)| !Arc::ptr_eq(outcome, self.own));
        record.callers -= 1;
        if record.callers == 0 {
            records.remove(self.key);
        }
    }
}
