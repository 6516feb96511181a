//! [`Link`]: the state that all connections of a proxy share.

use super::connection::Connection;
use super::rule::Rule;
use super::wire::Traffic;
use std::collections::BTreeMap;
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
    /// The server's `host:port`.
    pub(super) upstream: Mutex<String>,
    pub(super) traffic: Traffic,
    /// The connections that their clients have not closed, by their numbers.
    pub(super) connections: Mutex<BTreeMap<usize, Connection>>,
    /// Whether [`wire::start`](super::wire::start) has made the proxy.
    is_wire: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct State {
    pub(super) cut: bool,
    /// How often `cut` has been set. A connection that sleeps through a brief cut must still end.
    pub(super) cuts: u64,
    pub(super) loses_replies: bool,
    /// Whether a fault closes its connection normally, instead of resetting it.
    pub(super) closes_normally: bool,
    pub(super) is_failing_gateway: bool,
    pub(super) holds_new_connections: bool,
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
    pub(super) fn to(upstream: String) -> Self {
        Self { upstream: Mutex::new(upstream), ..Self::default() }
    }

    pub(super) fn wire(upstream: String) -> Self {
        Self { is_wire: true, ..Self::to(upstream) }
    }

    pub(super) fn state(&self) -> State {
        *self.state.borrow()
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| {
            let before = *state;
            change(state);
            state.cuts = before.cuts + u64::from(state.cut && !before.cut);
        });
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
        if delay.is_zero() {
            return;
        }
        let due = arrived + delay;
        // tokio's timers round up to whole milliseconds, so a thread sleeps for the end of an exact delay.
        let exact = if self.is_wire { delay.min(Duration::from_millis(2)) } else { Duration::ZERO };
        if due - exact > Instant::now() {
            tokio::time::sleep_until(due - exact).await;
        }
        if self.is_wire && due > Instant::now() {
            let due = due.into_std();
            let rest = move || std::thread::sleep(due.saturating_duration_since(std::time::Instant::now()));
            let _runtime_has_ended = tokio::task::spawn_blocking(rest).await;
        }
    }

    /// Waits until the end of a connection may pass.
    pub(super) async fn end_passes(&self, way: Direction) {
        if self.is_wire {
            self.passes(way, Instant::now()).await;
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
