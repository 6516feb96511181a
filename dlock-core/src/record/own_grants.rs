//! [`OwnGrants`]: tells a waiter that a write of its own client has granted it the lock.

use super::{Holder, Record};
use crate::HolderId;
use crate::types::FastMap;
use crate::types::mutex::locked;
use std::sync::Mutex;

/// The store has confirmed such a write, so the waiter need not read the record.
#[derive(Debug, Default)]
pub(super) struct OwnGrants(Mutex<FastMap<HolderId, Option<Holder>>>);

/// A waiter that expects its grant until this value is dropped.
pub(super) struct Expected<'a> {
    grants: &'a OwnGrants,
    id: &'a HolderId,
}

impl OwnGrants {
    pub(super) fn expect<'a>(&'a self, id: &'a HolderId) -> Expected<'a> {
        locked(&self.0).insert(id.clone(), None);
        Expected { grants: self, id }
    }

    /// The store has confirmed `record`, whose holders `granted` were waiters before.
    pub(super) fn confirm(&self, granted: &[HolderId], record: &Record) {
        for id in granted {
            if let Some(grant) = locked(&self.0).get_mut(id) {
                *grant = record.holder(id).cloned();
            }
        }
    }
}

impl Expected<'_> {
    pub(super) fn take(&self) -> Option<Holder> {
        locked(&self.grants.0).get_mut(self.id)?.take()
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        locked(&self.grants.0).remove(self.id);
    }
}
