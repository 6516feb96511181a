//! [`Standing`]: whether a queue entry holds the lock or waits.

use crate::Mode;

/// Whether a queue entry holds the lock or waits for it. Stores such as etcd and ZooKeeper represent a lock as a queue
/// of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The entry holds the lock.
    Holds,
    // Rule Q2.
    /// The entry waits for an earlier entry, whose index is `behind`. When the earlier entry disappears, the waiter
    /// reads the queue again. If the lock has N permits, the waiter watches the N entries before its own.
    Waits {
        /// The index of the nearest earlier entry that blocks this entry.
        behind: usize,
    },
    /// The entry's mode can't be combined with the mode of an earlier entry: see [`Mode::agrees_with`]. The value is
    /// the earlier entry's mode.
    Disagrees(Mode),
}

impl Standing {
    /// Determines whether the entry at `index` holds the lock. `queue` contains the modes of all entries in order of
    /// arrival. Use [`Mode::Exclusive`] for entries created by non-dlock clients.
    ///
    /// Permits with different limits disagree here. [`Queue`](crate::session::Queue) lets them wait for each other.
    ///
    /// # Panics
    /// Panics if `index` is out of bounds.
    pub fn of(queue: &[Mode], index: usize) -> Self {
        let other = queue[..index].iter().find(|other| !queue[index].agrees_with(**other));
        other.map_or_else(|| Self::with_smallest_limit(queue, index), |other| Self::Disagrees(*other))
    }

    /// Like [`of`](Self::of), but the smallest limit up to this entry counts (rule L1).
    pub(crate) fn with_smallest_limit(queue: &[Mode], index: usize) -> Self {
        let mode = queue[index];
        let before = &queue[..index];
        if let Some(other) = before.iter().find(|other| !mode.may_wait_for(**other)) {
            return Self::Disagrees(*other);
        }
        let behind = match mode {
            Mode::Exclusive => index.checked_sub(1),
            Mode::Shared => before.iter().rposition(|other| *other != Mode::Shared),
            Mode::Permit { .. } => queue[..=index].iter().any(|mode| index >= mode.permits()).then(|| index - 1),
        };
        behind.map_or(Self::Holds, |behind| Self::Waits { behind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Mode::{Exclusive, Shared};
    use Standing::{Disagrees, Holds, Waits};

    fn all(queue: &[Mode]) -> Vec<Standing> {
        (0..queue.len()).map(|index| Standing::of(queue, index)).collect()
    }

    #[test]
    fn shared_entries_hold_the_lock_together_and_exclusive_entries_alone() {
        let queue = [Shared, Shared, Exclusive, Shared, Shared, Exclusive];
        let waits = |behind| Waits { behind };
        assert_eq!(all(&queue), [Holds, Holds, waits(1), waits(2), waits(2), waits(4)]);
    }

    #[test]
    fn permits_respect_their_limit_and_exclude_other_modes() {
        let [two, three] = [2, 3].map(|limit: u32| Mode::Permit { limit: limit.try_into().unwrap() });
        assert_eq!(all(&[two, two, two, two]), [Holds, Holds, Waits { behind: 1 }, Waits { behind: 2 }]);
        assert_eq!(all(&[two, three, Exclusive]), [Holds, Disagrees(two), Disagrees(two)]);
        assert_eq!(all(&[Shared, two]), [Holds, Disagrees(Shared)]);
    }
}
