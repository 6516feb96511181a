//! [`Waiters`]: the waiting tasks of a queue, in the order of their arrival.

use super::action::TaskId;
use std::collections::VecDeque;

/// A task that leaves from the middle leaves a gap, so that no other task has to move. The first slot is never a gap.
pub(super) struct Waiters<W> {
    slots: VecDeque<(TaskId, Option<W>)>,
    len: usize,
    next_task: TaskId,
}

impl<W> Waiters<W> {
    pub(super) fn new() -> Self {
        Self { slots: VecDeque::new(), len: 0, next_task: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The id that the next task will get.
    pub(super) fn next_task(&self) -> TaskId {
        self.next_task
    }

    pub(super) fn push(&mut self, waiter: W) -> TaskId {
        let task = self.next_task;
        self.next_task += 1;
        self.len += 1;
        self.slots.push_back((task, Some(waiter)));
        task
    }

    pub(super) fn first(&self) -> Option<(TaskId, &W)> {
        self.slots.front().and_then(|(task, waiter)| Some((*task, waiter.as_ref()?)))
    }

    pub(super) fn get(&self, task: TaskId) -> Option<&W> {
        self.slots[self.position(task)?].1.as_ref()
    }

    pub(super) fn pop_first(&mut self) -> Option<W> {
        self.remove_at(0)
    }

    pub(super) fn remove(&mut self, task: TaskId) -> Option<W> {
        self.remove_at(self.position(task)?)
    }

    pub(super) fn remove_all(&mut self, which: impl Fn(&W) -> bool) -> Vec<W> {
        let removed: Vec<_> = self.slots.iter_mut().filter_map(|(_, slot)| slot.take_if(|one| which(one))).collect();
        self.len -= removed.len();
        self.close_gaps();
        removed
    }

    fn position(&self, task: TaskId) -> Option<usize> {
        self.slots.binary_search_by_key(&task, |(task, _)| *task).ok()
    }

    fn remove_at(&mut self, index: usize) -> Option<W> {
        let waiter = self.slots.get_mut(index)?.1.take()?;
        self.len -= 1;
        self.close_gaps();
        Some(waiter)
    }

    fn close_gaps(&mut self) {
        while self.slots.front().is_some_and(|(_, waiter)| waiter.is_none()) {
            self.slots.pop_front();
        }
        if self.slots.len() > 2 * self.len {
            self.slots.retain(|(_, waiter)| waiter.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng};
    use std::collections::BTreeMap;

    #[test]
    fn waiters_behave_like_an_ordered_map_and_gaps_do_not_pile_up() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let (mut waiters, mut model) = (Waiters::new(), BTreeMap::new());
        for step in 0..20_000_u64 {
            let task = waiters.next_task().saturating_sub(random.random_range(0..12));
            match random.random_range(0..100) {
                0 => {
                    let removed: Vec<_> = model.values().copied().filter(|step| step % 2 == 0).collect();
                    model.retain(|_, step| *step % 2 == 1);
                    assert_eq!(waiters.remove_all(|step| step % 2 == 0), removed);
                }
                1..5 => assert_eq!(waiters.pop_first(), model.pop_first().map(|(_, step)| step)),
                5..30 => assert!(model.insert(waiters.push(step), step).is_none()),
                _ => assert_eq!(waiters.remove(task), model.remove(&task)),
            }
            assert_eq!(waiters.first(), model.first_key_value().map(|(task, step)| (*task, step)));
            assert_eq!((waiters.len(), waiters.get(task / 2)), (model.len(), model.get(&(task / 2))));
            assert!(waiters.slots.len() <= 2 * model.len());
        }
    }
}
