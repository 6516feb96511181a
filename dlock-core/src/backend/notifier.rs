//! [`WaiterNotifier`]: wakes the waiters of one process.

use crate::types::FastMap;
use crate::types::mutex::locked;
use crate::{Deadline, HolderId, Moment};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// Wakes the waiters of one process, which then ask the store whether they hold the lock. All clones wake the same
/// waiters.
#[derive(Clone, Debug, Default)]
pub struct WaiterNotifier {
    waiters: Arc<Mutex<FastMap<HolderId, Arc<Notify>>>>,
    /// The deadlines of all leases, if the store has no clients in other processes.
    holders: Option<Arc<Mutex<FastMap<HolderId, Deadline>>>>,
}

impl WaiterNotifier {
    /// Creates a notifier that also notifies a holder immediately when its lock is broken.
    pub(crate) fn with_holders() -> Self {
        Self { holders: Some(Arc::default()), ..Self::default() }
    }

    pub(crate) fn add_holder(&self, holder: &HolderId, deadline: &Deadline) {
        if let Some(holders) = &self.holders {
            locked(holders).insert(holder.clone(), deadline.clone());
        }
    }

    pub(crate) fn remove_holder(&self, holder: &HolderId) -> Option<Deadline> {
        locked(self.holders.as_ref()?).remove(holder)
    }

    pub(crate) fn revoke(&self, holder: &HolderId, now: Moment) {
        self.remove_holder(holder).inspect(|deadline| deadline.mark_gone(now));
    }

    /// Wakes one waiter. Does nothing if the waiter belongs to another process.
    pub fn notify(&self, waiter: &HolderId) {
        if let Some(notify) = locked(&self.waiters).get(waiter) {
            notify.notify_one();
        }
    }

    /// Wakes all waiters. Call this if notifications may have been lost.
    pub fn notify_all(&self) {
        locked(&self.waiters).values().for_each(|notify| notify.notify_one());
    }

    /// Subscribes a waiter. Notifications that arrive while the waiter is busy are not lost.
    pub fn subscribe(&self, waiter: HolderId) -> Subscription {
        let notify = locked(&self.waiters).entry(waiter.clone()).or_default().clone();
        Subscription { notifier: self.clone(), waiter, notify }
    }
}

/// The subscription of one waiter, which ends when this value is dropped.
#[derive(Debug)]
pub struct Subscription {
    notifier: WaiterNotifier,
    waiter: HolderId,
    notify: Arc<Notify>,
}

impl Subscription {
    /// Resolves after a notification.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        locked(&self.notifier.waiters).remove(&self.waiter);
    }
}
