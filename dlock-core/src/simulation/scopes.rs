//! Programs that use scopes, and [`WaitGraph`], which knows their real deadlocks.

use super::call::Call;
use super::chance::{one_in, pick};
use super::model::Rule;
use super::work::KEYS;
use crate::{ErrorKind, Held, Lock, LockGuard, LostCause, Mode, Moment, Result, ScopedGuard, locked};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

/// A scope may also wait for `all`, which no search follows. So each wait has a limit.
const LONGEST_WAIT: Duration = Duration::from_secs(12);
/// A cycle ends within this time, even if it has to wait for the end of another one.
const LONGEST_CYCLE: Duration = Duration::from_secs(8);

/// The scopes that wait or hold a lock, by the number of their call.
#[derive(Default)]
pub(super) struct WaitGraph(BTreeMap<usize, Node>);

#[derive(Default)]
struct Node {
    holds: Vec<(Held, Mode)>,
    wants: Option<(String, Mode)>,
    /// Whether the present wait was ever part of a cycle, even one through readers.
    was_in_cycle: bool,
    /// Since when the present wait is part of a cycle of locks that exclude each other.
    stuck_since: Option<Moment>,
}

impl WaitGraph {
    fn change(&mut self, call: usize, now: Moment, change: impl FnOnce(&mut Node)) {
        change(self.0.entry(call).or_default());
        for call in self.0.keys().copied().collect::<Vec<_>>() {
            let is_in_cycle = self.reaches(call, call, true, self.0.len());
            let is_stuck = is_in_cycle && self.reaches(call, call, false, self.0.len());
            let node = self.0.get_mut(&call).unwrap();
            node.was_in_cycle |= is_in_cycle;
            node.stuck_since = node.stuck_since.or(Some(now)).filter(|_| is_stuck);
        }
    }

    /// A reader waits for other readers only if a writer is in front of it, which the graph does not know.
    fn reaches(&self, from: usize, to: usize, through_readers: bool, steps: usize) -> bool {
        let Some((key, wanted)) = self.0[&from].wants.as_ref().filter(|_| steps > 0) else { return false };
        let blocks = |(held, mode): &(Held, Mode)| {
            // The store may still have a lock that its holder has lost.
            let may_block = held.lost_cause() != Some(LostCause::Released);
            let must_block = held.is_valid() && !wanted.is_compatible_with(*mode);
            held.key().as_str() == key && if through_readers { may_block } else { must_block }
        };
        let mut blocking = self.0.iter().filter(|(other, node)| **other != from && node.holds.iter().any(blocks));
        blocking.any(|(other, _)| *other == to || self.reaches(*other, to, through_readers, steps - 1))
    }
}

/// Takes a scope out of the graph, however its call ends.
struct InGraph<'a>(&'a Call);

impl Drop for InGraph<'_> {
    fn drop(&mut self) {
        let mut graph = locked(&self.0.world.waits);
        graph.change(self.0.number, self.0.world.clock.now(), |node| *node = Node::default());
        graph.0.remove(&self.0.number);
    }
}

impl Call {
    /// Takes up to three locks in any order, and releases some of them on the way.
    pub(super) async fn scope(&self) -> Result<()> {
        let scope = self.process.locks.scope();
        let _in_graph = InGraph(self);
        let mut guards: Vec<ScopedGuard> = Vec::new();
        let mut used = Vec::new();
        for _ in 0..3 {
            let key = pick(KEYS);
            if used.contains(&key) {
                continue;
            }
            used.push(key);
            let lock = if one_in(4) {
                self.job(key)
            } else if one_in(4) {
                self.lock(key).shared()
            } else {
                self.lock(key)
            };
            let lock = lock.wait_at_most(LONGEST_WAIT);
            // An earlier call of the scope that is no longer polled must not be in the way.
            if guards.is_empty() && one_in(8) {
                drop(self.keep(scope.acquire(self.process.locks.lock(key))).await);
            }
            guards.push(Box::pin(self.wait_in_graph(&lock, scope.acquire(&lock))).await?);
            self.work().await;
            if guards.len() > 1 && one_in(2) {
                let first = guards.remove(0);
                self.end(first.held(), first.release()).await?;
            }
        }
        Ok(())
    }

    /// Takes each lock inside the earlier ones, as nested commands do. Scopes don't follow such waits, so these have
    /// their own keys.
    pub(super) async fn nested(&self) -> Result<()> {
        let _in_graph = InGraph(self);
        let mut guards: Vec<LockGuard> = Vec::new();
        for _ in 0..3 {
            let mut lock = self.lock(pick(&["nested/a", "nested/b"])).wait_at_most(LONGEST_WAIT);
            // Each command is a client of its own, so it shares no lease.
            lock.0.owner = crate::backend::random_id();
            let holders: Vec<_> = guards.iter().map(|guard| guard.holder()).collect();
            if lock.held_by_one_of(&holders).await?.is_none() {
                let all = self.process.locks.all([&lock]).inside(holders);
                let acquire = async { Ok(all.acquire().await?.into_guards().remove(0)) };
                guards.push(self.wait_in_graph(&lock, acquire).await?);
            }
            self.work().await;
        }
        Ok(())
    }

    async fn wait_in_graph<G: Deref<Target = Held> + std::fmt::Debug + Send>(
        &self,
        lock: &Lock,
        acquire: impl Future<Output = Result<G>> + Send,
    ) -> Result<G> {
        let world = &self.world;
        let mode = lock.0.mode.unwrap();
        let asked = world.clock.now();
        self.note(format_args!("wants {} as {mode}", lock.0.key));
        let wants = Some((lock.0.key.clone(), mode));
        locked(&world.waits)
            .change(self.number, asked, |node| *node = Node { wants, holds: node.holds.clone(), ..Node::default() });
        let acquired = self.impatiently(self.waiting([lock], self.requests(2), acquire)).await;
        let now = world.clock.now();
        locked(&world.waits).change(self.number, now, |node| {
            let kind = acquired.as_ref().err().map(crate::Error::kind).filter(|_| world.is_calm_since(asked));
            self.meet_if(Rule::DeadlockIsReal, kind == Some(ErrorKind::Deadlock));
            self.meet_if(Rule::DeadlockIsFound, node.stuck_since.is_some() && world.is_calm_since(asked));
            if kind == Some(ErrorKind::Deadlock) && !node.was_in_cycle {
                world.model().violation(Rule::DeadlockIsReal, format_args!("call {}: {acquired:?}", self.number));
            }
            if kind == Some(ErrorKind::TimedOut) && node.stuck_since.is_some_and(|since| now > since + LONGEST_CYCLE) {
                world.model().violation(Rule::DeadlockIsFound, format_args!("call {}", self.number));
            }
            node.wants = None;
            node.holds.extend(acquired.iter().map(|guard| (Held::clone(guard), mode)));
        });
        acquired.inspect(|guard| self.acquired(lock, guard))
    }
}
