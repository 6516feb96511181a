//! Defines the properties that must hold in every state. Also defines the special cases that some tests must reach.

use crate::client::Client;
use crate::{Setup, Stage, World};
use dlock_core::__private::AcquireKind;
use dlock_core::{HolderId, Mode, Moment};

impl World {
    /// The clients that consider their lease valid.
    fn valid_holders(&self) -> Vec<&Client> {
        let now = self.now();
        self.clients.iter().filter(|client| client.valid_token(now).is_some()).collect()
    }

    /// Whether the current holders are allowed to share the lock.
    pub(crate) fn is_exclusive(&self, setup: &Setup) -> bool {
        let modes: Vec<_> = self.valid_holders().iter().map(|client| setup.modes[client.index]).collect();
        let allows_all = |mode: &Mode| !matches!(mode, Mode::Permit { limit } if modes.len() > limit.get() as usize);
        let has_permits = modes.iter().all(allows_all);
        let fits = |at: usize, mode: &Mode| modes[at + 1..].iter().all(|other| mode.is_compatible_with(*other));
        has_permits && modes.iter().enumerate().all(|(at, mode)| fits(at, mode))
    }

    /// Whether every client with a valid lease appears in the record with the correct token.
    pub(crate) fn record_has_holders(&self) -> bool {
        let is_in_record = |client: &&Client| {
            let holder = self.record.holder(&client.id());
            holder.map(|holder| holder.token) == client.valid_token(self.now())
        };
        self.valid_holders().iter().all(is_in_record)
    }

    /// Whether the record has an orphaned entry. An entry is orphaned unless it belongs to a current acquisition or a
    /// crashed client.
    pub(crate) fn has_orphans(&self) -> bool {
        let is_in_use = |id: &HolderId| {
            let mut clients = self.clients.iter();
            self.crashed.contains(id) || clients.any(|client| client.stage != Stage::Idle && client.id() == *id)
        };
        self.record.entries().any(|(entry, _)| !is_in_use(&entry.id))
    }

    /// Whether a waiter got the lock, but missed the reply to its last request (rule E6).
    pub(crate) fn granted_with_lost_refresh(&self) -> bool {
        self.clients.iter().any(|client| {
            let lost_refresh = matches!(client.stage,
                Stage::Acquiring { kind: AcquireKind::Refresh, refreshed, sent, in_doubt: true }
                if refreshed > Moment::MIN && refreshed < sent);
            lost_refresh && client.pending.is_none() && self.record.holder(&client.id()).is_some()
        })
    }

    pub(crate) fn crashed_in_queue(&self) -> bool {
        self.record.queue.iter().any(|waiter| self.crashed.contains(&waiter.entry.id))
    }

    /// Whether a holder's lease has expired and another client now holds the lock.
    pub(crate) fn stopped_past_deadline(&self) -> bool {
        let is_late =
            |client: &Client| matches!(client.stage, Stage::Holding { valid_until, .. } if self.now() >= valid_until);
        self.clients.iter().any(is_late) && !self.valid_holders().is_empty()
    }
}
