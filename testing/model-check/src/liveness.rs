//! Checks whether every waiter gets the lock if there are no further failures.

use crate::{Action, Message, Setup, Stage, World};

/// If there are no further failures, every waiter must get the lock within this many seconds.
const MAX_TICKS: usize = 14;

impl World {
    /// Simulates the rest of the run without further failures. Returns `true` if all waiters get the lock and all
    /// remaining entries belong to crashed clients.
    pub(crate) fn serves_all_waiters(&self, setup: &Setup) -> bool {
        let mut world = self.clone();
        let mut waiting = world.waiting();
        for _ in 0..MAX_TICKS {
            while let Some(action) = world.next_without_failure(setup) {
                world.act(setup, action);
                // A waiter counts as served even if its lease had already ended when it learned of the grant.
                let has_held = |index: usize| {
                    matches!(world.clients[index].stage, Stage::Holding { .. } | Stage::Releasing { .. })
                };
                waiting.retain(|index| !has_held(*index));
            }
            if waiting.is_empty() && world.is_at_rest() {
                return true;
            }
            world.act(setup, Action::Tick);
        }
        false
    }

    fn next_without_failure(&self, setup: &Setup) -> Option<Action> {
        // A waiter must get the lock even if it never reads the record between two refreshes.
        let is_reply = |message: &Message| !matches!(message, Message::Granted { .. });
        if let Some(position) = self.network.iter().position(is_reply) {
            return Some(Action::Deliver(position));
        }
        let next = |index| self.next_operation(setup, index).map(|operation| Action::Start(index, operation));
        (0..self.clients.len()).find_map(next)
    }

    /// Returns `true` if all clients are idle and all remaining entries belong to crashed clients.
    fn is_at_rest(&self) -> bool {
        let is_idle = self.clients.iter().all(|client| client.stage == Stage::Idle && client.pending.is_none());
        is_idle && !self.has_orphans()
    }
}
