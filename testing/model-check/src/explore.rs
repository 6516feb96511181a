//! [`explore`]: visits all states that a [`Setup`] allows.

use crate::{Action, Setup, World};
use stateright::{Checker, Expectation, HasDiscoveries, Model, Property};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::{Duration, Instant};

/// The result of [`explore`].
#[derive(Debug)]
pub struct Report<A = Action> {
    /// The number of distinct states.
    pub states: usize,
    /// The number of states on the longest path that the search followed.
    pub depth: usize,
    /// How long the search took.
    pub took: Duration,
    /// The violated properties, each with the events that lead to the violation.
    pub violations: Vec<(&'static str, Vec<A>)>,
    /// The names of the special cases that the search reached, such as `crashed in the queue`.
    pub seen: Vec<&'static str>,
}

struct Check(Setup);

impl Model for Check {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(&self.0)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(world.actions(&self.0));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        world.after(&self.0, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("exclusion", |check: &Self, world: &World| world.is_exclusive(&check.0)),
            Property::always("the record has all holders", |_, world: &World| world.record_has_holders()),
            Property::always("tokens grow", |_, world: &World| !world.violations.token),
            Property::always("lost leases stay lost", |_, world: &World| !world.violations.revived),
            Property::always("no orphans", |_, world: &World| !world.has_orphans()),
            Property::always("every waiter gets the lock", |check: &Self, world: &World| {
                !check.checks_liveness(world) || world.serves_all_waiters(&check.0)
            }),
            Property::sometimes("granted with a lost refresh", |_, world: &World| world.granted_with_lost_refresh()),
            Property::sometimes("crashed in the queue", |_, world: &World| world.crashed_in_queue()),
            Property::sometimes("stopped past its deadline", |_, world: &World| world.stopped_past_deadline()),
        ]
    }
}

impl Check {
    fn checks_liveness(&self, world: &World) -> bool {
        match self.0.liveness_one_in {
            0 => false,
            1 => true,
            count => BuildHasherDefault::<DefaultHasher>::default().hash_one(world) % count == 0,
        }
    }
}

/// Visits all states that `setup` allows. If `setup` injects a fault, the search stops at the first violation.
pub fn explore(setup: Setup) -> Report {
    let has_fault = setup.fault.is_some();
    report(Check(setup), has_fault)
}

pub(crate) fn report<M>(model: M, has_fault: bool) -> Report<M::Action>
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Clone + PartialEq + Send + Sync + 'static,
    M::Action: Clone + PartialEq,
{
    let start = Instant::now();
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let finish_when = if has_fault { HasDiscoveries::AnyFailures } else { HasDiscoveries::All };
    let checker = model.checker().threads(threads).finish_when(finish_when).spawn_bfs().join();
    let mut violations = Vec::new();
    let mut seen = Vec::new();
    for (name, path) in checker.discoveries() {
        match checker.model().property(name).expectation {
            Expectation::Sometimes => seen.push(name),
            _ => violations.push((name, path.into_actions())),
        }
    }
    Report { states: checker.unique_state_count(), depth: checker.max_depth(), took: start.elapsed(), violations, seen }
}
