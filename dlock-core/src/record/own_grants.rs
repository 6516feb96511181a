//! [`OwnGrants`]: tells a waiter that a write of its own client has granted it the lock.

use super::{Holder, Record};
use crate::types::FastMap;
use crate::types::mutex::locked;
use crate::{Clock, HolderId};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::SetOnce;

/// A store's notification often overtakes its reply to the write. The waiter waits this long for that reply before it reads.
const REPLY_PATIENCE: Duration = Duration::from_millis(10);

/// The waiter's entry as a holder, or `None` if the store has not confirmed the write.
type Reply = Arc<SetOnce<Option<Holder>>>;

/// If the store confirms such a write, the waiter need not read the record.
#[derive(Debug, Default)]
pub(super) struct OwnGrants(Mutex<FastMap<HolderId, Option<Reply>>>);

/// A waiter that expects its grant until this value is dropped.
pub(super) struct Expected<'a> {
    grants: &'a OwnGrants,
    id: &'a HolderId,
}

/// A write in flight that grants the lock to these waiters.
pub(super) struct Granting(Vec<(HolderId, Reply)>);

impl OwnGrants {
    pub(super) fn expect<'a>(&'a self, id: &'a HolderId) -> Expected<'a> {
        locked(&self.0).insert(id.clone(), None);
        Expected { grants: self, id }
    }

    pub(super) fn begin(&self, granted: &[HolderId]) -> Granting {
        let reply = |id| Some(locked(&self.0).get_mut(id)?.insert(Reply::default()).clone());
        Granting(granted.iter().filter_map(|id| Some((id.clone(), reply(id)?))).collect())
    }
}

impl Granting {
    /// `written` is the record if the store has confirmed the write.
    pub(super) fn end(self, written: Option<&Record>) {
        for (id, reply) in self.0 {
            let _ = reply.set(written.and_then(|record| record.holder(&id).cloned()));
        }
    }
}

impl Expected<'_> {
    pub(super) async fn take(&self, clock: &Clock) -> Option<Holder> {
        let reply = locked(&self.grants.0).get_mut(self.id)?.take()?;
        clock.timeout_at(clock.now() + REPLY_PATIENCE, reply.wait()).await?.clone()
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        locked(&self.grants.0).remove(self.id);
    }
}
