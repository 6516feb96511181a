//! [`Link`]: the state that all connections of a proxy share.

use super::rule::Rule;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The direction of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Up,
    /// From the server to the client.
    Down,
}

/// The state of the proxy, and the rules for individual requests.
#[derive(Debug, Default)]
pub(super) struct Link {
    state: watch::Sender<State>,
    /// Whether the proxy currently refuses connections. `None` until the proxy has started.
    cut: watch::Sender<Option<bool>>,
    rules: Mutex<Vec<Rule>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    pub(super) cut: bool,
    /// Whether a fault closes its connection normally, instead of resetting it.
    pub(super) closes_normally: bool,
    pub(super) is_failing_gateway: bool,
    up: Flow,
    down: Flow,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flow {
    pub(super) frozen: bool,
    pub(super) delay: Duration,
}

impl State {
    pub(super) fn of(&mut self, way: Direction) -> &mut Flow {
        match way {
            Direction::Up => &mut self.up,
            Direction::Down => &mut self.down,
        }
    }

    pub(super) fn is_frozen(mut self, way: Direction) -> bool {
        self.of(way).frozen
    }
}

impl Link {
    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(change);
    }

    /// Waits until the state meets a condition, and returns the state.
    pub(super) async fn until(&self, is_met: impl FnMut(&State) -> bool) -> State {
        // Waiting never fails, because `self` owns the sender.
        self.state.subscribe().wait_for(is_met).await.map(|state| *state).unwrap_or_default()
    }

    /// Waits until the connection is no longer frozen, and then waits out any remaining delay.
    pub(super) async fn passes(&self, way: Direction, arrived: Instant) {
        let mut state = self.until(|state| !state.is_frozen(way)).await;
        let delay = state.of(way).delay;
        if !delay.is_zero() {
            tokio::time::sleep_until(arrived + delay).await;
        }
    }

    pub(super) fn apply(&self, cut: bool) {
        self.cut.send_replace(Some(cut));
    }

    pub(super) async fn applied(&self, cut: bool) {
        let _ = self.cut.subscribe().wait_for(|now| *now == Some(cut)).await;
    }

    pub(super) fn add(&self, rule: Rule) -> Rule {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner).push(rule.clone());
        rule
    }

    /// Returns the first rule that applies. Always checks all rules, so that each rule can count its matching requests.
    pub(super) fn rule_for(&self, request: &[u8]) -> Option<Rule> {
        let rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
        let hit: Vec<_> = rules.iter().filter(|rule| rule.applies_to(request)).collect();
        hit.first().map(|rule| (*rule).clone())
    }
}
